//! Moving everything that is measured in state time, when state time itself is corrected.
//!
//! Timers move along, so that time limits, back-offs and rests last as long as they would have.
//!
//! What was recorded of jobs stays, so their waiting and running times include the time in which no master ran. Only what would lie in
//! the future after a step back moves. Before cluster version 9, all of it moved.

use std::sync::Arc;

use berth_types::TaskPhase;
use berth_types::unreleased::TERMS_SINCE;
use imbl::OrdMap;

use super::{Job, State};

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

/// Every moment that is recorded of a job.
fn moments(job: &mut Job) -> Vec<&mut u64> {
    let mut all = vec![&mut job.submitted_ms, &mut job.unblocked_ms];
    all.extend(&mut job.first_started_ms);
    all.extend(
        job.past
            .iter_mut()
            .flat_map(|past| [&mut past.started_ms, &mut past.ended_ms]),
    );
    all.extend(job.progress.iter_mut().map(|progress| &mut progress.at_ms));
    if let Some(attempt) = job.attempt.as_deref_mut() {
        all.push(&mut attempt.started_ms);
        all.extend(
            attempt
                .tasks
                .iter_mut()
                .filter_map(|task| match &mut task.phase {
                    TaskPhase::Assigned => None,
                    TaskPhase::Running { since_ms: ms } | TaskPhase::Ended { at_ms: ms, .. } => {
                        Some(ms)
                    }
                }),
        );
    }
    all
}

fn keep_records(job: &mut Job, shift: Shift) {
    let age_ms = |job: &Job, now_ms: u64| {
        job.attempt
            .as_ref()
            .map_or(0, |attempt| now_ms.saturating_sub(attempt.started_ms))
    };
    let before_ms = shift.now_ms.saturating_sub_signed(shift.by_ms);
    let counted_ms = age_ms(job, before_ms).saturating_sub(job.uncounted_ms);
    let (future, past): (Vec<_>, Vec<_>) = moments(job)
        .into_iter()
        .partition(|ms| shift.by_ms < 0 && **ms > shift.now_ms);
    // They stay in their order.
    let latest_ms = past.into_iter().map(|ms| *ms).max().unwrap_or(0);
    for ms in future {
        shift.apply(ms);
        *ms = (*ms).max(latest_ms);
    }
    // A gap may as well be clocks that were set, so it brings no time limit nearer.
    if job.attempt.is_some() {
        job.uncounted_ms = age_ms(job, shift.now_ms).saturating_sub(counted_ms);
    }
    job.delay.turn_ms.iter_mut().for_each(|ms| shift.apply(ms));
    if let Some(window) = &mut job.delay.window {
        shift.apply(&mut window.opened_ms);
    }
    // `saving.saved_ms` stays: the job may have worked through the gap, so its checkpoint must not look fresh.
    // Before the first attempt, that is the time which its owner has named.
    if job.epoch.0 > 0 {
        shift.apply(&mut job.not_before_ms);
    }
}

impl State {
    /// Sets state time, and moves along what is measured in it. Events, the hours of the ledger and certificates stay: they
    /// tell what the clocks said.
    pub(crate) fn set_time(&mut self, now_ms: u64) {
        let shift = Shift::new(self.time_ms, now_ms);
        self.update_charges();
        self.teams.discharge_all(self.time_ms);
        self.time_ms = now_ms;
        match self.cluster_version >= TERMS_SINCE {
            true => self
                .jobs
                .change_each(|job| keep_records(Arc::make_mut(job), shift)),
            false => self.shift_records(shift),
        }
        self.shift_timers(shift);
        self.shift_nodes(shift);
        self.each_queue(|queue| shift.apply(&mut queue.had_until_ms));
        if self.has_guarantees() {
            each(&mut self.shares, |share| {
                shift.apply(&mut share.had_until_ms)
            });
        }
        if !self.has_guarantees() || self.rollout.since_ms > now_ms {
            shift.apply(&mut Arc::make_mut(&mut self.rollout).since_ms);
        }
        if let Some(trial) = &mut Arc::make_mut(&mut self.rollout).trial {
            shift.apply(&mut trial.since_ms);
        }
        self.key_marks.shift(shift);
        // Clients draw keys by their own clocks: none of a moment that is still to come has been forgotten.
        self.keys_from_ms = self.keys_from_ms.min(now_ms);
    }

    fn shift_records(&mut self, shift: Shift) {
        self.jobs.change_each(|job| {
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
            if let Some(loan) = &mut job.loan {
                shift.apply(&mut loan.since_ms);
            }
            if let Some(progress) = &mut job.progress {
                shift.apply(&mut progress.at_ms);
            }
            if let Some(attempt) = &mut job.attempt {
                shift.apply_to_start(&mut attempt.started_ms);
                if let Some(own) = &mut attempt.generation {
                    shift.apply(&mut own.since_ms);
                    shift.apply(&mut own.joining_ms);
                }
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
        let keeps_records = self.has_guarantees();
        self.nodes.change_each(|node| {
            // Timers run from it only while the node is lost, draining or awaited.
            let is_timer = node.lost || node.drain.is_some() || !node.reason.is_empty();
            if is_timer || !keeps_records || node.since_ms > shift.now_ms {
                shift.apply(&mut Arc::make_mut(node).since_ms);
            }
        });
        self.health.change_each(|health| {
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
