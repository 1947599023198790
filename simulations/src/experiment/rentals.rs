//! What a run's report says about spot nodes and deadlines.

use berth_types::FinalOutcome;
use berth_world::workload_sim::{PoolUsage, SimOutcome, WorkloadTrace};
use serde::Serialize;

use super::report::HOUR_MS;

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct SpotUsage {
    pub node_hours: f64,
    pub reclaimed_nodes: u64,
    /// Nodes that were granted and given back at once.
    pub probe_nodes: u64,
}

impl SpotUsage {
    pub fn new(pools: &[PoolUsage]) -> Self {
        Self {
            node_hours: pools.iter().map(|pool| pool.spot_node_ms).sum::<u64>() as f64 / HOUR_MS,
            reclaimed_nodes: pools.iter().map(|pool| pool.reclaimed).sum(),
            probe_nodes: pools.iter().map(|pool| pool.probed).sum(),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct DeadlineCounts {
    pub jobs: usize,
    /// Includes the jobs that never reached their end.
    pub missed: usize,
}

impl DeadlineCounts {
    pub fn new(trace: &WorkloadTrace, outcome: &SimOutcome) -> Self {
        let mut counts = Self::default();
        for (job, result) in trace.jobs.iter().zip(&outcome.jobs) {
            let Some(deadline_ms) = job.deadline_ms() else {
                continue;
            };
            let is_cut_short = matches!(
                result.outcome,
                Some(FinalOutcome::Rejected | FinalOutcome::NodeLost | FinalOutcome::TimedOut)
            );
            counts.jobs += 1;
            if is_cut_short || result.end_ms.is_none_or(|end_ms| end_ms > deadline_ms) {
                counts.missed += 1;
            }
        }
        counts
    }

    pub fn is_empty(&self) -> bool {
        self.jobs == 0
    }

    pub(crate) fn format(&self) -> String {
        format!("{} of {}", self.missed, self.jobs)
    }
}
