//! One job's GPU time, by class.
//!
//! ```text
//! placed --> Assembling --every rank runs--> Silent --first step done--> Working
//!            assembly                        startup                     work: open until its fate is known
//! ```
//! Work is productive once a checkpoint or the job's completion preserves it. Until then it is open, and its sum is
//! what stopping the job would throw away. These events settle it:
//!
//! | what happens | open work becomes |
//! | --- | --- |
//! | a checkpoint is registered, also right after the end | productive, up to the checkpoint's step |
//! | the attempt completes or is cancelled | productive |
//! | the next attempt starts | rework |
//! | the job is over otherwise | failed |
//!
//! Nothing here needs an entry of its own in the log: the account only changes when something happens to the job, and
//! what lies between follows from time. A job that never reports progress counts as working from the moment that every
//! rank runs.
//!
//! GPU time is in thousandths of GPUs times milliseconds. Sums wrap rather than saturate, so that they always balance.
//! Each event handler returns the time that it has settled, which the caller adds to the hourly ledger.

use berth_types::{CheckpointRecord, GoodputLedger, JobProgress, TimeClass};
use serde::{Deserialize, Serialize};

use super::span::{GpuTimeSpan, SpanList};
use crate::TimeShift;

/// GPU time whose class is settled.
pub type SettledTime = (TimeClass, GpuTimeSpan);

/// The GPU time allocated to a job's attempts, by class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Account")]
pub struct JobAccount {
    /// The settled time.
    pub ledger: GoodputLedger,
    /// The GPU time of ended tasks, counted task by task as a cross-check for the classes.
    pub released: u64,
    /// `None` between attempts.
    #[serde(rename = "held")]
    pub allocation: Option<CurrentAllocation>,
    /// Work whose class is not known yet.
    open: SpanList,
    stage: AttemptStage,
    /// The latest checkpointed step.
    safe_step: u64,
    /// The time at which the work after that step began.
    safe_ms: u64,
    /// The last measured time from placement to the first step.
    #[serde(rename = "start_ms")]
    startup_ms: u64,
}

/// The GPUs allocated to the current attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Held")]
pub struct CurrentAllocation {
    /// The start of the attempt, or of the ledger if that began later.
    pub since_ms: u64,
    /// The time up to which the allocation is accounted for.
    pub until_ms: u64,
    pub milligpu: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum AttemptStage {
    /// Not every rank runs.
    #[default]
    Assembling,
    /// Every rank runs, but no step has been reported.
    Silent,
    /// The attempt completes steps.
    Working,
}

impl JobAccount {
    /// Records the placement of an attempt. Work that is still open becomes rework.
    pub fn begin(
        &mut self,
        now_ms: u64,
        milligpu: u64,
        resumed_step: Option<u64>,
    ) -> Vec<SettledTime> {
        self.allocation = Some(CurrentAllocation {
            since_ms: now_ms,
            until_ms: now_ms,
            milligpu,
        });
        self.stage = AttemptStage::Assembling;
        self.safe_step = resumed_step.unwrap_or(0);
        self.safe_ms = now_ms;
        self.settle_open(TimeClass::Rework)
    }

    /// Records that every rank runs.
    pub fn on_running(&mut self, now_ms: u64) -> Vec<SettledTime> {
        let settled = self.accrue(now_ms);
        self.stage = AttemptStage::Silent;
        self.safe_ms = now_ms;
        settled
    }

    /// True if this is the attempt's first report of a completed step.
    pub fn shows_first_step(&self, progress: &JobProgress) -> bool {
        self.stage == AttemptStage::Silent && progress.step > self.safe_step
    }

    /// Records the first completed steps, and settles the time before them as startup.
    pub fn on_first_steps(&mut self, now_ms: u64, progress: &JobProgress) -> Vec<SettledTime> {
        let mut settled = self.accrue(now_ms);
        // The report comes after some steps, so work back from it to when the first one began.
        let steps = progress.step.saturating_sub(self.safe_step);
        let took_ms = progress.step_us.unwrap_or(0).saturating_mul(steps) / 1_000;
        let done_ms = progress.at_ms.min(now_ms);
        let began_ms = done_ms.saturating_sub(took_ms).max(self.safe_ms);
        settled.extend(self.settle_range(self.safe_ms, began_ms, TimeClass::Startup));
        if let Some(allocation) = self.allocation {
            self.startup_ms = began_ms.saturating_sub(allocation.since_ms);
        }
        self.safe_ms = began_ms;
        self.stage = AttemptStage::Working;
        settled
    }

