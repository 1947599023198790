//! `sjf`: within a priority, the shortest job first, without preemption.
//!
//! Source: Conway, Maxwell and Miller, "Theory of Scheduling", 1967, section 8.5; as a baseline for training clusters
//! in Helios (SC 2021, section 4.2), which blocks behind the first job that does not fit: `backfill=none`.
//!
//! Deviations: durations are declared or predicted (see [`estimates`](crate::estimates)), so only a
//! simulation with true runtimes makes it the published oracle. Jobs of unknown duration go last. Long jobs starve for
//! as long as short ones arrive; `srtf` has ageing.

use berth_planner::policy::{BackfillMode, ClusterSnapshot, Policy, Proposal};
use berth_policy::options::{PolicyNameError, PolicyOptions};
use rand_chacha::ChaCha8Rng;

use crate::estimates::RuntimeEstimator;
use crate::proposals::{pending_jobs, rank_jobs, start_in_order};

/// Shortest job first.
#[derive(Clone, Debug, Default)]
pub struct Sjf {
    backfill: BackfillMode,
    estimator: RuntimeEstimator,
}

impl Sjf {
    /// Reads the options `backfill` and `durations`.
    pub fn from_options(options: &mut PolicyOptions) -> Result<Self, PolicyNameError> {
        Ok(Self {
            backfill: options.backfill()?,
            estimator: RuntimeEstimator::from_options(options)?,
        })
    }
}

impl Policy for Sjf {
    fn name(&self) -> &str {
        "sjf"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        self.estimator.observe(view);
        let order = rank_jobs(pending_jobs(view), |job| {
            self.estimator.total_ms(job, view).unwrap_or(u64::MAX)
        });
        start_in_order(order, self.backfill)
    }
}
