//! Detects the jobs that arrived, changed or ended between two cluster snapshots.
//!
//! Start and end times come from the state's events, so the result is the same in a master and in a simulation.

use std::collections::BTreeMap;

use berth_planner::policy::ClusterSnapshot;
use berth_planner::{Job, JobEvent, TrackedMap};
use berth_types::JobId;
use imbl::ordmap::DiffItem;

use crate::duration;

#[derive(Clone, Debug, Default)]
pub struct JobChangeTracker {
    /// The previous snapshot's jobs, structurally shared with that snapshot.
    jobs: TrackedMap<JobId, Job>,
    /// Sequence number of the first unread event.
    next_event: u64,
}

/// The change to one job between two snapshots.
#[derive(Clone, Copy, Debug)]
pub enum JobDelta<'a> {
    /// The job is new, or its record has changed.
    Updated(&'a Job),
    /// The job is still running, and has only reported progress or a checkpoint.
    Progressed(&'a Job),
    /// The job is gone. Carries its runtime in milliseconds, or `None` if it never ran or ended under another leader.
    Ended(&'a Job, Option<u64>),
    /// Precedes `Ended` if the job completed in the attempt that this record holds. Carries the runtime in
    /// milliseconds.
    Completed(&'a Job, u64),
}

/// A job's start and end, according to the events between two snapshots.
#[derive(Clone, Copy, Debug, Default)]
struct JobLifecycle {
    started_ms: Option<u64>,
    ended_ms: Option<u64>,
    has_completed: bool,
}

impl JobChangeTracker {
    /// Calls `emit` for each change since the last call, in time proportional to the number of changes.
    pub fn observe(&mut self, view: &ClusterSnapshot, mut emit: impl FnMut(JobDelta<'_>)) {
        let previous = std::mem::replace(&mut self.jobs, view.state.jobs.clone());
        let lifecycles = self.read_events(view);
        for item in previous.diff(&view.state.jobs) {
            let change = match item {
                DiffItem::Update {
                    old: (_, old),
                    new: (_, new),
                } if is_progress_only(old, new) => JobDelta::Progressed(new),
                DiffItem::Add(_, job) | DiffItem::Update { new: (_, job), .. } => {
                    JobDelta::Updated(job)
                }
                DiffItem::Remove(id, job) => {
                    let lifecycle = lifecycles.get(id).copied().unwrap_or_default();
                    let runtime_ms = runtime_ms(job, &lifecycle).filter(|&ms| ms > 0);
                    // A start between the snapshots means that the record lacks the attempt that completed.
                    if let Some(runtime_ms) = runtime_ms
                        && lifecycle.has_completed
                        && lifecycle.started_ms.is_none()
                    {
                        emit(JobDelta::Completed(job, runtime_ms));
                    }
                    JobDelta::Ended(job, runtime_ms)
                }
            };
            emit(change);
        }
    }

    fn read_events(&mut self, view: &ClusterSnapshot) -> BTreeMap<JobId, JobLifecycle> {
        let mut lifecycles: BTreeMap<JobId, JobLifecycle> = BTreeMap::new();
        let newest_first = view.state.events.iter().rev();
        for event in newest_first.take_while(|event| event.seq >= self.next_event) {
            let Some(job) = event.job else { continue };
            match JobEvent::from_event(event) {
                // Events are read newest first, so this keeps the latest start.
                Some(JobEvent::Started) => {
                    let started_ms = &mut lifecycles.entry(job).or_default().started_ms;
                    started_ms.get_or_insert(event.at_ms);
                }
                Some(
                    end @ (JobEvent::Completed
                    | JobEvent::Failed
                    | JobEvent::Cancelled
                    | JobEvent::TimedOut),
                ) => {
                    let lifecycle = lifecycles.entry(job).or_default();
                    lifecycle.ended_ms = Some(event.at_ms);
                    lifecycle.has_completed = end == JobEvent::Completed;
                }
                Some(JobEvent::Importing) | None => {}
            }
        }
        self.next_event = view.state.next_event;
        lifecycles
    }
}

/// True if a running job has reported further progress, with the same spec, attempt and ability to checkpoint.
fn is_progress_only(old: &Job, new: &Job) -> bool {
    let has_progressed =
        new.attempt.is_some() && old.progress.is_some() && old.progress != new.progress;
    has_progressed
        && old.checkpoints.is_empty() == new.checkpoints.is_empty()
        && !new.ignores_checkpoint_requests()
        && old.spec == new.spec
        && old.checkpointing == new.checkpointing
        && old.attempt == new.attempt
        && old.resumes_badly() == new.resumes_badly()
}

/// Returns an ended job's runtime over all attempts: 0 if it never started, and `None` if its end was not observed.
fn runtime_ms(job: &Job, lifecycle: &JobLifecycle) -> Option<u64> {
    let ended_ms = lifecycle.ended_ms?;
    // An attempt that started and ended between the snapshots is missing from the job's record.
    let last_ms = match (&job.attempt, lifecycle.started_ms) {
        (None, Some(started_ms)) => ended_ms.saturating_sub(started_ms),
        _ => 0,
    };
    Some(last_ms.saturating_add(duration::worked_ms(job, ended_ms)))
}
