//! The resources that one or more workers request from a single node.

use std::collections::BTreeMap;

use berth_types::{AdmissionNeeds, GroupSpec, MILLI, ResourceCounts, WorkerConstraints};

/// A worker's number of whole GPUs, or 0 for a fractional GPU.
pub type WorkerKind = u32;

/// The request of some workers of a group on one node. Equal requests share cached scores.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PackingRequest {
    /// Number of workers. The amounts below are their totals.
    pub workers: u32,
    pub millicpu: u32,
    /// Host memory.
    pub mem_bytes: u64,
    /// Named, countable resources.
    pub counted: ResourceCounts,
    /// Number of GPU devices, used wholly or in part.
    pub gpus: u32,
    /// Thousandths taken of each device.
    pub milligpu_each: u32,
    /// Acceptable GPU models, without regard to case; any if empty.
    pub gpu_types: Vec<String>,
    /// Minimum memory per GPU.
    pub gpu_mem_bytes: u64,
    /// Labels that the node must have.
    pub node_labels: BTreeMap<String, String>,
    /// Names of the allowed nodes. Empty allows any.
    pub nodes: Vec<String>,
    pub exclude_nodes: Vec<String>,
    /// Requirements that the node's admission rules must accept.
    pub needs: AdmissionNeeds,
    /// See [`WorkerConstraints::features`].
    pub features: Vec<String>,
    /// See [`WorkerConstraints::whole_millicpu`].
    pub whole_millicpu: Option<u32>,
}

impl PackingRequest {
    pub fn for_worker(group: &GroupSpec) -> Self {
        let resources = &group.resources;
        Self {
            workers: 1,
            millicpu: resources.millicpu,
            mem_bytes: resources.mem_bytes,
            counted: resources.counted.clone(),
            gpus: resources.devices(),
            milligpu_each: resources.milligpu.min(MILLI),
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

    /// Multiplies the request by `workers`. Valid only for workers with whole GPUs.
    pub fn for_workers(&self, workers: u32) -> Self {
        let mut counted = ResourceCounts::default();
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

    /// Returns the total over all devices.
    pub fn milligpu(&self) -> u64 {
        u64::from(self.gpus) * u64::from(self.milligpu_each)
    }

    /// True if the request is for part of one GPU.
    pub fn is_fraction(&self) -> bool {
        self.gpus == 1 && self.milligpu_each < MILLI
    }

    /// Returns `None` for a worker without GPUs.
    pub fn kind(&self) -> Option<WorkerKind> {
        match self.gpus {
            0 => None,
            _ if self.milligpu_each < MILLI => Some(0),
            gpus => Some(gpus / self.workers.max(1)),
        }
    }

    /// Returns the requirements on a node other than free capacity.
    pub fn constraints(&self) -> WorkerConstraints<'_> {
        WorkerConstraints {
            labels: &self.node_labels,
            nodes: &self.nodes,
            exclude_nodes: &self.exclude_nodes,
            needs: &self.needs,
            features: &self.features,
            whole_millicpu: self.whole_millicpu,
            gpus: self.gpus,
            is_fraction: self.gpus > 0 && self.milligpu_each < MILLI,
            gpu_types: &self.gpu_types,
            gpu_mem_bytes: self.gpu_mem_bytes,
        }
    }
}
