//! Notice before an eviction: the job is asked for a checkpoint, and stopped once that is recorded.
//!
//! ```text
//! evicted --has work to save--> on notice --checkpoint recorded, a task is over, time is up--> told to stop
//!    `------nothing to save--------------------------------------------------------------------^
//! ```
//! The eviction is in the log, but its deadline is only in memory, so a new leader restarts the notice period.
//!
//! An eviction that must lose no work gives notice while the attempt still runs, and is withdrawn on timeout.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::PreemptionNotice;
use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, Epoch, JobId, JobProgress, NodeId, TaskPhase,
};

use super::AgentTracker;
use super::task_validity::current_attempt;
use crate::leader::Leader;
use berth_state::{Command, Job, State};

const MIN_NOTICE_MS: u64 = 30_000;
/// The notice period, as a multiple of the last checkpoint's duration, including verification.
const SAVE_TIME_FACTOR: u64 = 3;
/// Bounds how long a preemptor waits for its nominated placement.
const MAX_NOTICE_MS: u64 = 600_000;

/// A job may have requeued itself, and its `scontrol requeue` must return before it is stopped.
const REQUEUE_GRACE_MS: u64 = 1_000;
/// The deadline of an attempt that must stop now.
const NOTICE_OVER: u64 = 0;

#[derive(Default)]
pub(super) struct EvictionNotices {
    /// When this leader last saw a checkpoint of each job recorded.
    checkpoint_ms: BTreeMap<JobId, u64>,
    /// The end of each evicted attempt's notice period, or [`NOTICE_OVER`].
    until_ms: BTreeMap<(JobId, Epoch), u64>,
}

impl EvictionNotices {
    pub(super) fn forget(&mut self, job: JobId) {
        self.checkpoint_ms.remove(&job);
    }

    /// The notice for an attempt that is being evicted. The first call starts the period. Returns `None` if there is
    /// nothing to wait for.
    pub(super) fn notice_for(
        &mut self,
        job: &Job,
        attempt: &Attempt,
        progress: &imbl::OrdMap<JobId, (Epoch, JobProgress)>,
        now_ms: u64,
    ) -> Option<PreemptionNotice> {
        if !is_eviction_pending(job) {
            return None;
        }
        let key = (job.id, attempt.epoch);
        let checkpoint_ms = self.checkpoint_ms.get(&job.id).copied();
        let until_ms = *self.until_ms.entry(key).or_insert_with(|| {
            let latest = progress.get(&job.id);
            let is_reporting = latest.is_some_and(|(epoch, _)| *epoch == attempt.epoch);
            let has_work_to_save = (is_reporting || has_reported(job, attempt))
                && is_worth_checkpointing(job, attempt, checkpoint_ms, now_ms);
            if job.is_checkpoint_requested() || has_work_to_save {
                now_ms.saturating_add(notice_period_ms(job))
            } else if job.kind().is_slurm() || job.spec.tasks.signal.is_some() {
                now_ms.saturating_add(REQUEUE_GRACE_MS)
            } else {
                NOTICE_OVER
            }
        });
        (until_ms > now_ms).then(|| PreemptionNotice {
            job: job.id,
            epoch: attempt.epoch,
            save_ms: until_ms - now_ms,
        })
    }
}

impl AgentTracker {
    /// Notes the time of a recorded checkpoint, and sends the attempt's checkpoint interval again if that has changed.
    pub(super) fn on_checkpoint(&mut self, state: &State, job: JobId, epoch: Epoch, now_ms: u64) {
        let Some(job) = state.job(job) else { return };
        self.notices.checkpoint_ms.insert(job.id, now_ms);
        let Some(attempt) = current_attempt(state, job.id, epoch) else {
            return;
        };
        let has_changed = self.intervals.update(state, job, attempt);
        if has_changed {
            self.dirty_nodes.extend(live_nodes(attempt));
        }
    }

    /// Clears the notice of a withdrawn eviction, so that a later eviction gets a new one.
    pub(super) fn forget_notice(&mut self, state: &State, job: JobId, epoch: Epoch) {
        let Some(attempt) = state
            .job(job)
            .filter(|job| !is_eviction_pending(job))
            .and_then(|job| job.attempt.as_ref())
        else {
            return;
        };
        self.notices.until_ms.remove(&(job, epoch));
        for node in live_nodes(attempt) {
            if let Some((_, session)) = self.session_of(node) {
                session.sent_notices.remove(&(job, epoch));
            }
        }
    }

