//! Tasks that were asked to stop, and whose first process has ended before the others.
//!
//! A shell may die of SIGTERM at once, while the program that it started saves its work. So the task goes on until nothing is left
//! of it or its grace is over; its first process is not reaped until then, which keeps its number.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use berth_types::TaskKey;
use rustix::event::epoll;
use rustix::process::Pid;

use crate::keeper::orphans;
use crate::keeper::server::{HeldPhase, Keeper};
use crate::keeper::staged_stop::Savers;

/// First pause before it is looked whether anything is left.
const LOOK: Duration = Duration::from_millis(5);
/// Longest pause between two looks.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// A pause is at least so many times as long as the look before it took.
const PAUSE_PER_LOOK: u32 = 20;

/// Such tasks, and when they are looked at.
#[derive(Debug, Default)]
pub(crate) struct Lingering {
    tasks: BTreeSet<TaskKey>,
    /// Tasks of which some processes are not asked to end yet.
    savers: Savers,
    look_at: Option<Instant>,
    pause: Duration,
}

impl Lingering {
    /// When [`Keeper::end_lingering`] is due.
    pub(crate) fn look_at(&self) -> Option<Instant> {
        self.look_at
    }

    /// Asks a task to end.
    pub(crate) fn ask(&mut self, key: TaskKey, group: Pid) {
        if self.savers.ask(key, group) {
            self.pause = LOOK;
            self.look_at = Some(Instant::now() + LOOK);
        }
    }

    /// Something was killed.
    pub(crate) fn hurry(&mut self) {
        if self.look_at.is_some() {
            self.look_at = Some(Instant::now() + LOOK);
        }
    }
}

impl Keeper {
    /// Lets the rest of a task go on whose first process has ended. False once it was looked and nothing is left.
    pub(crate) fn linger(&mut self, key: TaskKey) -> bool {
        let lingering = &mut self.lingering;
        let Some(HeldPhase::Running(running)) = self.tasks.get(&key).map(|held| &held.phase) else {
            return false;
        };
        if !lingering.tasks.insert(key) {
            return false;
        }
        // Its end would be told again and again.
        let _ = epoll::delete(&self.epoll, &running.pidfd);
        lingering.pause = LOOK;
        lingering.look_at = Some(Instant::now() + LOOK);
        true
    }

    /// Ends the tasks of which nothing is left.
    pub(crate) fn end_lingering(&mut self) {
        let began = Instant::now();
        if self.lingering.look_at.is_none_or(|at| began < at) {
            return;
        }
        let is_live = |key: &TaskKey| {
            let phase = self.tasks.get(key).map(|held| &held.phase);
            matches!(phase, Some(HeldPhase::Running(_)))
        };
        let more_savers = self.lingering.savers.ask_others(is_live);
        let first = |key: &TaskKey| match self.tasks.get(key).map(|held| &held.phase) {
            Some(HeldPhase::Running(running)) => Some((running.pid, *key)),
            _ => None,
        };
        let firsts = self.lingering.tasks.iter().filter_map(first);
        let mut over: std::collections::BTreeMap<u32, TaskKey> = firsts.collect();
        if !over.is_empty() {
            for group in orphans::living_groups() {
                over.remove(&group);
            }
        }
        for key in over.into_values() {
            self.on_ended(key);
            self.lingering.tasks.remove(&key);
        }
        let lingering = &mut self.lingering;
        let pause = (lingering.pause * 2).min(LOOK_AGAIN);
        lingering.pause = pause.max(began.elapsed() * PAUSE_PER_LOOK);
        let more = more_savers || !lingering.tasks.is_empty();
        lingering.look_at = more.then(|| Instant::now() + lingering.pause);
    }
}
