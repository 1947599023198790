//! Work that is done at some speed: start-up costs, checkpoints, and what a stop takes away. Shared by the models of jobs
//! whose work is an amount.
//!
//! Work is counted in milliseconds at speed 1. An attempt first loads for a while, then works; after every
//! [`checkpoint_every_ms`](Overhead::checkpoint_every_ms) of work it saves, except right at the end. What it has to do
//! again after a stop is the work since the last complete save.

use berth_planner::estimate::Change;
use berth_types::{Ledger, TimeClass};

use super::behaviour::{Ended, Stop, Told};
use super::settings::Overhead;
use super::trace::End;

/// Time between the first progress reports of an attempt.
const FIRST_REPORTS_MS: u64 = 30_000;

/// An amount of work, and how far it is.
#[derive(Clone, Debug)]
pub(super) struct WorkProgress {
    /// `u64::MAX` if it never ends.
    work_ms: u64,
    end: End,
    overhead: Overhead,
    started_before: bool,
    /// Work that no stop can take away.
    saved_ms: u64,
    attempt: Attempt,
}

/// The running attempt.
#[derive(Clone, Copy, Debug, Default)]
struct Attempt {
    /// It is accounted for up to here.
    at_ms: u64,
    start_left_ms: u64,
    save_left_ms: u64,
    /// Time worked since the last complete save, at whatever speed.
    since_save_ms: u64,
    /// Work done when the speed changed last.
    leg_base_ms: u64,
    /// Time worked since then.
    leg_ms: u64,
    /// Speed of the GPUs held, undisturbed.
    full_speed: f64,
    /// Speed now.
    speed: f64,
    spent: Ledger,
    ended_ms: Option<u64>,
}

impl WorkProgress {
    pub(super) fn new(work_ms: u64, end: End, overhead: Overhead) -> Self {
        Self {
            work_ms,
            end,
            overhead,
            started_before: false,
            saved_ms: 0,
            attempt: Attempt::default(),
        }
    }

    /// Work done.
    fn done_ms(&self) -> u64 {
        let leg = &self.attempt;
        let done = leg
            .leg_base_ms
            .saturating_add(scaled(leg.leg_ms, leg.speed));
        done.min(self.work_ms)
    }

    /// Time until the work is done, without saves; `None` if it never is.
    fn left_ms(&self) -> Option<u64> {
        let leg = &self.attempt;
        if self.work_ms == u64::MAX || leg.speed <= 0.0 {
            return None;
        }
        let work_ms = self.work_ms.saturating_sub(leg.leg_base_ms);
        let leg_total_ms = if leg.speed == 1.0 {
            work_ms
        } else {
            (work_ms as f64 / leg.speed).ceil() as u64
        };
        Some(leg_total_ms.saturating_sub(leg.leg_ms))
    }

    /// Works for `time_ms`, which is not beyond the end, with saves in between.
    fn work(&mut self, mut time_ms: u64) {
        let every_ms = self.overhead.checkpoint_every_ms;
        if every_ms == 0 {
            self.attempt.leg_ms += time_ms;
            self.attempt.spent[TimeClass::Productive] += time_ms;
            self.saved_ms = self.done_ms();
            return;
        }
        while time_ms > 0 {
            if self.attempt.save_left_ms > 0 {
                let saving_ms = self.attempt.save_left_ms.min(time_ms);
                self.attempt.save_left_ms -= saving_ms;
                self.attempt.spent[TimeClass::Checkpoint] += saving_ms;
                time_ms -= saving_ms;
                if self.attempt.save_left_ms == 0 {
                    self.on_saved();
                }
                continue;
            }
            let cycles = match self.attempt.since_save_ms {
                0 => time_ms / every_ms.saturating_add(self.overhead.save_ms),
                _ => 0,
            };
            if cycles > 1 {
                // All but the last one, which may be the job's end and then needs no save.
                let cycles = cycles - 1;
                self.attempt.leg_ms += cycles * every_ms;
                self.attempt.spent[TimeClass::Productive] += cycles * every_ms;
                self.attempt.spent[TimeClass::Checkpoint] += cycles * self.overhead.save_ms;
                time_ms -= cycles * (every_ms + self.overhead.save_ms);
                self.on_saved();
                continue;
            }
            let working_ms = (every_ms - self.attempt.since_save_ms).min(time_ms);
            self.attempt.leg_ms += working_ms;
            self.attempt.since_save_ms += working_ms;
            self.attempt.spent[TimeClass::Productive] += working_ms;
            time_ms -= working_ms;
            if self.attempt.since_save_ms == every_ms && self.left_ms() != Some(0) {
                self.attempt.save_left_ms = self.overhead.save_ms;
                if self.overhead.save_ms == 0 {
                    self.on_saved();
                }
            }
        }
    }

