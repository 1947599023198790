//! Which jobs have come, changed or ended from one view to the next.
//!
//! The state's events say when a job began and ended, so this sees in a master exactly what it sees in a simulation.

use std::collections::BTreeMap;

use berth_planner::policy::View;
use berth_planner::{Job, JobEvent, Table};
use berth_types::JobId;
use imbl::ordmap::DiffItem;

use crate::duration;

/// Remembers the view before.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Shared with that view.
    jobs: Table<JobId, Job>,
    /// The first event that was not seen yet.
    next_event: u64,
}

/// What has become of one job.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    /// It is new, or its record is another one.
    Is(&'a Job),
    /// It runs on as before, and has only reported progress or another checkpoint.
    Reported(&'a Job),
    /// It is gone, after it has run for so long. That is not known of one that ended while another master led.
    Ended(&'a Job, Option<u64>),
    /// Before `Ended`: it has completed after so long, in the very attempt that this record has.
    Completed(&'a Job, u64),
}

/// What the events between two views say of a job.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    started_ms: Option<u64>,
    ended_ms: Option<u64>,
    has_completed: bool,
}

impl Changes {
    /// Tells what is different in this view, at the cost of that alone.
    pub fn observe(&mut self, view: &View, mut tell: impl FnMut(Change<'_>)) {
        let jobs = std::mem::replace(&mut self.jobs, view.state.jobs.clone());
        let seen = self.read_events(view);
        for item in jobs.diff(&view.state.jobs) {
            let change = match item {
                DiffItem::Update { old, new } if has_only_reported(old.1, new.1) => {
                    Change::Reported(new.1)
                }
                DiffItem::Add(_, job) | DiffItem::Update { new: (_, job), .. } => Change::Is(job),
                DiffItem::Remove(id, job) => {
                    let seen = seen.get(id).copied().unwrap_or_default();
                    let ran_ms = ran_ms(job, &seen).filter(|ran_ms| *ran_ms > 0);
                    if let Some(ran_ms) =
                        ran_ms.filter(|_| seen.has_completed && seen.started_ms.is_none())
                    {
                        tell(Change::Completed(job, ran_ms));
                    }
                    Change::Ended(job, ran_ms)
                }
            };
            tell(change);
        }
    }

    fn read_events(&mut self, view: &View) -> BTreeMap<JobId, Seen> {
        let mut seen: BTreeMap<JobId, Seen> = BTreeMap::new();
        let new = view.state.events.iter().rev();
        for event in new.take_while(|event| event.seq >= self.next_event) {
            let Some(job) = event.job else { continue };
            match JobEvent::of(event) {
                // From the newest to the oldest: the last start is the one that counts.
                Some(JobEvent::Started) => {
                    let started_ms = &mut seen.entry(job).or_default().started_ms;
                    started_ms.get_or_insert(event.at_ms);
                }
                Some(
                    end @ (JobEvent::Completed
                    | JobEvent::Failed
                    | JobEvent::Cancelled
                    | JobEvent::TimedOut),
                ) => {
                    let seen = seen.entry(job).or_default();
                    (seen.ended_ms, seen.has_completed) =
                        (Some(event.at_ms), end == JobEvent::Completed);
                }
                Some(JobEvent::Importing) | None => {}
            }
        }
        self.next_event = view.state.next_event;
        seen
    }
}

fn has_only_reported(old: &Job, new: &Job) -> bool {
    new.attempt.is_some()
        && old.progress.is_some()
        && old.progress != new.progress
        && old.checkpoints.is_empty() == new.checkpoints.is_empty()
        && !new.saves_on_own_schedule()
        && (&old.spec, &old.saving, &old.attempt) == (&new.spec, &new.saving, &new.attempt)
        && old.resumes_badly() == new.resumes_badly()
}

/// How long a job ran that is gone now, over all its attempts, if its end was seen; 0 if it never started.
fn ran_ms(job: &Job, seen: &Seen) -> Option<u64> {
    let ended_ms = seen.ended_ms?;
    let last_ms = match (&job.attempt, seen.started_ms) {
        (None, Some(started_ms)) => ended_ms.saturating_sub(started_ms),
        _ => 0,
    };
    Some(last_ms.saturating_add(duration::worked_ms(job, ended_ms)))
}