    /// Starts notice periods, even if none of a job's nodes is connected.
    fn begin_notices(&mut self, state: &State, now_ms: u64) {
        let evicted = state
            .nominations
            .values()
            .flat_map(|nomination| &nomination.waits_for);
        for job in evicted.filter_map(|(id, _)| state.job(*id)) {
            if let Some(attempt) = &job.attempt
                && job.is_checkpoint_requested()
                && !self.standbys.defers_eviction(job)
            {
                // Called only to start the period.
                self.notices
                    .notice_for(job, attempt, &self.progress, now_ms);
            }
        }
    }

    /// Ends an attempt's notice period and updates its nodes.
    pub(super) fn end_notice(&mut self, state: &State, job: JobId, epoch: Epoch) {
        match self.notices.until_ms.get_mut(&(job, epoch)) {
            Some(until_ms) if *until_ms != NOTICE_OVER => *until_ms = NOTICE_OVER,
            _ => return,
        }
        if let Some(attempt) = state.job(job).and_then(|job| job.attempt.as_ref()) {
            self.dirty_nodes.extend(live_nodes(attempt));
        }
    }
}

impl Leader<'_> {
    /// Ends the notices whose time is up, and forgets those of attempts that are over.
    pub(crate) fn poll_notices(&mut self) {
        let state = self.state;
        let now_ms = self.now_ms;
        self.agents.begin_notices(state, now_ms);

        let deadlines = &mut self.agents.notices.until_ms;
        deadlines.retain(|&(job, epoch), _| current_attempt(state, job, epoch).is_some());
        let expired: Vec<(JobId, Epoch)> = deadlines
            .iter()
            .filter(|&(_, &until_ms)| until_ms != NOTICE_OVER && until_ms <= now_ms)
            .map(|(key, _)| *key)
            .collect();
        for (job, epoch) in expired {
            self.agents.end_notice(state, job, epoch);
        }

        // An eviction that must lose no work is withdrawn if its checkpoint has not come.
        for (&(job, epoch), until_ms) in &self.agents.notices.until_ms {
            if *until_ms == NOTICE_OVER
                && let Some(record) = state.job(job)
                && record.is_checkpoint_requested()
            {
                self.proposals
                    .push(Command::WithdrawEviction { job, epoch }, None);
            }
        }
    }
}

/// Only an evicted attempt gets a notice, since its job will run again.
pub(super) fn is_evicted(attempt: &Attempt) -> bool {
    matches!(
        attempt.phase,
        AttemptPhase::Stopping(AttemptEnd::Evicted { .. })
    )
}

/// True if a job is being evicted and has yet to checkpoint.
pub(super) fn is_eviction_pending(job: &Job) -> bool {
    job.is_checkpoint_requested()
        || (job.attempt.as_deref().is_some_and(is_evicted) && !job.was_stopped_at_checkpoint())
}

/// Whether the log has progress or a checkpoint from this attempt. One that reports neither would not answer a
/// checkpoint request.
fn has_reported(job: &Job, attempt: &Attempt) -> bool {
    let checkpoint = job.checkpoints.first();
    let progress = job.progress.as_deref();
    checkpoint.is_some_and(|checkpoint| checkpoint.epoch == attempt.epoch)
        || progress.is_some_and(|progress| progress.at_ms >= attempt.started_ms)
}

/// True if a running job would be asked for a checkpoint before it is moved.
pub(crate) fn checkpoints_before_eviction(job: &Job) -> bool {
    let attempt = job.attempt.as_ref();
    attempt.is_some_and(|attempt| has_reported(job, attempt) && !has_lost_tasks(attempt))
}

fn has_lost_tasks(attempt: &Attempt) -> bool {
    let has_ended = |phase| matches!(phase, TaskPhase::Ended { .. });
    attempt.workers().any(|task| has_ended(task.phase))
}

/// A gang that has lost a task cannot checkpoint, and a checkpoint must not take longer than the work that it saves.
fn is_worth_checkpointing(
    job: &Job,
    attempt: &Attempt,
    checkpoint_ms: Option<u64>,
    now_ms: u64,
) -> bool {
    if has_lost_tasks(attempt) {
        return false;
    }
    let cost_ms = job.checkpoints.first().map_or(0, |record| record.save_ms);
    checkpoint_ms.is_none_or(|checkpoint_ms| now_ms.saturating_sub(checkpoint_ms) > cost_ms)
}

fn notice_period_ms(job: &Job) -> u64 {
    if let Some(grace_ms) = job.spec.checkpoint.grace_ms {
        return grace_ms;
    }
    let last_ms = job.checkpoints.first().map_or(0, |record| record.save_ms);
    last_ms
        .saturating_mul(SAVE_TIME_FACTOR)
        .clamp(MIN_NOTICE_MS, MAX_NOTICE_MS)
}

fn live_nodes(attempt: &Attempt) -> BTreeSet<NodeId> {
    let tasks = attempt.tasks.iter();
    let live = tasks.filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }));
    live.map(|task| task.placement.node).collect()
}
