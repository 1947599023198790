//! One job's GPU time, by class.
//!
//! ```text
//! placed --> Assembling --every rank runs--> Silent --first step done--> Working
//!            assembly                        startup                     work: open until its fate is known
//! ```
//! Work counts once a checkpoint or the job's own end has kept it. Until then it is open, and its sum is what stopping the
//! job would throw away. Ends settle it:
//!
//! | what happens | open work becomes |
//! | --- | --- |
//! | a checkpoint is registered, also right after the end | productive, up to the checkpoint's step |
//! | the attempt completes or is cancelled | productive |
//! | the next attempt starts | rework |
//! | the job is over otherwise | failed |
//!
//! Nothing here needs an entry of its own in the log: the account only changes when something happens to the job, and what
//! lies between follows from time. A job that never says how far it is counts as working from the moment that every rank
//! runs.

use berth_types::{CheckpointRecord, Ledger, Progress, TimeClass};
use serde::{Deserialize, Serialize};

use super::span::{Pieces, Work};
use crate::Shift;

/// GPU time whose class is settled.
pub type Settled = (TimeClass, Work);

/// What a job's attempts held, and for what.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// What is settled.
    pub ledger: Ledger,
    /// Held by tasks that are gone, counted task by task: a second count that the classes must agree with.
    pub released: u64,
    /// What is held now.
    pub held: Option<Held>,
    /// Work whose fate is not known yet.
    open: Pieces,
    stage: Stage,
    /// The newest step that is safe, and when it was: open work began there.
    safe_step: u64,
    safe_ms: u64,
    /// From placement to the first step, when it was last seen.
    start_ms: u64,
}

/// What an attempt holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// When it began, or when the ledger did.
    pub since_ms: u64,
    /// Accounted for up to here.
    pub until_ms: u64,
    /// Thousandths of GPUs.
    pub milligpu: u64,
}

/// How far the newest attempt has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    /// Not every rank runs.
    #[default]
    Assembling,
    /// Every rank runs; it has not said that a step is done.
    Silent,
    /// It does one step after the other.
    Working,
}

impl Account {
    /// An attempt is placed. Work that nothing has kept has to be done again.
    pub fn begin(&mut self, now_ms: u64, milligpu: u64, resumed_step: Option<u64>) -> Vec<Settled> {
        self.held = Some(Held {
            since_ms: now_ms,
            until_ms: now_ms,
            milligpu,
        });
        self.stage = Stage::Assembling;
        self.safe_step = resumed_step.unwrap_or(0);
        self.safe_ms = now_ms;
        self.settle_open(TimeClass::Rework)
    }

    /// Every rank runs.
    pub fn on_running(&mut self, now_ms: u64) -> Vec<Settled> {
        let settled = self.catch_up(now_ms);
        self.stage = Stage::Silent;
        self.safe_ms = now_ms;
        settled
    }

    /// True if this progress tells when the first step began.
    pub fn is_news(&self, progress: &Progress) -> bool {
        self.stage == Stage::Silent && progress.step > self.safe_step
    }

    /// The first steps are done: all before them was the start.
    pub fn on_first_steps(&mut self, now_ms: u64, progress: &Progress) -> Vec<Settled> {
        let mut settled = self.catch_up(now_ms);
        let steps = progress.step.saturating_sub(self.safe_step);
        let took_ms = progress.step_us.unwrap_or(0).saturating_mul(steps) / 1_000;
        let done_ms = progress.at_ms.min(now_ms);
        let began_ms = done_ms.saturating_sub(took_ms).max(self.safe_ms);
        settled.extend(self.take(self.safe_ms, began_ms, TimeClass::Startup));
        if let Some(held) = self.held {
            self.start_ms = began_ms.saturating_sub(held.since_ms);
        }
        self.safe_ms = began_ms;
        self.stage = Stage::Working;
        settled
    }