    /// Settles the work up to a checkpoint's step as productive.
    pub fn on_checkpoint(
        &mut self,
        now_ms: u64,
        record: &CheckpointRecord,
        progress: Option<&JobProgress>,
    ) -> Vec<SettledTime> {
        let mut settled = self.accrue(now_ms);
        if record.step <= self.safe_step {
            return settled;
        }
        let Some(end_ms) = self.open.end_ms() else {
            return settled;
        };
        // Progress from an earlier attempt says nothing about this one.
        let later = progress.filter(|p| p.step > record.step && p.at_ms > self.safe_ms);
        // Estimate when the saved step was done: from later progress, or else as just before the save.
        let done_ms = match later {
            Some(progress) => self.step_time_ms(record.step, progress),
            None => end_ms.saturating_sub(record.save_ms),
        };
        let done_ms = done_ms.clamp(self.safe_ms, end_ms.max(self.safe_ms));
        let saved_ms = done_ms.saturating_add(record.save_ms).min(end_ms);

        settled.extend(self.settle_range(0, done_ms, TimeClass::Productive));
        settled.extend(self.settle_range(done_ms, saved_ms, TimeClass::Checkpoint));
        self.safe_step = record.step;
        self.safe_ms = saved_ms.max(done_ms);
        self.stage = AttemptStage::Working;
        settled
    }

    /// Records that the attempt resumes from an earlier step, because its checkpoint is damaged.
    pub fn on_fallback(&mut self, step: u64) -> Vec<SettledTime> {
        self.safe_step = step;
        Vec::new()
    }

    /// Interpolates the time of a step between the latest checkpoint and later progress, assuming equal steps.
    fn step_time_ms(&self, step: u64, later: &JobProgress) -> u64 {
        let steps = u128::from(later.step - self.safe_step);
        let took_ms = u128::from(later.at_ms.saturating_sub(self.safe_ms));
        let part_ms = took_ms * u128::from(step - self.safe_step) / steps;
        let part_ms = u64::try_from(part_ms).unwrap_or(u64::MAX);
        self.safe_ms.saturating_add(part_ms)
    }

    /// Settles the open work since `from_ms` as `class`.
    pub fn reclassify(&mut self, now_ms: u64, from_ms: u64, class: TimeClass) -> Vec<SettledTime> {
        let mut settled = self.accrue(now_ms);
        settled.extend(self.settle_range(from_ms, now_ms, class));
        settled
    }

    /// Settles `lost_ms` of the work since `since_ms` as straggling. The loss is spread evenly, since its timing is
    /// unknown.
    pub fn on_straggling(&mut self, now_ms: u64, since_ms: u64, lost_ms: u64) -> Vec<SettledTime> {
        let mut settled = self.accrue(now_ms);
        let since_ms = since_ms.max(self.safe_ms);
        let time_ms = now_ms.saturating_sub(since_ms);
        if let Some(allocation) = self.allocation
            && time_ms > 0
        {
            let part = u128::from(allocation.milligpu) * u128::from(lost_ms.min(time_ms));
            // The lost fraction of the time is taken as the same fraction of the GPUs.
            let milligpu = u64::try_from(part / u128::from(time_ms)).unwrap_or(allocation.milligpu);
            let waited = self.open.take(since_ms, now_ms, milligpu);
            settled.extend(self.settle(waited, TimeClass::Straggling));
        }
        settled
    }

    /// Settles the open work of all GPUs between two times.
    fn settle_range(&mut self, from_ms: u64, to_ms: u64, class: TimeClass) -> Vec<SettledTime> {
        let work = self.open.take(from_ms, to_ms, u64::MAX);
        self.settle(work, class)
    }

    /// Releases a task's GPUs. The time since `ended_ms`, which is by its node's clock, counts as idle.
    pub fn release(&mut self, now_ms: u64, ended_ms: u64, milligpu: u64) -> Vec<SettledTime> {
        let mut settled = self.accrue(now_ms);
        let idle = self.open.take(ended_ms, now_ms, milligpu);
        settled.extend(self.settle(idle, TimeClass::Idle));
        if let Some(allocation) = &mut self.allocation {
            let elapsed_ms = now_ms.saturating_sub(allocation.since_ms);
            let gpu_time = elapsed_ms.wrapping_mul(milligpu);
            self.released = self.released.wrapping_add(gpu_time);
            allocation.milligpu = allocation.milligpu.saturating_sub(milligpu);
        }
        settled
    }

    /// Adds the GPUs of a task that joins late. `release` counts every task from the attempt's start, so the time
    /// before the join is subtracted in advance.
    pub fn join(&mut self, now_ms: u64, milligpu: u64) -> Vec<SettledTime> {
        let settled = self.accrue(now_ms);
        if let Some(allocation) = &mut self.allocation {
            let elapsed_ms = now_ms.saturating_sub(allocation.since_ms);
            let excess = elapsed_ms.wrapping_mul(milligpu);
            self.released = self.released.wrapping_sub(excess);
            allocation.milligpu = allocation.milligpu.saturating_add(milligpu);
        }
        settled
    }

