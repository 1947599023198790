//! GPU fragmentation: how much free capacity a random job of the trace could not use.
//!
//! Fragmentation Gradient Descent (Weng et al., ATC'23, section 3) defines a node's fragmentation as the expected
//! amount of its free GPUs that cannot be allocated to a job drawn at random from the workload. Here each job counts by
//! its per-worker request, weighted by its number of workers. CPUs, memory and GPU models are ignored, so this is a
//! lower bound on the paper's measure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_types::MILLI;

use super::WorkloadTrace;

/// Only this many of the most frequent request sizes are counted.
const MAX_REQUEST_SIZES: usize = 32;

/// The distribution of per-worker GPU requests in a trace.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestHistogram {
    /// Thousandths of GPUs per worker, and how many workers ask for it.
    sizes: Vec<(u32, u64)>,
    /// The total number of workers in `sizes`.
    pub(super) workers: u64,
}

impl RequestHistogram {
    pub(super) fn from_trace(trace: &WorkloadTrace) -> Self {
        let mut counts: BTreeMap<u32, u64> = BTreeMap::new();
        for group in trace.jobs.iter().flat_map(|job| &job.spec.groups) {
            if group.resources.milligpu > 0 {
                *counts.entry(group.resources.milligpu).or_insert(0) +=
                    u64::from(group.min_workers);
            }
        }
        let mut sizes: Vec<(u32, u64)> = counts.into_iter().collect();
        sizes.sort_by_key(|&(milligpu, count)| (Reverse(count), milligpu));
        sizes.truncate(MAX_REQUEST_SIZES);
        let workers = sizes.iter().map(|(_, count)| count).sum();
        Self { sizes, workers }
    }

    /// A node's expected stranded capacity in thousandths of GPUs, multiplied by `workers`. `free` has the free
    /// thousandths of each GPU.
    pub(super) fn stranded(&self, free: &[u32]) -> u64 {
        let total_free: u64 = free.iter().map(|&milli| u64::from(milli)).sum();
        if total_free == 0 {
            return 0;
        }
        let whole_gpus = free.iter().filter(|&&milli| milli == MILLI).count() as u64;
        let free_below = |needed: u32| -> u64 {
            let small = free.iter().filter(|&&milli| milli < needed);
            small.map(|&milli| u64::from(milli)).sum()
        };
        let weighted = self.sizes.iter().map(|&(milligpu, workers)| {
            let stranded = if milligpu < MILLI {
                free_below(milligpu)
            } else if whole_gpus * u64::from(MILLI) < u64::from(milligpu) {
                // The request does not fit on this node at all.
                total_free
            } else {
                free_below(MILLI)
            };
            stranded * workers
        });
        weighted.sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stranded_capacity_is_weighted_by_worker_count() {
        let histogram = RequestHistogram {
            sizes: vec![(500, 3), (2_000, 1)],
            workers: 4,
        };
        assert_eq!(histogram.stranded(&[1_000, 1_000]), 0, "fits both kinds");
        // The three half-GPU workers cannot use the 400. The two-GPU worker can use nothing.
        assert_eq!(histogram.stranded(&[1_000, 400]), 3 * 400 + 1_400);
        assert_eq!(histogram.stranded(&[0, 0]), 0);
    }
}
