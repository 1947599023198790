//! Tasks are told when to save: at an interval, and before they are stopped.
//!
//! The leader decides when the time is over; a task's last checkpoint is part of that. So the end of a task is told only
//! after the checkpoints that it reported were looked at: else its next attempt would begin before they count.

use std::collections::BTreeMap;

use berth_agent_protocol::{CheckpointInterval, Notice, SignalTime};
use berth_types::{Epoch, JobId, Rank, StopNote, TaskKey};

use crate::core::{AgentCore, job_range};
use crate::effect::{Effect, TaskMessage};
use crate::task::Phase;

/// How often a pending signal looks for a handler.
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

/// Tasks that are over and have a checkpoint that is being looked at.
pub(crate) type Leavers = BTreeMap<TaskKey, Departure>;

/// What is to be known of a task's end when it is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Departure {
    /// When the task was started.
    pub(crate) since_ms: u64,
    /// It failed without being asked to stop.
    pub(crate) by_itself: bool,
}

impl AgentCore {
    pub(crate) fn on_notice(&mut self, now_ms: u64, notice: Notice, effects: &mut Vec<Effect>) {
        let deadline_ms = now_ms.saturating_add(notice.save_ms);
        for (key, task) in self.tasks.range_mut(job_range(notice.job)) {
            if key.epoch == notice.epoch && task.may_live() && task.stop.is_none() {
                // A new leader gives the time anew, and asks again.
                task.save_by_ms = Some(deadline_ms);
                effects.push(ask_to_save(*key, deadline_ms));
            }
        }
    }

    pub(crate) fn on_interval(&mut self, interval: CheckpointInterval, effects: &mut Vec<Effect>) {
        for (key, task) in self.tasks.range_mut(job_range(interval.job)) {
            if key.epoch == interval.epoch {
                task.save_every_ms = Some(interval.interval_ms);
                effects.push(tell_interval(*key, interval.interval_ms));
            }
        }
    }

    /// A task that has had its signal and gets more time has it again.
    pub(crate) fn on_signal_time(&mut self, time: SignalTime) {
        for (key, task) in self.tasks.range_mut(job_range(time.job)) {
            if let Some((_, after_ms)) = task
                .memo
                .warning
                .as_mut()
                .filter(|_| key.epoch == time.epoch)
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

    /// A new leader repeats signals, and each is passed on once. A task that has no process yet misses it.
    pub(crate) fn on_delivery(
        &mut self,
        delivery: berth_types::Delivery,
        effects: &mut Vec<Effect>,
    ) {
        for (key, task) in self.tasks.range_mut(job_range(delivery.job)) {
            if key.epoch == delivery.epoch
                && task.delivered < delivery.serial
                && task.pid().is_some()
            {
                task.delivered = delivery.serial;
                effects.push(Effect::Deliver {
                    key: *key,
                    delivery,
                });
            }
        }
    }

    /// Comes before its tombstone. A new leader repeats both, and the line is written once.
    pub(crate) fn on_stop_note(&self, note: StopNote) -> Option<Effect> {
        let StopNote { job, epoch, cause } = note;
        let key = TaskKey {
            job,
            epoch,
            rank: Rank(0),
        };
        let task = self.tasks.get(&key)?;
        (task.pid().is_some() && task.stop.is_none()).then_some(Effect::TellStop { key, cause })
    }

    /// A task that connects, perhaps not for the first time, hears what it has missed.
    pub(crate) fn on_greeted(&mut self, key: TaskKey, effects: &mut Vec<Effect>) {
        let Some(task) = self.tasks.get(&key) else {
            return;
        };
        effects.extend(task.save_every_ms.map(|ms| tell_interval(key, ms)));
        let generation = task
            .standing
            .as_ref()
            .and_then(|own| own.generation.as_ref());
        effects.extend(generation.map(|order| crate::regroup::tell(key, order)));
        let save_by_ms = task.save_by_ms.filter(|_| task.stop.is_none());
        effects.extend(save_by_ms.map(|ms| ask_to_save(key, ms)));
    }

    /// A task is over. True if a checkpoint of its attempt is being looked at, so that nobody is to be told yet.
    pub(crate) fn await_checkpoint(&mut self, key: TaskKey, departure: Departure) -> bool {
        let Some(attempt) = self.checkpoints.get_mut(&(key.job, key.epoch)) else {
            return false;
        };
        let Some(task) = self.tasks.get_mut(&key) else {
            return false;
        };
        let Phase::Ended(exit) = &task.phase else {
            return false;
        };
        if !attempt.is_verifying() {
            return false;
        }
        task.phase = Phase::Leaving {
            exit: exit.clone(),
            since_ms: departure.since_ms,
        };
        attempt.leavers.insert(key, departure);
        true
    }

    /// A checkpoint was looked at: if it was the last one, the ends that waited for it are told.
    pub(crate) fn depart(&mut self, job: JobId, epoch: Epoch, effects: &mut Vec<Effect>) {
        let Some(attempt) = self.checkpoints.get_mut(&(job, epoch)) else {
            return;
        };
        if attempt.is_verifying() {
            return;
        }
        let leavers = std::mem::take(&mut attempt.leavers);
        for key in leavers.keys() {
            if let Some(task) = self.tasks.get_mut(key)
                && let Phase::Leaving { exit, .. } = &task.phase
            {
                task.phase = Phase::Ended(exit.clone());
            }
        }
        for (key, departure) in leavers {
            self.take_leave(key, departure, effects);
        }
        self.start_waiting(job, effects);
    }
}

fn tell_interval(key: TaskKey, interval_ms: u64) -> Effect {
    let message = TaskMessage::CheckpointInterval { interval_ms };
    Effect::TellTask { key, message }
}

fn ask_to_save(key: TaskKey, deadline_ms: u64) -> Effect {
    let message = TaskMessage::SaveCheckpoint { deadline_ms };
    Effect::TellTask { key, message }
}
