//! The shortest job of each line. If that one is too long for backfill, no job of the line needs to be looked at.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_state::{Asked, Job, State};
use berth_types::JobId;

use super::{NEVER, Step, line_of};
use crate::backfill::release::{Trust, duration};

/// A measure of how long a job runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Length {
    /// As backfill counts it.
    Duration(Trust),
    /// Without the grace period, as node reservations count it.
    TimeLimit,
}

impl Length {
    const ALL: [Self; 3] = [
        Self::Duration(Trust::Expected),
        Self::Duration(Trust::Enforced),
        Self::TimeLimit,
    ];

    fn index(self) -> usize {
        match self {
            Self::Duration(Trust::Expected | Trust::Predicted) => 0,
            Self::Duration(Trust::Enforced) => 1,
            Self::TimeLimit => 2,
        }
    }

    fn of(self, job: &Job) -> Option<u64> {
        match self {
            Self::Duration(trust) => duration(&job.spec, trust),
            Self::TimeLimit => Some(job.spec.time_limit_ms).filter(|ms| *ms > 0),
        }
    }
}

/// Of equally short jobs it has the latest, which is likely to stay longest.
type Least = (u64, Reverse<JobId>);

/// By line, then by [`Length`]. A line is counted when it is asked for, and again after its shortest job has left.
#[derive(Clone, Debug, Default)]
pub(super) struct Shortest(BTreeMap<Asked, [Least; 3]>);

fn lower(least: &mut [Least; 3], job: &Job) {
    for length in Length::ALL {
        let least = &mut least[length.index()];
        *least = (length.of(job).unwrap_or(NEVER), Reverse(job.id)).min(*least);
    }
}

impl Shortest {
    pub(super) fn of(&mut self, state: &State, line: Asked, length: Length) -> Option<u64> {
        let least = self.0.entry(line).or_insert_with_key(|line| {
            let mut least = [(NEVER, Reverse(JobId(0))); 3];
            let keys = state.lines.get(line).into_iter().flatten();
            keys.filter_map(|key| state.job(key.job))
                .for_each(|job| lower(&mut least, job));
            least
        });
        Some(least[length.index()].0).filter(|ms| *ms != NEVER)
    }

    pub(super) fn update(&mut self, step: &Step<'_>) {
        if self.0.is_empty() {
            return;
        }
        for (id, old, new) in &step.changes {
            if let Some(line) = old
                .filter(|job| job.is_pending())
                .map(|job| line_of(step.state, job))
                && self
                    .0
                    .get(&line)
                    .is_some_and(|least| least.iter().any(|(_, job)| job.0 == *id))
            {
                self.0.remove(&line);
            }
            if let Some(job) = new.filter(|job| job.is_pending())
                && let Some(least) = self.0.get_mut(&line_of(step.state, job))
            {
                lower(least, job);
            }
        }
    }
}