    fn on_saved(&mut self) {
        self.attempt.since_save_ms = 0;
        self.saved_ms = self.done_ms();
    }
    /// An attempt begins on GPUs of this speed.
    pub(super) fn start(&mut self, speed: f64, now_ms: u64) {
        let start_left_ms = if self.started_before {
            self.overhead.restart_ms
        } else {
            self.overhead.first_start_ms
        };
        self.started_before = true;
        self.attempt = Attempt {
            at_ms: now_ms,
            start_left_ms,
            leg_base_ms: self.saved_ms,
            full_speed: speed,
            speed,
            ..Attempt::default()
        };
    }

    /// The attempt that has just started follows on the last one.
    pub(super) fn succeed(&mut self, succession: super::Succession, now_ms: u64) -> Change {
        let change =
            succession.change(self.attempt.start_left_ms, super::USUAL_STATE_BYTES, now_ms);
        self.attempt.start_left_ms = change.ms;
        change
    }

    /// The attempt that has just started begins its work so much later.
    pub(super) fn delay(&mut self, ms: u64) {
        self.attempt.start_left_ms += ms;
    }

    /// When it ends; `None` if never.
    pub(super) fn due_ms(&self) -> Option<u64> {
        let left_ms = self.left_ms()?;
        let attempt = &self.attempt;
        let every_ms = self.overhead.checkpoint_every_ms;
        let saves = match every_ms {
            0 => 0,
            _ if attempt.save_left_ms > 0 => left_ms.saturating_sub(1) / every_ms,
            _ => (attempt.since_save_ms + left_ms).saturating_sub(1) / every_ms,
        };
        let saving_ms = attempt.save_left_ms + saves * self.overhead.save_ms;
        Some(
            (attempt.at_ms)
                .saturating_add(attempt.start_left_ms)
                .saturating_add(left_ms)
                .saturating_add(saving_ms),
        )
    }

    /// When it has saved next; `None` if it never does.
    pub(super) fn saves_ms(&self) -> Option<u64> {
        let attempt = &self.attempt;
        let every_ms = self.overhead.checkpoint_every_ms;
        let left_ms = match (every_ms, attempt.save_left_ms) {
            (0, _) => return Some(attempt.at_ms),
            (u64::MAX, _) => return None,
            (_, 0) => every_ms - attempt.since_save_ms + self.overhead.save_ms,
            (_, saving_ms) => saving_ms,
        };
        let from_ms = attempt.at_ms.saturating_add(attempt.start_left_ms);
        Some(from_ms.saturating_add(left_ms))
    }

    /// Time passes.
    pub(super) fn advance(&mut self, now_ms: u64) -> Option<Ended> {
        let ended = |at_ms, end| Some(Ended { at_ms, end });
        if let Some(at_ms) = self.attempt.ended_ms {
            self.attempt.spent[TimeClass::Idle] += now_ms - self.attempt.at_ms;
            self.attempt.at_ms = now_ms;
            return ended(at_ms, self.end);
        }
        let due_ms = self.due_ms();
        let until_ms = due_ms.unwrap_or(u64::MAX).min(now_ms);
        let time_ms = until_ms.saturating_sub(self.attempt.at_ms);
        let starting_ms = time_ms.min(self.attempt.start_left_ms);
        self.attempt.start_left_ms -= starting_ms;
        self.attempt.spent[TimeClass::Startup] += starting_ms;
        self.work(time_ms - starting_ms);
        self.attempt.at_ms = now_ms;
        let at_ms = due_ms.filter(|&due_ms| due_ms <= now_ms)?;
        self.attempt.spent[TimeClass::Idle] += now_ms - at_ms;
        self.attempt.ended_ms = Some(at_ms);
        ended(at_ms, self.end)
    }

    /// What its tasks have reported by now. The idealised job that saves all the time reports nothing.
    pub(super) fn told(&self, now_ms: u64) -> Option<Told> {
        if self.overhead.checkpoint_every_ms == 0 {
            return None;
        }
        let mut then = self.clone();
        then.advance(now_ms);
        // Live jobs report every few seconds. The first reports give the step rate, so later ones can be rare.
        let pause_ms = FIRST_REPORTS_MS.max(then.attempt.leg_ms.saturating_mul(3));
        Some(Told {
            step: then.done_ms(),
            step_us: (1_000.0 / then.attempt.speed) as u64,
            saved_step: then.saved_ms,
            save_ms: self.overhead.save_ms,
            next_ms: then
                .saves_ms()
                .unwrap_or(u64::MAX)
                .min(now_ms.saturating_add(pause_ms)),
        })
    }

