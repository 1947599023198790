//! Caches the checkpoint interval that this leader has chosen for each attempt.

use std::collections::BTreeMap;

use berth_types::{Attempt, Epoch, JobId};

use berth_state::checkpoint::failures::FailureRates;
use berth_state::checkpoint::interval_ms;
use berth_state::{Job, State};

/// How long failure rates are cached.
const RATES_TTL_MS: u64 = 60_000;
/// An interval is updated only if it changes by more than a tenth.
const CHANGE_DIVISOR: u64 = 10;

#[derive(Default)]
pub(super) struct CheckpointIntervals {
    by_attempt: BTreeMap<(JobId, Epoch), u64>,
    /// When the cached failure rates were computed, and the rates.
    rates: Option<(u64, FailureRates)>,
}

impl CheckpointIntervals {
    pub(super) fn for_attempt(&mut self, state: &State, job: &Job, attempt: &Attempt) -> u64 {
        let key = (job.id, attempt.epoch);
        if let Some(interval_ms) = self.by_attempt.get(&key) {
            return *interval_ms;
        }
        let computed = self.compute(state, job, attempt);
        self.by_attempt.insert(key, computed);
        computed
    }

    /// Recomputes the interval after a checkpoint, whose cost is now known. Returns whether it changed.
    pub(super) fn update(&mut self, state: &State, job: &Job, attempt: &Attempt) -> bool {
        let computed = self.compute(state, job, attempt);
        let current = self.by_attempt.entry((job.id, attempt.epoch)).or_default();
        let changed = current.abs_diff(computed) > *current / CHANGE_DIVISOR;
        if changed {
            *current = computed;
        }
        changed
    }

    pub(super) fn forget(&mut self, job: JobId, epoch: Epoch) {
        self.by_attempt.remove(&(job, epoch));
    }

    fn compute(&mut self, state: &State, job: &Job, attempt: &Attempt) -> u64 {
        let now_ms = state.time_ms;
        let rates = match self.rates {
            Some((computed_ms, rates)) if now_ms < computed_ms + RATES_TTL_MS => rates,
            _ => {
                let rates = FailureRates::new(state.node_reliability.values(), now_ms);
                self.rates = Some((now_ms, rates));
                rates
            }
        };
        // The agent protocol does not allow an interval of 0.
        interval_ms(state, &rates, job, attempt).max(1)
    }
}