    /// Settles work that a speculative copy duplicated as straggling: the price of not waiting for a slow task.
    pub fn on_duplicated_work(
        &mut self,
        from_ms: u64,
        to_ms: u64,
        milligpu: u64,
    ) -> Vec<SettledTime> {
        let work = self.open.take(from_ms, to_ms, milligpu);
        self.settle(work, TimeClass::Straggling)
    }

    /// Settles the time of joining workers since `from_ms` as startup.
    pub fn on_joined(&mut self, now_ms: u64, from_ms: u64, milligpu: u64) -> Vec<SettledTime> {
        let mut settled = self.accrue(now_ms);
        let work = self.open.take(from_ms, now_ms, milligpu);
        settled.extend(self.settle(work, TimeClass::Startup));
        settled
    }

    /// Records the end of an attempt that has released everything. `is_productive` means that its work will not be
    /// redone.
    pub fn end(&mut self, is_productive: bool) -> Vec<SettledTime> {
        self.allocation = None;
        if is_productive {
            self.settle_open(TimeClass::Productive)
        } else {
            Vec::new()
        }
    }

    /// Records the end of the job. Work that is still open is lost.
    pub fn close(&mut self) -> Vec<SettledTime> {
        self.settle_open(TimeClass::Failed)
    }

    /// Accounts for the allocation up to now.
    pub fn accrue(&mut self, now_ms: u64) -> Vec<SettledTime> {
        let allocation = self.allocation.as_mut();
        let Some(work) = allocation.and_then(|allocation| allocation.accrue(now_ms)) else {
            return Vec::new();
        };
        if self.stage == AttemptStage::Assembling {
            return self.settle(vec![work], TimeClass::Assembly);
        }
        self.open.push(work);
        Vec::new()
    }

    /// Applies a correction of state time: timestamps move, and amounts stay.
    pub(crate) fn shift(&mut self, shift: TimeShift) {
        if let Some(allocation) = &mut self.allocation {
            shift.apply(&mut allocation.since_ms);
            shift.apply(&mut allocation.until_ms);
        }
        shift.apply(&mut self.safe_ms);
        self.open.shift(shift);
    }

    fn settle_open(&mut self, class: TimeClass) -> Vec<SettledTime> {
        let work = self.open.take_all();
        self.settle(work, class)
    }

    fn settle(&mut self, work: Vec<GpuTimeSpan>, class: TimeClass) -> Vec<SettledTime> {
        for span in &work {
            self.ledger[class] = self.ledger[class].wrapping_add(span.amount);
        }
        work.into_iter().map(|span| (class, span)).collect()
    }

    /// Returns all accounted time, including open work.
    pub fn sum(&self) -> u64 {
        self.ledger.total().wrapping_add(self.open.sum())
    }

    /// Returns the open work, which stopping the job would throw away.
    pub fn unsaved(&self, now_ms: u64) -> u64 {
        // The allocation is copied, so this accrues nothing in the account.
        if self.stage != AttemptStage::Assembling
            && let Some(mut allocation) = self.allocation
            && let Some(newest) = allocation.accrue(now_ms)
        {
            return self.open.sum().wrapping_add(newest.amount);
        }
        self.open.sum()
    }

    /// Returns the time that a restart would cost: the work since the last checkpoint, plus another startup.
    pub fn restart_cost_ms(&self, now_ms: u64) -> u64 {
        let unsaved_ms = now_ms.saturating_sub(self.safe_ms);
        unsaved_ms.saturating_add(self.startup_ms)
    }

    /// Returns the last measured startup time, which a restart costs in addition to lost work.
    pub fn startup_ms(&self) -> u64 {
        self.startup_ms
    }

    /// Returns the ledger as if it were settled now, and the part that is not settled yet. Open work counts as
    /// productive while the job runs, and as rework while it waits.
    pub fn provisional(&self, now_ms: u64) -> (GoodputLedger, Vec<SettledTime>) {
        let mut account = self.clone();
        let mut open = account.accrue(now_ms);
        let class = match account.allocation {
            Some(_) => TimeClass::Productive,
            None => TimeClass::Rework,
        };
        open.extend(account.settle_open(class));
        (account.ledger, open)
    }
}

impl CurrentAllocation {
    /// Advances `until_ms`, and returns the GPU time that has passed.
    fn accrue(&mut self, now_ms: u64) -> Option<GpuTimeSpan> {
        let work = GpuTimeSpan::new(self.until_ms, now_ms, self.milligpu);
        self.until_ms = self.until_ms.max(now_ms);
        work
    }
}
