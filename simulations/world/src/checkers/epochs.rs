//! Checks that epochs only grow, that finished jobs stay finished, and that job ids are never reused.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_types::{AttemptEnd, Epoch, JobId};

use super::CheckResult;
use crate::report::ChaosViolation;

const INVARIANT: &str = "epochs only grow and a finished job stays finished";

/// Tracks the newest epoch of every job seen so far.
#[derive(Debug, Default)]
pub(crate) struct EpochChecker {
    newest: BTreeMap<JobId, Epoch>,
    ended: BTreeSet<JobId>,
    /// Number of epochs that a restore has skipped.
    epoch_floor: u32,
    /// This and the next two fields are the state's values at the previous check.
    time_ms: u64,
    next_event: u64,
    finished_count: u64,
    /// Each cancelled job's epoch when the cancellation was acknowledged.
    cancelled: BTreeMap<JobId, Epoch>,
}

impl EpochChecker {
    /// Checks a state that is more advanced than any seen before.
    pub(crate) fn on_new_state(&mut self, state: &State) -> CheckResult {
        self.check_counters(state)?;
        self.check_jobs(state)
    }

    /// Checks that neither the time, unless it was set, nor the number of finished jobs goes back.
    fn check_counters(&mut self, state: &State) -> CheckResult {
        let newest_first = state.events.iter().rev();
        let time_was_set = newest_first
            .take_while(|event| event.seq >= self.next_event)
            .any(|event| event.kind == "time.set");
        self.next_event = state.next_event;
        let before_ms = self.time_ms;
        let is_time_valid = time_was_set || state.time_ms >= before_ms;
        ChaosViolation::ensure(is_time_valid, INVARIANT, || {
            format!("state time went back from {before_ms} to {}", state.time_ms)
        })?;
        ChaosViolation::ensure(state.finished >= self.finished_count, INVARIANT, || {
            format!(
                "{} jobs were finished, now {}",
                self.finished_count, state.finished
            )
        })?;
        self.epoch_floor = state.epoch_floor;
        self.time_ms = state.time_ms;
        self.finished_count = state.finished;
        Ok(())
    }

    fn check_jobs(&mut self, state: &State) -> CheckResult {
        for (id, job) in &state.jobs {
            let epoch = job.epoch;
            let newest = self.newest.entry(*id).or_default();
            ChaosViolation::ensure(epoch >= *newest, INVARIANT, || {
                format!("job {id} went from epoch {newest} to {epoch}")
            })?;
            *newest = epoch;
            ChaosViolation::ensure(!self.ended.contains(id), INVARIANT, || {
                format!("job {id} was over and is back")
            })?;
            if let Some(limit) = self.cancelled.get(id) {
                // An attempt that the lost cluster started may be reported later, and must then be cancelled too.
                let orphan = state.restored.orphans.get(id);
                let is_cancelled_orphan = state.predates_restore(epoch)
                    && orphan.is_some_and(|orphan| {
                        orphan.is_stopping && orphan.end == Some(AttemptEnd::Cancelled)
                    });
                ChaosViolation::ensure(epoch <= *limit || is_cancelled_orphan, INVARIANT, || {
                    format!("job {id} was cancelled at epoch {limit} and started epoch {epoch}")
                })?;
            }
        }
        for id in self.newest.keys() {
            if !state.jobs.contains_key(id) {
                self.ended.insert(*id);
            }
        }
        Ok(())
    }

    /// Records an acknowledged cancellation. The job must not start another epoch.
    pub(crate) fn on_cancelled(&mut self, job: JobId) {
        let epoch = self.newest.get(&job).copied().unwrap_or_default();
        self.cancelled.entry(job).or_insert(epoch);
    }

    /// Total number of attempts after each job's first.
    pub(crate) fn restarts(&self) -> u64 {
        let restarts = self.newest.values().map(|&Epoch(epoch)| {
            // The epochs that a restore skipped were not attempts.
            if epoch > self.epoch_floor {
                epoch - self.epoch_floor - 1
            } else {
                epoch.saturating_sub(1)
            }
        });
        restarts.map(u64::from).sum()
    }
}
