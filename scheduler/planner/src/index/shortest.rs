//! The shortest job of each line. If that one is too long for backfill, no job of the line needs to be looked at.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_state::{Asked, Job, State};
use berth_types::JobId;

use super::{NEVER, Step, line_of};
use crate::backfill::release::{Trust, duration};

/// Of equally short jobs it has the latest, which is likely to stay longest.
type Least = (u64, Reverse<JobId>);

/// By line, then by [`Trust`]. A line is counted when it is asked for, and again after its shortest job has left.
#[derive(Clone, Debug, Default)]
pub(super) struct Shortest(BTreeMap<Asked, [Least; 2]>);

fn lower(least: &mut [Least; 2], job: &Job) {
    for trust in [Trust::Expected, Trust::Enforced] {
        let least = &mut least[trust as usize];
        *least = (duration(&job.spec, trust).unwrap_or(NEVER), Reverse(job.id)).min(*least);
    }
}

impl Shortest {
    pub(super) fn of(&mut self, state: &State, line: Asked, trust: Trust) -> Option<u64> {
        let least = self.0.entry(line).or_insert_with_key(|line| {
            let mut least = [(NEVER, Reverse(JobId(0))); 2];
            let keys = state.lines.get(line).into_iter().flatten();
            keys.filter_map(|key| state.job(key.job))
                .for_each(|job| lower(&mut least, job));
            least
        });
        Some(least[trust as usize].0).filter(|ms| *ms != NEVER)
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
