//! At most one timer for each job.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::JobId;

#[derive(Clone, Debug, Default)]
pub(super) struct JobTimers {
    by_job: BTreeMap<JobId, u64>,
    by_time: BTreeSet<(u64, JobId)>,
}

impl JobTimers {
    /// Replaces the job's timer. `None` cancels it.
    pub(super) fn set(&mut self, job: JobId, at_ms: Option<u64>) {
        let previous = match at_ms {
            Some(at_ms) => self.by_job.insert(job, at_ms),
            None => self.by_job.remove(&job),
        };
        if previous == at_ms {
            return;
        }
        if let Some(previous) = previous {
            self.by_time.remove(&(previous, job));
        }
        if let Some(at_ms) = at_ms {
            self.by_time.insert((at_ms, job));
        }
    }

    /// Removes the earliest timer if it is due, and returns its job.
    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<JobId> {
        let (_, job) = *self.by_time.first().filter(|(at_ms, _)| *at_ms <= now_ms)?;
        self.set(job, None);
        Some(job)
    }
}
