//! Checks that an acknowledged job is never lost, that an idempotency key never creates two jobs, and that reads are
//! monotonic.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_types::{Epoch, JobId, JobState, JobView};

use super::CheckResult;
use crate::client::ObservedProgress;
use crate::report::ChaosViolation;

#[derive(Clone, Copy, Debug)]
pub(crate) struct AcknowledgedJob {
    /// The submission's idempotency key.
    pub(crate) key: u128,
    /// The job's index in the workload.
    pub(crate) planned: usize,
    pub(crate) observed: ObservedProgress,
}

/// Remembers the responses that clients have received.
#[derive(Debug, Default)]
pub(crate) struct SubmissionChecker {
    by_key: BTreeMap<u128, JobId>,
    /// Jobs whose cancellation was requested, whether or not it was acknowledged.
    cancel_requests: BTreeSet<JobId>,
    pub(crate) jobs: BTreeMap<JobId, AcknowledgedJob>,
}

impl SubmissionChecker {
    /// Checks that an acknowledged submission keeps keys and jobs one-to-one.
    pub(crate) fn on_acknowledged(&mut self, key: u128, planned: usize, job: JobId) -> CheckResult {
        const INVARIANT: &str = "a key never makes two jobs";
        let first = *self.by_key.entry(key).or_insert(job);
        ChaosViolation::ensure(first == job, INVARIANT, || {
            format!("key {key:032x} was answered with job {first} and job {job}")
        })?;
        let acked = self.jobs.entry(job).or_insert(AcknowledgedJob {
            key,
            planned,
            observed: ObservedProgress::default(),
        });
        ChaosViolation::ensure(acked.key == key, INVARIANT, || {
            format!(
                "job {job} was the answer to keys {:032x} and {key:032x}",
                acked.key
            )
        })
    }

    /// Only the jobs in the backup must survive a restore, and their progress may be rolled back.
    pub(crate) fn rewind(&mut self, backup: &State) {
        self.jobs.retain(|job, _| backup.was_issued(*job));
        for acked in self.jobs.values_mut() {
            acked.observed = ObservedProgress::default();
        }
    }

    /// The progress observed so far. A read that begins now must show at least this much.
    pub(crate) fn observed(&self, job: JobId) -> ObservedProgress {
        self.jobs
            .get(&job)
            .map(|acked| acked.observed)
            .unwrap_or_default()
    }

    pub(crate) fn on_cancel_requested(&mut self, job: JobId) {
        self.cancel_requests.insert(job);
    }

    pub(crate) fn was_cancel_requested(&self, job: JobId) -> bool {
        self.cancel_requests.contains(&job)
    }

    /// Records an acknowledged cancellation.
    pub(crate) fn on_cancelled(&mut self, job: JobId) {
        if let Some(acked) = self.jobs.get_mut(&job) {
            acked.observed.cancelled = true;
        }
    }

    /// Checks the result of a read against the progress `observed` when the read began.
    pub(crate) fn on_read(
        &mut self,
        job: JobId,
        observed: ObservedProgress,
        view: &JobView,
    ) -> CheckResult {
        const INVARIANT: &str = "a read shows what was known before";
        let current = view
            .attempt
            .as_ref()
            .map_or(Epoch(0), |attempt| attempt.epoch);
        let past = view.past.last().map_or(Epoch(0), |attempt| attempt.epoch);
        let epoch = current.max(past);
        ChaosViolation::ensure(view.id == job, INVARIANT, || {
            format!("asked for job {job}, got job {}", view.id)
        })?;
        ChaosViolation::ensure(epoch >= observed.epoch, INVARIANT, || {
            format!(
                "job {job} was known to be at epoch {}, read at {epoch}",
                observed.epoch
            )
        })?;
        if let Some((state, outcome)) = observed.ended {
            let same = view.state == state && view.outcome == Some(outcome);
            ChaosViolation::ensure(same, INVARIANT, || {
                format!(
                    "job {job} had ended as {outcome:?}, read as {:?} {:?}",
                    view.state, view.outcome
                )
            })?;
        }
        let stopping = view.state.is_final() || view.state == JobState::Stopping;
        ChaosViolation::ensure(!observed.cancelled || stopping, INVARIANT, || {
            format!("job {job} was cancelled, read as {:?}", view.state)
        })?;

        if let Some(acked) = self.jobs.get_mut(&job) {
            acked.observed.epoch = acked.observed.epoch.max(epoch);
            if view.state.is_final()
                && let Some(outcome) = view.outcome
            {
                acked.observed.ended = Some((view.state, outcome));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use berth_types::JobId;

    use super::SubmissionChecker;

    #[test]
    fn keys_and_jobs_must_map_one_to_one() {
        let mut checker = SubmissionChecker::default();
        assert!(checker.on_acknowledged(1, 0, JobId(1)).is_ok());
        assert!(checker.on_acknowledged(1, 0, JobId(1)).is_ok());
        assert!(checker.on_acknowledged(2, 1, JobId(2)).is_ok());
        // One key for two jobs, and then one job for two keys.
        assert!(checker.on_acknowledged(1, 0, JobId(3)).is_err());
        assert!(checker.on_acknowledged(3, 2, JobId(2)).is_err());
    }
}
