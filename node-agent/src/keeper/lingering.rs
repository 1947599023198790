//! Tracks stopping tasks whose first process has exited before the others.
//!
//! A shell may die of SIGTERM at once, while the program that it started writes a checkpoint. The task therefore lasts
//! until all its processes have exited or its grace period ends. The first process is not reaped until then, so that
//! its PID cannot be reused.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use berth_types::TaskKey;
use rustix::event::epoll;
use rustix::process::Pid;

use crate::keeper::orphans;
use crate::keeper::server::{Keeper, KeeperTaskPhase};
use crate::keeper::staged_stop::StagedStops;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause is at least this multiple of the last poll's duration.
const POLL_PAUSE_FACTOR: u32 = 20;

#[derive(Debug, Default)]
pub(crate) struct LingeringTasks {
    tasks: BTreeSet<TaskKey>,
    /// Tasks in which only some processes have received SIGTERM so far.
    staged: StagedStops,
    next_poll: Option<Instant>,
    pause: Duration,
}

impl LingeringTasks {
    /// When [`Keeper::poll_lingering`] is due.
    pub(crate) fn next_poll(&self) -> Option<Instant> {
        self.next_poll
    }

    /// Sends SIGTERM to a task, in stages if necessary.
    pub(crate) fn terminate(&mut self, key: TaskKey, group: Pid) {
        if self.staged.terminate(key, group) {
            self.pause = MIN_POLL_INTERVAL;
            self.next_poll = Some(Instant::now() + MIN_POLL_INTERVAL);
        }
    }

    /// Brings the next poll forward, after a kill.
    pub(crate) fn poll_soon(&mut self) {
        if self.next_poll.is_some() {
            self.next_poll = Some(Instant::now() + MIN_POLL_INTERVAL);
        }
    }
}

impl Keeper {
    /// Lets a task continue after its first process has exited. Returns false on the second call, which is made once a
    /// poll finds no processes left.
    pub(crate) fn linger(&mut self, key: TaskKey) -> bool {
        let lingering = &mut self.lingering;
        let Some(KeeperTaskPhase::Running(running)) = self.tasks.get(&key).map(|task| &task.phase)
        else {
            return false;
        };
        if !lingering.tasks.insert(key) {
            return false;
        }
        // The pidfd would otherwise be reported ready again and again.
        let _ = epoll::delete(&self.epoll, &running.pidfd);
        lingering.pause = MIN_POLL_INTERVAL;
        lingering.next_poll = Some(Instant::now() + MIN_POLL_INTERVAL);
        true
    }

    /// Finishes the lingering tasks that have no processes left.
    pub(crate) fn poll_lingering(&mut self) {
        let started = Instant::now();
        if self.lingering.next_poll.is_none_or(|at| started < at) {
            return;
        }
        let is_live = |key: &TaskKey| {
            let phase = self.tasks.get(key).map(|task| &task.phase);
            matches!(phase, Some(KeeperTaskPhase::Running(_)))
        };
        let has_staged = self.lingering.staged.terminate_remaining(is_live);
        let leader = |key: &TaskKey| match self.tasks.get(key).map(|task| &task.phase) {
            Some(KeeperTaskPhase::Running(running)) => Some((running.pid, *key)),
            _ => None,
        };
        let leaders = self.lingering.tasks.iter().filter_map(leader);
        let mut finished: std::collections::BTreeMap<u32, TaskKey> = leaders.collect();
        if !finished.is_empty() {
            for group in orphans::live_process_groups() {
                finished.remove(&group);
            }
        }
        for key in finished.into_values() {
            self.on_process_exited(key);
            self.lingering.tasks.remove(&key);
        }
        let lingering = &mut self.lingering;
        let pause = (lingering.pause * 2).min(MAX_POLL_INTERVAL);
        lingering.pause = pause.max(started.elapsed() * POLL_PAUSE_FACTOR);
        let keep_polling = has_staged || !lingering.tasks.is_empty();
        lingering.next_poll = keep_polling.then(|| Instant::now() + lingering.pause);
    }
}