    /// A checkpoint is registered: what was done up to its step counts.
    pub fn on_checkpoint(
        &mut self,
        now_ms: u64,
        record: &CheckpointRecord,
        progress: Option<&Progress>,
    ) -> Vec<Settled> {
        let mut settled = self.catch_up(now_ms);
        let Some(end_ms) = self.open.end_ms().filter(|_| record.step > self.safe_step) else {
            return settled;
        };
        // What is known of an earlier attempt's progress tells nothing of this one's.
        let later = progress.filter(|p| p.step > record.step && p.at_ms > self.safe_ms);
        let done_ms = match later {
            Some(progress) => self.time_of(record.step, progress),
            None => end_ms.saturating_sub(record.save_ms),
        };
        let done_ms = done_ms.clamp(self.safe_ms, end_ms.max(self.safe_ms));
        let saved_ms = done_ms.saturating_add(record.save_ms).min(end_ms);
        settled.extend(self.take(0, done_ms, TimeClass::Productive));
        settled.extend(self.take(done_ms, saved_ms, TimeClass::Checkpoint));
        (self.safe_step, self.safe_ms) = (record.step, saved_ms.max(done_ms));
        self.stage = Stage::Working;
        settled
    }

    /// The checkpoint that the attempt should have loaded is damaged, and it begins at an earlier step.
    pub fn on_fallback(&mut self, step: u64) -> Vec<Settled> {
        self.safe_step = step;
        Vec::new()
    }

    /// When a step was done that lies between the newest safe one and a later one; steps are taken to be alike.
    fn time_of(&self, step: u64, later: &Progress) -> u64 {
        let steps = u128::from(later.step - self.safe_step);
        let took_ms = u128::from(later.at_ms.saturating_sub(self.safe_ms));
        let part_ms = took_ms * u128::from(step - self.safe_step) / steps;
        let part_ms = u64::try_from(part_ms).unwrap_or(u64::MAX);
        self.safe_ms.saturating_add(part_ms)
    }

    /// What looked like work from this moment on was something else.
    pub fn spend(&mut self, now_ms: u64, from_ms: u64, class: TimeClass) -> Vec<Settled> {
        let mut settled = self.catch_up(now_ms);
        settled.extend(self.take(from_ms, now_ms, class));
        settled
    }

    /// Part of the work since then was waiting for slow ranks; which part of it, nobody knows.
    pub fn straggle(&mut self, now_ms: u64, since_ms: u64, lost_ms: u64) -> Vec<Settled> {
        let mut settled = self.catch_up(now_ms);
        let since_ms = since_ms.max(self.safe_ms);
        let time_ms = now_ms.saturating_sub(since_ms);
        if let Some(held) = self.held.filter(|_| time_ms > 0) {
            let part = u128::from(held.milligpu) * u128::from(lost_ms.min(time_ms));
            let milligpu = u64::try_from(part / u128::from(time_ms)).unwrap_or(held.milligpu);
            let waited = self.open.take(since_ms, now_ms, milligpu);
            settled.extend(self.settle(waited, TimeClass::Straggling));
        }
        settled
    }

    fn take(&mut self, from_ms: u64, to_ms: u64, class: TimeClass) -> Vec<Settled> {
        let work = self.open.take(from_ms, to_ms, u64::MAX);
        self.settle(work, class)
    }

    /// A task gives back its GPUs. It had ended before, by its node's clock.
    pub fn release(&mut self, now_ms: u64, ended_ms: u64, milligpu: u64) -> Vec<Settled> {
        let mut settled = self.catch_up(now_ms);
        let idle = self.open.take(ended_ms, now_ms, milligpu);
        settled.extend(self.settle(idle, TimeClass::Idle));
        if let Some(held) = &mut self.held {
            let time = now_ms.saturating_sub(held.since_ms).wrapping_mul(milligpu);
            self.released = self.released.wrapping_add(time);
            held.milligpu = held.milligpu.saturating_sub(milligpu);
        }
        settled
    }

    /// One more task takes GPUs, later than the others. It is counted as if it had been there from the start, less what that
    /// is too much.
    pub fn join(&mut self, now_ms: u64, milligpu: u64) -> Vec<Settled> {
        let settled = self.catch_up(now_ms);
        if let Some(held) = &mut self.held {
            let before = now_ms.saturating_sub(held.since_ms).wrapping_mul(milligpu);
            self.released = self.released.wrapping_sub(before);
            held.milligpu = held.milligpu.saturating_add(milligpu);
        }
        settled
    }

