//! Checks that epochs only grow, that finished jobs stay finished, and that job ids are never reused.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::{Epoch, JobId};

use super::CheckResult;
use crate::report::ChaosViolation;

const INVARIANT: &str = "epochs only grow and a finished job stays finished";

/// Tracks the newest epoch of every job seen so far.
#[derive(Debug, Default)]
pub(crate) struct EpochChecker {
    newest: BTreeMap<JobId, Epoch>,
    ended: BTreeMap<JobId, Epoch>,
    /// Number of epochs that a restore has skipped.
    epoch_floor: u32,
    time_ms: u64,
    next_event: u64,
    finished_count: u64,
    cancelled: BTreeMap<JobId, Epoch>,
}

impl EpochChecker {
    /// Checks a state that is more advanced than any seen before.
    pub(crate) fn on_new_state(&mut self, state: &State) -> CheckResult {
        let new_events = state
            .events
            .iter()
            .rev()
            .take_while(|event| event.seq >= self.next_event);
        let time_was_set = new_events.into_iter().any(|event| event.kind == "time.set");
        self.next_event = state.next_event;
        ChaosViolation::ensure(
            time_was_set || state.time_ms >= self.time_ms,
            INVARIANT,
            || {
                format!(
                    "state time went back from {} to {}",
                    self.time_ms, state.time_ms
                )
            },
        )?;
        ChaosViolation::ensure(state.finished >= self.finished_count, INVARIANT, || {
            format!(
                "{} jobs were finished, now {}",
                self.finished_count, state.finished
            )
        })?;
        self.epoch_floor = state.epoch_floor;
        self.time_ms = state.time_ms;
        self.finished_count = state.finished;
        for (id, job) in &state.jobs {
            let newest = self.newest.entry(*id).or_default();
            ChaosViolation::ensure(job.epoch >= *newest, INVARIANT, || {
                format!("job {id} went from epoch {newest} to {}", job.epoch)
            })?;
            *newest = job.epoch;
            ChaosViolation::ensure(!self.ended.contains_key(id), INVARIANT, || {
                format!("job {id} was over and is back")
            })?;
            if let Some(limit) = self.cancelled.get(id) {
                ChaosViolation::ensure(job.epoch <= *limit, INVARIANT, || {
                    format!(
                        "job {id} was cancelled at epoch {limit} and started epoch {}",
                        job.epoch
                    )
                })?;
            }
        }
        let newly_ended: Vec<JobId> = self
            .newest
            .keys()
            .filter(|id| !self.ended.contains_key(id) && !state.jobs.contains_key(*id))
            .copied()
            .collect();
        for id in newly_ended {
            let epoch = self.newest.get(&id).copied().unwrap_or_default();
            self.ended.insert(id, epoch);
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
        self.newest
            .values()
            .map(|epoch| {
                u64::from(
                    epoch
                        .0
                        .checked_sub(self.epoch_floor + 1)
                        .unwrap_or(epoch.0.saturating_sub(1)),
                )
            })
            .sum()
    }
}
