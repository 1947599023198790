//! Amounts as integers, so that fractions are exact: GPUs in thousandths, CPUs in thousandths, memory in bytes.

use serde::{Deserialize, Serialize};

/// Thousandths in one whole GPU or CPU.
pub const MILLI: u32 = 1000;

/// What one worker needs, and what a node offers apart from its GPU list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// GPUs per worker in thousandths: any multiple of 1000, or a fraction of one GPU below 1000.
    pub milligpu: u32,
    /// CPUs per worker in thousandths.
    pub millicpu: u32,
    /// Host memory per worker.
    pub mem_bytes: u64,
    /// Acceptable GPU models (any if empty), compared without case.
    pub gpu_types: Vec<String>,
    /// Least memory of each GPU; 0 is any.
    pub gpu_mem_bytes: u64,
    /// Ports of its own.
    #[serde(default)]
    pub ports: u32,
    /// The job names no CPUs: beyond the `millicpu` that are kept for it, it may use its GPUs' share of the node's.
    #[serde(default)]
    pub cpus_by_gpus: bool,
    /// Most workers of the group on one node; any number if 0.
    #[serde(default)]
    pub per_node: u32,
    /// Scratch space, bandwidth and custom resources per worker.
    #[serde(default)]
    pub counted: crate::Counts,
    /// What a pod's MIG instances, time-sliced replicas and VFIO devices count as against limits, quotas and budgets. Kubernetes
    /// allocates those, so they take none of the GPUs that the masters place.
    #[serde(default)]
    pub slice_milligpu: u32,
}

/// Most ports that one worker may ask for.
pub const MAX_PORTS: u32 = 64;

impl Resources {
    /// Thousandths of GPUs that one worker is charged for.
    pub fn charged_milligpu(&self) -> u64 {
        u64::from(self.milligpu) + u64::from(self.slice_milligpu)
    }

    /// Number of distinct GPU devices that one worker touches.
    pub fn devices(&self) -> u32 {
        self.milligpu.div_ceil(MILLI)
    }

    /// Thousandths of CPUs that one worker may use on a node with so many of them, and so many GPUs.
    pub fn usable_millicpu(&self, of_millicpu: u32, of_gpus: usize) -> u32 {
        let all = (of_gpus as u64).saturating_mul(MILLI.into());
        let share = (u64::from(of_millicpu) * u64::from(self.milligpu)).checked_div(all);
        let share = share.filter(|_| self.cpus_by_gpus).unwrap_or(0);
        let share = u32::try_from(share).unwrap_or(of_millicpu);
        // Programs count threads in whole CPUs.
        self.millicpu.max(share - share % MILLI)
    }

    /// [`Self::per_node`] as a bound.
    pub fn most_per_node(&self) -> u32 {
        match self.per_node {
            0 => u32::MAX,
            most => most,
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
