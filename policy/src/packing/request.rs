//! What one worker, or several together, ask of a node.

use std::collections::BTreeMap;

use berth_types::Counts;
use berth_types::{Constraints, GroupSpec, MILLI, Needs};

/// What kind of worker it is: 0 for a part of a GPU, else the number of its GPUs.
pub type Kind = u32;

/// What some workers of a group ask of one node. Those that ask for the same share what is known about them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ask {
    /// How many workers; the amounts are those of all together.
    pub workers: u32,
    /// CPUs in thousandths.
    pub millicpu: u32,
    /// Host memory.
    pub mem_bytes: u64,
    /// Counted resources.
    pub counted: Counts,
    /// GPU devices that it touches.
    pub gpus: u32,
    /// What it takes of each of them, in thousandths.
    pub share: u32,
    /// Acceptable GPU models, without regard to case; any if empty.
    pub gpu_types: Vec<String>,
    /// Least memory of each GPU.
    pub gpu_mem_bytes: u64,
    /// Labels that the node must have.
    pub node_labels: BTreeMap<String, String>,
    /// Names of the nodes that will do; any if empty.
    pub nodes: Vec<String>,
    /// Names of nodes that will not do.
    pub exclude_nodes: Vec<String>,
    /// What the node must admit.
    pub needs: Needs,
    /// See [`Constraints::features`].
    pub features: Vec<String>,
    /// See [`Constraints::whole_millicpu`].
    pub whole_millicpu: Option<u32>,
}

impl Ask {
    /// What one worker of a group asks for.
    pub fn of(group: &GroupSpec) -> Self {
        let resources = &group.resources;
        Self {
            workers: 1,
            millicpu: resources.millicpu,
            mem_bytes: resources.mem_bytes,
            counted: resources.counted.clone(),
            gpus: resources.devices(),
            share: resources.milligpu.min(MILLI),
            gpu_types: resources.gpu_types.clone(),
            gpu_mem_bytes: resources.gpu_mem_bytes,
            node_labels: group.node_labels.clone(),
            nodes: group.nodes.clone(),
            exclude_nodes: group.exclude_nodes.clone(),
            needs: group.needs.clone(),
            features: group.constraints().features.to_vec(),
            whole_millicpu: group.constraints().whole_millicpu,
        }
    }

    /// What so many workers like this one ask for together; only for workers with whole GPUs.
    pub fn times(&self, workers: u32) -> Self {
        let mut counted = Counts::default();
        counted.add(&self.counted, workers);
        Self {
            counted,
            workers: self.workers.saturating_mul(workers),
            millicpu: self.millicpu.saturating_mul(workers),
            mem_bytes: self.mem_bytes.saturating_mul(u64::from(workers)),
            gpus: self.gpus.saturating_mul(workers),
            ..self.clone()
        }
    }

    /// Thousandths of GPUs in all.
    pub fn milligpu(&self) -> u64 {
        u64::from(self.gpus) * u64::from(self.share)
    }

    /// True if it takes a part of one GPU.
    pub fn is_fraction(&self) -> bool {
        self.gpus == 1 && self.share < MILLI
    }

    /// What kind of worker this is; none if it takes no GPU.
    pub fn kind(&self) -> Option<Kind> {
        match self.gpus {
            0 => None,
            _ if self.share < MILLI => Some(0),
            gpus => Some(gpus / self.workers.max(1)),
        }
    }

    /// What it demands of a node, apart from free room.
    pub fn constraints(&self) -> Constraints<'_> {
        Constraints {
            labels: &self.node_labels,
            nodes: &self.nodes,
            exclude_nodes: &self.exclude_nodes,
            needs: &self.needs,
            features: &self.features,
            whole_millicpu: self.whole_millicpu,
            gpus: self.gpus,
            gpu_types: &self.gpu_types,
            gpu_mem_bytes: self.gpu_mem_bytes,
        }
    }
}
