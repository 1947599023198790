//! Sends signals and checkpoint requests to tasks, and defers exits while checkpoints are being verified.
//!
//! The leader decides when the time to checkpoint is over. A task's exit is reported only after its checkpoints have
//! been verified; otherwise the next attempt could start before they are recorded.

use std::collections::BTreeMap;

use berth_agent_protocol::{CheckpointInterval, PreemptionNotice, SignalTime};
use berth_types::{Epoch, JobId, Rank, SignalDelivery, StopNotice, TaskKey};

use crate::core::{AgentCore, job_range};
use crate::effect::{AgentEffect, TaskMessage};
use crate::regroup::generation_message;
use crate::task::LocalPhase;

/// How often an unhandled signal is retried.
const SIGNAL_RETRY_MS: u64 = 1_000;

/// The delivery of the signal before a task's time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignalState {
    Scheduled,
    Sent,
    /// No process had a handler, as while a program imports its libraries.
    Pending {
        retry_ms: u64,
    },
}

/// Ended tasks whose exit report waits for checkpoint verification.
pub(crate) type DeferredExits = BTreeMap<TaskKey, ExitContext>;

/// The details needed to finish handling a deferred exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExitContext {
    /// When the task was started.
    pub(crate) since_ms: u64,
    /// The task failed without having been asked to stop.
    pub(crate) failed: bool,
}

impl AgentCore {
    /// Asks an attempt's tasks to save a checkpoint before they are stopped.
    pub(crate) fn on_preemption_notice(
        &mut self,
        now_ms: u64,
        notice: PreemptionNotice,
        effects: &mut Vec<AgentEffect>,
    ) {
        let deadline_ms = now_ms.saturating_add(notice.save_ms);
        for (key, task) in self.tasks.range_mut(job_range(notice.job)) {
            if key.epoch == notice.epoch && task.may_be_alive() && task.stop.is_none() {
                // A new leader repeats the request with a fresh deadline.
                task.checkpoint_deadline_ms = Some(deadline_ms);
                effects.push(checkpoint_request(*key, deadline_ms));
            }
        }
    }

    pub(crate) fn on_checkpoint_interval(
        &mut self,
        interval: CheckpointInterval,
        effects: &mut Vec<AgentEffect>,
    ) {
        for (key, task) in self.tasks.range_mut(job_range(interval.job)) {
            if key.epoch == interval.epoch {
                task.checkpoint_interval_ms = Some(interval.interval_ms);
                effects.push(interval_message(*key, interval.interval_ms));
            }
        }
    }

    /// Reschedules the time-limit signal. If the limit was extended, a task that already got the signal gets it again.
    pub(crate) fn on_signal_time(&mut self, time: SignalTime) {
        for (key, task) in self.tasks.range_mut(job_range(time.job)) {
            if let Some((_, after_ms)) = task.meta.warning.as_mut()
                && key.epoch == time.epoch
            {
                if time.after_ms > *after_ms {
                    task.limit_signal = SignalState::Scheduled;
                }
                *after_ms = time.after_ms;
            }
        }
    }

    pub(crate) fn on_signal_unhandled(&mut self, now_ms: u64, key: TaskKey) {
        if let Some(task) = self.tasks.get_mut(&key)
            && task.limit_signal == SignalState::Sent
        {
            let retry_ms = now_ms + SIGNAL_RETRY_MS;
            task.limit_signal = SignalState::Pending { retry_ms };
        }
    }

    /// Forwards a user's signal once, even if a new leader repeats it. A task without a process misses it.
    pub(crate) fn on_user_signal(
        &mut self,
        delivery: SignalDelivery,
        effects: &mut Vec<AgentEffect>,
    ) {
        for (key, task) in self.tasks.range_mut(job_range(delivery.job)) {
            if key.epoch == delivery.epoch
                && task.signal_serial < delivery.serial
                && task.pid().is_some()
            {
                task.signal_serial = delivery.serial;
                effects.push(AgentEffect::DeliverSignal {
                    key: *key,
                    delivery,
                });
            }
        }
    }

    /// Logs why a script is stopped. The note precedes its tombstone, so the line is written once even if a new leader
    /// repeats both.
    pub(crate) fn on_stop_note(&self, note: StopNotice, effects: &mut Vec<AgentEffect>) {
        let StopNotice { job, epoch, cause } = note;
        // The batch script is rank 0.
        let key = TaskKey {
            job,
            epoch,
            rank: Rank(0),
        };
        if self.active_pid(key).is_some() {
            effects.push(AgentEffect::LogStopCause { key, cause });
        }
    }

    /// Resends the messages that a task may have missed while it was not connected.
    pub(crate) fn on_task_connected(&mut self, key: TaskKey, effects: &mut Vec<AgentEffect>) {
        let Some(task) = self.tasks.get(&key) else {
            return;
        };
        if let Some(interval_ms) = task.checkpoint_interval_ms {
            effects.push(interval_message(key, interval_ms));
        }
        if let Some(resize) = &task.resize
            && let Some(order) = &resize.generation
        {
            effects.push(generation_message(key, order));
        }
        if let Some(deadline_ms) = task.checkpoint_deadline_ms
            && task.stop.is_none()
        {
            effects.push(checkpoint_request(key, deadline_ms));
        }
    }

    /// Defers a task's exit while a checkpoint of its attempt is being verified. Returns true if it did.
    pub(crate) fn defer_exit_for_checkpoint(&mut self, key: TaskKey, context: ExitContext) -> bool {
        if let Some(attempt) = self.checkpoints.get_mut(&(key.job, key.epoch))
            && attempt.is_verifying()
            && let Some(task) = self.tasks.get_mut(&key)
            && let LocalPhase::Ended(exit) = &task.phase
        {
            task.phase = LocalPhase::Leaving {
                exit: exit.clone(),
                since_ms: context.since_ms,
            };
            attempt.deferred_exits.insert(key, context);
            return true;
        }
        false
    }

    /// Resumes the attempt's deferred exits once no checkpoint is being verified.
    pub(crate) fn release_deferred_exits(
        &mut self,
        job: JobId,
        epoch: Epoch,
        effects: &mut Vec<AgentEffect>,
    ) {
        let Some(attempt) = self.checkpoints.get_mut(&(job, epoch)) else {
            return;
        };
        if attempt.is_verifying() {
            return;
        }
        let deferred = std::mem::take(&mut attempt.deferred_exits);
        for key in deferred.keys() {
            if let Some(task) = self.tasks.get_mut(key)
                && let LocalPhase::Leaving { exit, .. } = &task.phase
            {
                task.phase = LocalPhase::Ended(exit.clone());
            }
        }
        for (key, context) in deferred {
            self.finish_exit(key, context, effects);
        }
        self.start_waiting(job, effects);
    }
}

fn interval_message(key: TaskKey, interval_ms: u64) -> AgentEffect {
    let message = TaskMessage::CheckpointInterval { interval_ms };
    AgentEffect::SendToTask { key, message }
}

pub(crate) fn checkpoint_request(key: TaskKey, deadline_ms: u64) -> AgentEffect {
    let message = TaskMessage::SaveCheckpoint { deadline_ms };
    AgentEffect::SendToTask { key, message }
}
