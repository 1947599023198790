//! Amounts as integers, so that fractions are exact: GPUs in thousandths, CPUs in thousandths, memory in bytes.

use serde::{Deserialize, Serialize};

use crate::ResourceCounts;

/// Thousandths in one whole GPU or CPU.
pub const MILLI: u32 = 1000;

/// The resources that one worker needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Resources")]
pub struct WorkerResources {
    /// GPUs per worker in thousandths: any multiple of 1000, or a fraction of one GPU below 1000.
    pub milligpu: u32,
    /// CPUs per worker in thousandths.
    pub millicpu: u32,
    /// Host memory per worker.
    pub mem_bytes: u64,
    /// Acceptable GPU models (any if empty), compared without case.
    pub gpu_types: Vec<String>,
    /// Minimum memory of each GPU; 0 accepts any.
    pub gpu_mem_bytes: u64,
    /// The number of ports leased to each worker.
    #[serde(default)]
    pub ports: u32,
    /// The job requested no CPUs. Beyond the reserved `millicpu`, it may use the node's CPUs in proportion to its GPUs.
    #[serde(default)]
    pub cpus_by_gpus: bool,
    /// Maximum number of the group's workers on one node; 0 means unlimited.
    #[serde(default)]
    pub per_node: u32,
    /// Scratch space, bandwidth and custom resources per worker.
    #[serde(default)]
    pub counted: ResourceCounts,
    /// The charge against limits, quotas and budgets for a pod's MIG instances, time-sliced replicas and VFIO devices.
    /// Kubernetes allocates those, so they use none of the GPUs that the masters place.
    #[serde(default)]
    pub slice_milligpu: u32,
}

/// Maximum number of ports per worker.
pub const MAX_PORTS: u32 = 64;

impl WorkerResources {
    /// Thousandths of GPUs that one worker is charged for.
    pub fn charged_milligpu(&self) -> u64 {
        u64::from(self.milligpu) + u64::from(self.slice_milligpu)
    }

    /// Number of distinct GPU devices that one worker touches.
    pub fn devices(&self) -> u32 {
        self.milligpu.div_ceil(MILLI)
    }

    /// Thousandths of CPUs that one worker may use on a node of the given size.
    pub fn usable_millicpu(&self, node_millicpu: u32, node_gpus: usize) -> u32 {
        if !self.cpus_by_gpus || node_gpus == 0 {
            return self.millicpu;
        }
        let node_milligpu = (node_gpus as u64).saturating_mul(MILLI.into());
        let share = u64::from(node_millicpu) * u64::from(self.milligpu) / node_milligpu;
        let share = u32::try_from(share).unwrap_or(node_millicpu);
        // Round down, because programs size their thread pools in whole CPUs.
        self.millicpu.max(share - share % MILLI)
    }

    /// [`Self::per_node`], with `u32::MAX` for unlimited.
    pub fn max_per_node(&self) -> u32 {
        match self.per_node {
            0 => u32::MAX,
            max => max,
        }
    }
}

/// A share of one GPU of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GpuShare {
    /// Index in [`NodeSpec::gpus`](crate::NodeSpec::gpus).
    pub gpu: u16,
    /// Share in thousandths, 1 to 1000.
    pub milligpu: u32,
}
