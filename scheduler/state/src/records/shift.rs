//! Moving everything that is measured in state time, when state time itself is corrected.
//!
//! Timers move along, so that time limits, back-offs and rests last as long as they would have.
//!
//! A step forward is mostly time in which no master ran, so what was recorded of jobs stays, and their waiting and running times
//! include it. After a step back it would lie in the future, and moves too. Only the start of an attempt may then stay where it is:
//! if state time had run ahead since then, the job is not charged for that.

use std::sync::Arc;

use berth_types::TaskPhase;
use imbl::OrdMap;

use super::State;
use crate::command::TERMS_SINCE;

/// A correction of state time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shift {
    by_ms: i64,
    now_ms: u64,
}

impl Shift {
    /// From one time to another.
    pub(crate) fn new(before_ms: u64, now_ms: u64) -> Self {
        Self {
            by_ms: now_ms.wrapping_sub(before_ms).cast_signed(),
            now_ms,
        }
    }

    /// Moves a moment. 0 is never, and the largest number is no moment either.
    pub(crate) fn apply(self, ms: &mut u64) {
        if *ms != 0 && *ms != u64::MAX {
            *ms = ms.saturating_add_signed(self.by_ms);
        }
    }

    /// Moves the start of something whose length is limited, at most so far that it began earlier than it did.
    fn apply_to_start(self, ms: &mut u64) {
        if self.by_ms > 0 || *ms > self.now_ms {
            self.apply(ms);
        }
    }

    fn apply_to_phase(self, phase: &mut TaskPhase) {
        match phase {
            TaskPhase::Assigned => {}
            TaskPhase::Running { since_ms } => self.apply(since_ms),
            TaskPhase::Ended { at_ms, .. } => self.apply(at_ms),
        }
    }
}

impl State {
    /// Sets state time, and moves along what is measured in it. Events, the hours of the ledger and certificates stay: they
    /// tell what the clocks said.
    pub(crate) fn set_time(&mut self, now_ms: u64) {
        let shift = Shift::new(self.time_ms, now_ms);
        self.time_ms = now_ms;
        match u64::try_from(shift.by_ms) {
            Ok(gap_ms) if self.cluster_version >= TERMS_SINCE => self.pass_gap(shift, gap_ms),
            _ => self.shift_records(shift),
        }
        self.shift_timers(shift);
        self.shift_nodes(shift);
        self.each_queue(|queue| shift.apply(&mut queue.had_until_ms));
        if self.rollout.since_ms != 0 {
            shift.apply(&mut Arc::make_mut(&mut self.rollout).since_ms);
        }
        self.key_marks.shift(shift);
        // Clients draw keys by their own clocks: none of a moment that is still to come has been forgotten.
        self.keys_from_ms = self.keys_from_ms.min(now_ms);
    }

    /// The gap may as well be clocks that were set, so it ends no job.
    fn pass_gap(&mut self, shift: Shift, gap_ms: u64) {
        each(&mut self.jobs, |job| {
            if job.attempt.is_some() {
                let job = Arc::make_mut(job);
                job.uncounted_ms = job.uncounted_ms.saturating_add(gap_ms);
            } else if job.epoch.0 > 0 {
                shift.apply(&mut Arc::make_mut(job).not_before_ms);
            }
        });
    }

    fn shift_records(&mut self, shift: Shift) {
        each(&mut self.jobs, |job| {
            let job = Arc::make_mut(job);
            shift.apply(&mut job.submitted_ms);
            shift.apply(&mut job.not_before_ms);
            job.first_started_ms
                .iter_mut()
                .for_each(|ms| shift.apply(ms));
            for past in &mut job.past {
                shift.apply(&mut past.started_ms);
                shift.apply(&mut past.ended_ms);
            }
            if let Some(progress) = &mut job.progress {
                shift.apply(&mut progress.at_ms);
            }
            if let Some(attempt) = &mut job.attempt {
                shift.apply_to_start(&mut attempt.started_ms);
                let tasks = attempt.tasks.iter_mut();
                tasks.for_each(|task| shift.apply_to_phase(&mut task.phase));
            }
        });
    }

    fn shift_timers(&mut self, shift: Shift) {
        each(&mut self.reservations, |reservation| {
            shift.apply(&mut Arc::make_mut(reservation).since_ms);
        });
        each(&mut self.speculations, |copy| {
            let copy = Arc::make_mut(copy);
            shift.apply(&mut copy.since_ms);
            shift.apply_to_phase(&mut copy.task.phase);
        });
        each(&mut self.away.waits, |wait| {
            shift.apply(&mut wait.since_ms);
            shift.apply(&mut wait.until_ms);
        });
        each(&mut self.accounts, |account| {
            Arc::make_mut(account).shift(shift);
        });
    }

    fn shift_nodes(&mut self, shift: Shift) {
        each(&mut self.nodes, |node| {
            shift.apply(&mut Arc::make_mut(node).since_ms);
        });
        each(&mut self.health, |health| {
            Arc::make_mut(health).shift(shift);
        });
        each(&mut self.services, |service| {
            service.since_ms.iter_mut().for_each(|ms| shift.apply(ms));
        });
    }
}

fn each<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, change: impl Fn(&mut V)) {
    let keys: Vec<K> = map.keys().cloned().collect();
    for key in keys {
        if let Some(value) = map.get_mut(&key) {
            change(value);
        }
    }
}
