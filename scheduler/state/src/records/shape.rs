//! Shapes: what makes nodes equal in the eyes of a job, whatever runs on them.

use std::collections::BTreeMap;

use berth_types::Counts;
use berth_types::{Admission, NodeSpec, Offer};

/// What a node offers, without its identity. Nodes of one shape can run the same tasks when they are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeShape {
    /// CPUs in thousandths.
    pub millicpu: u32,
    /// Host memory that tasks may use.
    pub mem_bytes: u64,
    /// Number of GPUs per model (lower case) and memory.
    pub gpus: BTreeMap<(String, u64), u32>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Counted resources.
    pub counted: Counts,
}

impl NodeShape {
    /// The shape of a node.
    pub fn of(spec: &NodeSpec) -> Self {
        let mut gpus = BTreeMap::new();
        for gpu in &spec.gpus {
            *gpus
                .entry((gpu.model.to_lowercase(), gpu.mem_bytes))
                .or_insert(0) += 1;
        }
        Self {
            millicpu: spec.millicpu,
            mem_bytes: spec.mem_bytes,
            gpus,
            labels: spec.labels.clone(),
            counted: spec.counted.clone(),
        }
    }

    /// All its GPUs.
    pub fn gpu_count(&self) -> u32 {
        self.gpus.values().sum()
    }
}

/// Without names and admission: nodes that take a job may yet come, so neither is a reason to refuse it.
impl Offer for NodeShape {
    fn name(&self) -> Option<&str> {
        None
    }

    fn admission(&self) -> Option<&Admission> {
        None
    }

    fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    fn millicpu(&self) -> Option<u32> {
        Some(self.millicpu)
    }

    fn counted(&self) -> Option<&Counts> {
        Some(&self.counted)
    }

    fn gpus(&self) -> impl Iterator<Item = (&str, u64, u32)> {
        let gpus = self.gpus.iter();
        gpus.map(|((model, mem_bytes), count)| (model.as_str(), *mem_bytes, *count))
    }
}
