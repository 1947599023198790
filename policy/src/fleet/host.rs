//! CPU and host memory accounting. A free GPU is usable only if its node has both to spare.

use berth_types::{NodeSpec, WorkerResources};

/// CPUs and memory that a node offers or a worker needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostResources {
    pub millicpu: i64,
    pub mem_bytes: i64,
}

fn to_signed(amount: u64) -> i64 {
    i64::try_from(amount).unwrap_or(i64::MAX)
}

impl HostResources {
    pub fn from_node(node: &NodeSpec) -> Self {
        Self {
            millicpu: node.millicpu.into(),
            mem_bytes: to_signed(node.mem_bytes),
        }
    }

    pub fn for_worker(worker: &WorkerResources) -> Self {
        Self {
            millicpu: worker.millicpu.into(),
            mem_bytes: to_signed(worker.mem_bytes),
        }
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            millicpu: self.millicpu.saturating_add(other.millicpu),
            mem_bytes: self.mem_bytes.saturating_add(other.mem_bytes),
        }
    }

    /// The result is negative where the node is overcommitted.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            millicpu: self.millicpu.saturating_sub(other.millicpu),
            mem_bytes: self.mem_bytes.saturating_sub(other.mem_bytes),
        }
    }

    /// Returns how many times `needed` fits, or `usize::MAX` if nothing is needed.
    pub fn fit_count(&self, needed: &Self) -> usize {
        let times = |available: i64, needed: i64| match needed {
            ..=0 => usize::MAX,
            _ => usize::try_from(available / needed).unwrap_or(0),
        };
        times(self.millicpu, needed.millicpu).min(times(self.mem_bytes, needed.mem_bytes))
    }
}