    /// The attempt is over, at the time it was advanced to.
    pub(super) fn stop(&mut self, why: Stop) -> Ledger {
        let lost_as = match why {
            Stop::Ended => (self.end == End::Failed).then_some(TimeClass::Failed),
            Stop::TimedOut => Some(TimeClass::Failed),
            Stop::Unfinished => None,
            Stop::Evicted => self.overhead.eviction_loses.then_some(TimeClass::Rework),
            Stop::NodeLost => Some(TimeClass::Rework),
        };
        let mut spent = self.attempt.spent;
        match lost_as {
            Some(class) => {
                spent.move_time(TimeClass::Productive, class, self.attempt.since_save_ms);
            }
            None => self.saved_ms = self.done_ms(),
        }
        self.attempt = Attempt::default();
        spent
    }

    /// From now on it has this share of its GPUs' speed.
    pub(super) fn set_share(&mut self, share: f64) {
        let done_ms = self.done_ms();
        self.attempt.leg_base_ms = done_ms;
        self.attempt.leg_ms = 0;
        self.attempt.speed = self.attempt.full_speed * share;
    }
}

/// Work in so much time. Exact at speed 1.
fn scaled(time_ms: u64, speed: f64) -> u64 {
    if speed == 1.0 {
        time_ms
    } else {
        (time_ms as f64 * speed).floor() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Dice;

    fn begin(work_ms: u64, overhead: Overhead) -> WorkProgress {
        WorkProgress::new(work_ms, End::Completed, overhead)
    }

    #[test]
    fn saves_and_loads_stretch_a_run_and_the_last_save_is_left_out() {
        let mut job = begin(
            300,
            Overhead {
                first_start_ms: 7,
                restart_ms: 50,
                checkpoint_every_ms: 100,
                save_ms: 5,
                eviction_loses: true,
            },
        );
        job.start(1.0, 1_000);
        assert_eq!(job.due_ms(), Some(1_000 + 7 + 300 + 2 * 5));
        assert_eq!(job.advance(1_000 + 7 + 100 + 5 + 60), None);
        let spent = job.stop(Stop::Evicted);
        assert_eq!(
            spent,
            Ledger::from([
                (TimeClass::Productive, 100),
                (TimeClass::Startup, 7),
                (TimeClass::Rework, 60),
                (TimeClass::Checkpoint, 5),
            ])
        );
        job.start(2.0, 2_000);
        assert_eq!(
            job.due_ms(),
            Some(2_000 + 50 + 100),
            "200 left at twice the speed, and no save in between"
        );
        assert_eq!(job.advance(2_060), None);
        job.set_share(0.25);
        assert_eq!(job.due_ms(), Some(2_060 + 360 + 3 * 5));
    }

    #[test]
    fn in_how_many_pieces_time_comes_makes_no_difference() {
        let mut dice = Dice::new(11, 1);
        for _ in 0..500 {
            let overhead = Overhead {
                first_start_ms: dice.between(0, 20),
                restart_ms: dice.between(0, 20),
                checkpoint_every_ms: dice.between(0, 9) * dice.between(0, 9),
                save_ms: dice.between(0, 4),
                eviction_loses: dice.chance(500),
            };
            let work_ms = dice.between(0, 400);
            let speed = dice.pick(&[1.0, 0.3, 2.7]).unwrap_or(1.0);
            let (mut whole, mut pieces) = (begin(work_ms, overhead), begin(work_ms, overhead));
            whole.start(speed, 0);
            pieces.start(speed, 0);
            let due_ms = whole.due_ms();
            let stop_ms = dice.between(0, 600);
            let ended = whole.advance(stop_ms);
            let mut now_ms = 0;
            while now_ms < stop_ms {
                assert!(pieces.due_ms() == due_ms || due_ms.is_some_and(|due_ms| due_ms <= now_ms));
                now_ms = (now_ms + dice.between(1, 90)).min(stop_ms);
                pieces.advance(now_ms);
            }
            assert_eq!(pieces.advance(stop_ms), ended);
            assert_eq!(
                ended.map(|ended| ended.at_ms),
                due_ms.filter(|&at| at <= stop_ms)
            );
            let spent = whole.stop(Stop::NodeLost);
            assert_eq!(spent, pieces.stop(Stop::NodeLost));
            assert_eq!(spent.held(), stop_ms);
        }
    }
}
