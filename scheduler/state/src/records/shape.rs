//! Node shapes, which group the nodes that are interchangeable for a job when empty.

use std::collections::BTreeMap;

use berth_types::{NodeAdmission, NodeAttributes, NodeSpec, ResourceCounts};

/// A node's resources and labels, without its identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeShape {
    pub millicpu: u32,
    /// Host memory that tasks may use.
    pub mem_bytes: u64,
    /// Number of GPUs per model (lower case) and memory.
    pub gpus: BTreeMap<(String, u64), u32>,
    pub labels: BTreeMap<String, String>,
    pub counted: ResourceCounts,
}

impl NodeShape {
    pub fn from_spec(spec: &NodeSpec) -> Self {
        let mut gpus = BTreeMap::new();
        for gpu in &spec.gpus {
            let kind = (gpu.model.to_lowercase(), gpu.mem_bytes);
            *gpus.entry(kind).or_insert(0) += 1;
        }
        Self {
            millicpu: spec.millicpu,
            mem_bytes: spec.mem_bytes,
            gpus,
            labels: spec.labels.clone(),
            counted: spec.counted.clone(),
        }
    }

    pub fn gpu_count(&self) -> u32 {
        self.gpus.values().sum()
    }
}

/// A shape has no name or admission rules. Nodes that admit a job may yet join, so neither is a reason to reject it.
impl NodeAttributes for NodeShape {
    fn name(&self) -> Option<&str> {
        None
    }

    fn admission(&self) -> Option<&NodeAdmission> {
        None
    }

    fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    fn millicpu(&self) -> Option<u32> {
        Some(self.millicpu)
    }

    fn counted(&self) -> Option<&ResourceCounts> {
        Some(&self.counted)
    }

    fn gpus(&self) -> impl Iterator<Item = (&str, u64, u32)> {
        let gpus = self.gpus.iter();
        gpus.map(|((model, mem_bytes), count)| (model.as_str(), *mem_bytes, *count))
    }
}
