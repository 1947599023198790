//! `sjf`: within a priority, the shortest job first, without preemption.
//!
//! Source: Conway, Maxwell and Miller, "Theory of Scheduling", 1967, section 8.5; as a baseline for training clusters in
//! Helios (SC 2021, section 4.2), which blocks behind the first job that does not fit: `backfill=none`.
//!
//! Deviations: durations are declared or predicted (see [`estimates`](crate::estimates)), so only a
//! simulation with true runtimes makes it the published oracle. Jobs of unknown duration go last. Long jobs starve for as long as short ones
//! arrive; `srtf` has ageing.

use std::cmp::Reverse;

use berth_planner::policy::{BackfillMode, ClusterSnapshot, Policy, Proposal, ProposedBundle};
use berth_policy::options::{PolicyNameError, PolicyOptions};
use berth_types::JobId;
use rand_chacha::ChaCha8Rng;

use crate::estimates::RuntimeEstimator;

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
        let pending = view.state.pending.iter();
        let jobs = pending.filter_map(|key| view.state.jobs.get(&key.job));
        let mut order: Vec<(Reverse<i32>, u64, JobId)> = jobs
            .map(|job| {
                let total_ms = self.estimator.total_ms(job, view).unwrap_or(u64::MAX);
                (Reverse(job.spec.priority), total_ms, job.id)
            })
            .collect();
        order.sort_unstable();
        Proposal {
            bundles: order
                .iter()
                .map(|&(.., job)| ProposedBundle::start(job))
                .collect(),
            backfill: self.backfill,
            ..Proposal::default()
        }
    }
}
