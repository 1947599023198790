//! How long jobs are to work between two checkpoints, as this leader has told them.

use std::collections::BTreeMap;

use berth_types::{Attempt, Epoch, JobId};

use berth_state::checkpoint::failures::FailureRates;
use berth_state::checkpoint::interval_ms;
use berth_state::{Job, State};

/// Failure rates are worked out anew after this.
const RATES_MS: u64 = 60_000;
/// A job is told again if its interval has changed by more than a tenth.
const CHANGE: u64 = 10;

/// Chosen intervals.
#[derive(Default)]
pub(super) struct Intervals {
    by_attempt: BTreeMap<(JobId, Epoch), u64>,
    rates: Option<(u64, FailureRates)>,
}

impl Intervals {
    /// An attempt's interval.
    pub(super) fn of(&mut self, state: &State, job: &Job, attempt: &Attempt) -> u64 {
        let key = (job.id, attempt.epoch);
        if let Some(interval_ms) = self.by_attempt.get(&key) {
            return *interval_ms;
        }
        let chosen = self.choose(state, job, attempt);
        self.by_attempt.insert(key, chosen);
        chosen
    }

    /// A checkpoint was recorded, so more is known of what one costs. True if the interval is another one now.
    pub(super) fn review(&mut self, state: &State, job: &Job, attempt: &Attempt) -> bool {
        let chosen = self.choose(state, job, attempt);
        let known = self.by_attempt.entry((job.id, attempt.epoch)).or_default();
        let changed = known.abs_diff(chosen) > *known / CHANGE;
        if changed {
            *known = chosen;
        }
        changed
    }

    pub(super) fn forget(&mut self, job: JobId, epoch: Epoch) {
        self.by_attempt.remove(&(job, epoch));
    }

    fn choose(&mut self, state: &State, job: &Job, attempt: &Attempt) -> u64 {
        let now_ms = state.time_ms;
        let fresh = |(at_ms, _): &(u64, FailureRates)| now_ms < at_ms + RATES_MS;
        let (_, rates) = match self.rates.filter(fresh) {
            Some(known) => known,
            None => *self
                .rates
                .insert((now_ms, FailureRates::new(state.services.values(), now_ms))),
        };
        interval_ms(state, &rates, job, attempt).max(1)
    }
}
