//! The GPU models of the nodes in service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::capacity::Capacity;
use crate::capacity::class::Class;

/// GPUs of one name and about the same memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuModel {
    /// In lower case.
    pub name: Arc<str>,
    /// 0 if the driver does not say.
    pub mem_bytes: u64,
}

/// All models, and which one each GPU has.
#[derive(Clone, Debug, Default)]
pub(crate) struct Models {
    pub(crate) all: Vec<GpuModel>,
    /// Indexes into `all`, by class and then by GPU.
    pub(crate) by_class: Vec<Vec<usize>>,
}

impl Models {
    pub(crate) fn of(classes: &[Class]) -> Self {
        let mut models = Self::default();
        // Drivers of different versions reserve a few megabytes more or less.
        let mut numbers: BTreeMap<(String, u64), usize> = BTreeMap::new();
        for class in classes {
            let mut gpus = Vec::with_capacity(class.spec.gpus.len());
            let runs = class
                .spec
                .gpus
                .chunk_by(|a, b| (&a.model, a.mem_bytes) == (&b.model, b.mem_bytes));
            for equal in runs {
                let (name, mem_bytes) = (equal[0].model.to_lowercase(), equal[0].mem_bytes);
                let number =
                    *numbers
                        .entry((name, mem_bytes >> 30))
                        .or_insert_with_key(|(name, _)| {
                            models.all.push(GpuModel {
                                name: name.as_str().into(),
                                mem_bytes,
                            });
                            models.all.len() - 1
                        });
                gpus.extend(std::iter::repeat_n(number, equal.len()));
            }
            models.by_class.push(gpus);
        }
        models
    }
}

impl Capacity {
    /// The free whole GPUs of a class.
    pub(crate) fn free_in_class(&self, class: u32) -> u32 {
        self.now.whole_in_class[class as usize]
    }

    /// Each model, with its free whole GPUs. Those of a node with several models count for each.
    pub fn free_by_model(&self) -> Vec<(GpuModel, u32)> {
        let mut free = Vec::from_iter(self.models.all.iter().map(|model| (model.clone(), 0)));
        for (class, gpus) in self.models.by_class.iter().enumerate() {
            for model in BTreeSet::from_iter(gpus) {
                free[*model].1 += self.now.whole_in_class[class];
            }
        }
        free
    }
}
