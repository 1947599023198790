//! The GPU models of the schedulable nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::capacity::ClusterCapacity;
use crate::capacity::class::NodeClass;

const GIB: u64 = 1 << 30;

/// GPUs with the same name and roughly the same memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuModel {
    /// The model name in lower case.
    pub name: Arc<str>,
    /// GPU memory, or 0 if the driver does not report it.
    pub mem_bytes: u64,
}

/// The cluster's GPU models, and the model of each GPU.
#[derive(Clone, Debug, Default)]
pub(crate) struct GpuModelTable {
    pub(crate) all: Vec<GpuModel>,
    /// Indexes into `all`, by class and then by GPU.
    pub(crate) by_class: Vec<Vec<usize>>,
}

impl GpuModelTable {
    pub(crate) fn from_classes(classes: &[NodeClass]) -> Self {
        let mut models = Self::default();
        // Memory is compared in whole GiB, since driver versions reserve slightly different amounts.
        let mut indexes: BTreeMap<(String, u64), usize> = BTreeMap::new();
        for class in classes {
            let mut gpus = Vec::with_capacity(class.spec.gpus.len());
            let runs = class
                .spec
                .gpus
                .chunk_by(|a, b| a.model == b.model && a.mem_bytes == b.mem_bytes);
            for run in runs {
                let mem_bytes = run[0].mem_bytes;
                let key = (run[0].model.to_lowercase(), mem_bytes / GIB);
                let index = *indexes.entry(key).or_insert_with_key(|(name, _)| {
                    models.all.push(GpuModel {
                        name: name.as_str().into(),
                        mem_bytes,
                    });
                    models.all.len() - 1
                });
                gpus.extend(std::iter::repeat_n(index, run.len()));
            }
            models.by_class.push(gpus);
        }
        models
    }
}

impl ClusterCapacity {
    /// Returns the number of free whole GPUs in a node class.
    pub(crate) fn free_in_class(&self, class: u32) -> u32 {
        self.free.whole_in_class[class as usize]
    }

    /// Returns the number of free whole GPUs per model. The GPUs of a mixed node count towards each of its models.
    pub fn free_by_model(&self) -> Vec<(GpuModel, u32)> {
        let mut free = vec![0; self.models.all.len()];
        for (class, gpus) in self.models.by_class.iter().enumerate() {
            for model in BTreeSet::from_iter(gpus) {
                free[*model] += self.free.whole_in_class[class];
            }
        }
        self.models.all.iter().cloned().zip(free).collect()
    }
}