    /// So much of the work between two moments was done a second time elsewhere: the price of not waiting for a slow task.
    pub fn spent_twice(&mut self, from_ms: u64, to_ms: u64, milligpu: u64) -> Vec<Settled> {
        let work = self.open.take(from_ms, to_ms, milligpu);
        self.settle(work, TimeClass::Straggling)
    }

    /// Newcomers with so many GPUs have been starting since then.
    pub fn on_joined(&mut self, now_ms: u64, from_ms: u64, milligpu: u64) -> Vec<Settled> {
        let mut settled = self.catch_up(now_ms);
        let work = self.open.take(from_ms, now_ms, milligpu);
        settled.extend(self.settle(work, TimeClass::Startup));
        settled
    }

    /// The attempt is over, and has given back everything. `counts` if nobody will do its work again.
    pub fn end(&mut self, counts: bool) -> Vec<Settled> {
        self.held = None;
        match counts {
            true => self.settle_open(TimeClass::Productive),
            false => Vec::new(),
        }
    }

    /// The job is over: what nothing has kept is lost.
    pub fn close(&mut self) -> Vec<Settled> {
        self.settle_open(TimeClass::Failed)
    }

    /// Accounts for what was held up to now.
    pub fn catch_up(&mut self, now_ms: u64) -> Vec<Settled> {
        let held = self.held.as_mut();
        let Some(work) = held.and_then(|held| held.catch_up(now_ms)) else {
            return Vec::new();
        };
        if self.stage == Stage::Assembling {
            return self.settle(vec![work], TimeClass::Assembly);
        }
        self.open.push(work);
        Vec::new()
    }

    /// State time is corrected: every moment moves, and all amounts stay.
    pub(crate) fn shift(&mut self, shift: Shift) {
        if let Some(held) = &mut self.held {
            shift.apply(&mut held.since_ms);
            shift.apply(&mut held.until_ms);
        }
        shift.apply(&mut self.safe_ms);
        self.open.shift(shift);
    }

    fn settle_open(&mut self, class: TimeClass) -> Vec<Settled> {
        let work = self.open.take_all();
        self.settle(work, class)
    }

    fn settle(&mut self, work: Vec<Work>, class: TimeClass) -> Vec<Settled> {
        for work in &work {
            self.ledger[class] = self.ledger[class].wrapping_add(work.amount);
        }
        work.into_iter().map(|work| (class, work)).collect()
    }

    /// All that is accounted for, open work included.
    pub fn sum(&self) -> u64 {
        self.ledger.held().wrapping_add(self.open.sum())
    }

    /// Open work: what stopping the job throws away.
    pub fn unsaved(&self, now_ms: u64) -> u64 {
        let held = self.held.filter(|_| self.stage != Stage::Assembling);
        let newest = held.and_then(|mut held| held.catch_up(now_ms));
        let newest = newest.map_or(0, |work| work.amount);
        self.open.sum().wrapping_add(newest)
    }

    /// How long it would take to be as far again: since what is safe was safe, and another start.
    pub fn at_stake_ms(&self, now_ms: u64) -> u64 {
        let unsafe_ms = now_ms.saturating_sub(self.safe_ms);
        unsafe_ms.saturating_add(self.start_ms)
    }

    /// What the start of an attempt took when it was last seen: the price of another one, beside the work lost.
    pub fn start_ms(&self) -> u64 {
        self.start_ms
    }

    /// The classes up to now as they look: open work counts while the job runs, and has to be done again while it waits.
    /// With them, what of it is not settled yet.
    pub fn so_far(&self, now_ms: u64) -> (Ledger, Vec<Settled>) {
        let mut account = self.clone();
        let mut open = account.catch_up(now_ms);
        let class = match account.held {
            Some(_) => TimeClass::Productive,
            None => TimeClass::Rework,
        };
        open.extend(account.settle_open(class));
        (account.ledger, open)
    }
}

impl Held {
    fn catch_up(&mut self, now_ms: u64) -> Option<Work> {
        let work = Work::new(self.until_ms, now_ms, self.milligpu);
        self.until_ms = self.until_ms.max(now_ms);
        work
    }
}
