//! Notice before an eviction: the job is asked for a checkpoint, and stopped once that is recorded.
//!
//! ```text
//! evicted --has work to save--> on notice --checkpoint recorded, a task is over, time is up--> told to stop
//!    `------nothing to save--------------------------------------------------------------------^
//! ```
//! The log has the eviction. How much of the time is over is the leader's memory: a new leader gives it anew.
//!
//! An eviction that must cost no work has the same notice while the attempt still runs. If its time is up, it is withdrawn.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::Notice;
use berth_types::{Attempt, AttemptEnd, AttemptPhase, Epoch, JobId, NodeId, Progress, TaskPhase};

use super::Agents;
use crate::leader::Leader;
use berth_state::{Command, Job, State};

/// A job has at least this long to save.
const LEAST_SAVE_MS: u64 = 30_000;
/// Saving may take so many times what it took last, verification included.
const SAVES: u64 = 3;
/// Nobody's place is kept for longer.
const MOST_SAVE_MS: u64 = 600_000;

/// A job may have asked to be queued again itself, and its `scontrol requeue` must return before it is stopped.
const RETURN_MS: u64 = 1_000;

/// What a leader remembers of jobs that save.
#[derive(Default)]
pub(super) struct Notices {
    /// When the newest checkpoint was recorded, as far as this leader saw it.
    saved_ms: BTreeMap<JobId, u64>,
    /// Until when an attempt that is being evicted may go on; 0 once it must stop.
    until_ms: BTreeMap<(JobId, Epoch), u64>,
}

impl Notices {
    pub(super) fn forget(&mut self, job: JobId) {
        self.saved_ms.remove(&job);
    }

    /// What the tasks of an attempt that is being evicted are told first; `None` if there is nothing more to wait for.
    pub(super) fn of(
        &mut self,
        job: &Job,
        attempt: &Attempt,
        progress: &imbl::OrdMap<JobId, (Epoch, Progress)>,
        now_ms: u64,
    ) -> Option<Notice> {
        if !is_evicted_job(job) {
            return None;
        }
        let key = (job.id, attempt.epoch);
        let saved_ms = self.saved_ms.get(&job.id).copied();
        let until_ms = *self.until_ms.entry(key).or_insert_with(|| {
            let heard = progress.get(&job.id);
            let speaks = heard.is_some_and(|(epoch, _)| *epoch == attempt.epoch);
            if job.is_asked_to_save()
                || (speaks || has_spoken(job, attempt))
                    && is_worth_saving(job, attempt, saved_ms, now_ms)
            {
                now_ms.saturating_add(time_to_save_ms(job))
            } else if job.spec.batch.is_some() || job.spec.tasks.signal.is_some() {
                now_ms.saturating_add(RETURN_MS)
            } else {
                0
            }
        });
        (until_ms > now_ms).then(|| Notice {
            job: job.id,
            epoch: attempt.epoch,
            save_ms: until_ms - now_ms,
        })
    }

    /// Ends the notice of an attempt. True if it had one.
    fn end(&mut self, job: JobId, epoch: Epoch) -> bool {
        let until_ms = self.until_ms.get_mut(&(job, epoch));
        until_ms.is_some_and(|until_ms| std::mem::take(until_ms) > 0)
    }
}

impl Agents {
    pub(super) fn on_saved(&mut self, state: &State, job: JobId, epoch: Epoch, now_ms: u64) {
        let Some(job) = state.job(job) else { return };
        self.notices.saved_ms.insert(job.id, now_ms);
        if let Some(attempt) = job.attempt.as_ref().filter(|a| a.epoch == epoch)
            && self.intervals.review(state, job, attempt)
        {
            self.touched.extend(live_nodes(attempt));
        }
    }

    /// An eviction is withdrawn. A later one gets a notice of its own.
    pub(super) fn forget_notice(&mut self, state: &State, job: JobId, epoch: Epoch) {
        let Some(attempt) = state
            .job(job)
            .filter(|job| !is_evicted_job(job))
            .and_then(|job| job.attempt.as_ref())
        else {
            return;
        };
        self.notices.until_ms.remove(&(job, epoch));
        for node in live_nodes(attempt) {
            if let Some((_, session)) = self.of_node(node) {
                session.on_notice.remove(&(job, epoch));
            }
        }
    }

    /// Starts the time of a notice, also if no node of the job is in contact.
    fn begin_notices(&mut self, state: &State, now_ms: u64) {
        let evicted = state
            .reservations
            .values()
            .flat_map(|reservation| &reservation.waits_for);
        for job in evicted.filter_map(|(id, _)| state.job(*id)) {
            if let Some(attempt) = &job.attempt
                && job.is_asked_to_save()
                && !self.standbys.holds_back(job)
            {
                self.notices.of(job, attempt, &self.progress, now_ms);
            }
        }
    }

    /// The tasks of an attempt hear that its time is over.
    pub(super) fn end_notice(&mut self, state: &State, job: JobId, epoch: Epoch) {
        if self.notices.end(job, epoch)
            && let Some(attempt) = state.job(job).and_then(|job| job.attempt.as_ref())
        {
            self.touched.extend(live_nodes(attempt));
        }
    }
}

impl Leader<'_> {
    /// Ends the notices whose time is up, and forgets those of attempts that are over.
    pub(crate) fn watch_notices(&mut self) {
        let (state, now_ms) = (self.state, self.now_ms);
        self.agents.begin_notices(state, now_ms);
        let notices = &mut self.agents.notices;

        let is_current = |job: JobId, epoch: Epoch| {
            let attempt = state.job(job).and_then(|job| job.attempt.as_ref());
            attempt.is_some_and(|attempt| attempt.epoch == epoch)
        };
        notices
            .until_ms
            .retain(|(job, epoch), _| is_current(*job, *epoch));
        let notices = &self.agents.notices;
        let up = notices.until_ms.iter();
        let up: Vec<(JobId, Epoch)> = up
            .filter(|(_, until_ms)| (1..=now_ms).contains(*until_ms))
            .map(|(key, _)| *key)
            .collect();
        for (job, epoch) in up {
            self.agents.end_notice(state, job, epoch);
        }
        for (&(job, epoch), until_ms) in &self.agents.notices.until_ms {
            if *until_ms == 0 && state.job(job).is_some_and(|job| job.is_asked_to_save()) {
                self.proposals
                    .push(Command::WithdrawEviction { job, epoch }, None);
            }
        }
    }
}

/// Only what will run again has something to save for.
pub(super) fn is_evicted(attempt: &Attempt) -> bool {
    matches!(
        attempt.phase,
        AttemptPhase::Stopping(AttemptEnd::Evicted { .. })
    )
}

/// True if a job is being evicted and has yet to save.
pub(super) fn is_evicted_job(job: &Job) -> bool {
    job.is_asked_to_save()
        || job.attempt.as_deref().is_some_and(is_evicted) && !job.was_stopped_at_checkpoint()
}

/// True if the log has a word of this attempt on its work. One that says nothing would not hear a request either.
fn has_spoken(job: &Job, attempt: &Attempt) -> bool {
    let saved = job.checkpoints.first();
    let progress = job.progress.as_deref();
    saved.is_some_and(|saved| saved.epoch == attempt.epoch)
        || progress.is_some_and(|progress| progress.at_ms >= attempt.started_ms)
}

/// True if a job that runs would be asked for a checkpoint before it is moved.
pub(crate) fn saves_first(job: &Job) -> bool {
    let attempt = job.attempt.as_ref();
    attempt.is_some_and(|attempt| has_spoken(job, attempt) && !has_lost_tasks(attempt))
}

fn has_lost_tasks(attempt: &Attempt) -> bool {
    let is_over = |phase| matches!(phase, TaskPhase::Ended { .. });
    attempt.workers().any(|task| is_over(task.phase))
}

/// A gang that has lost a task cannot save any more, and a checkpoint must not cost more than what it saves.
fn is_worth_saving(job: &Job, attempt: &Attempt, saved_ms: Option<u64>, now_ms: u64) -> bool {
    if has_lost_tasks(attempt) {
        return false;
    }
    let cost_ms = job.checkpoints.first().map_or(0, |c| c.save_ms);
    saved_ms.is_none_or(|saved_ms| now_ms.saturating_sub(saved_ms) > cost_ms)
}

fn time_to_save_ms(job: &Job) -> u64 {
    if let Some(pinned_ms) = job.spec.checkpoint.grace_ms {
        return pinned_ms;
    }
    let last_ms = job.checkpoints.first().map_or(0, |c| c.save_ms);
    last_ms
        .saturating_mul(SAVES)
        .clamp(LEAST_SAVE_MS, MOST_SAVE_MS)
}

fn live_nodes(attempt: &Attempt) -> BTreeSet<NodeId> {
    let tasks = attempt.tasks.iter();
    let live = tasks.filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }));
    live.map(|task| task.placement.node).collect()
}
