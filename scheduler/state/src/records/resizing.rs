//! Which jobs can change their size while they run, and what they were lent.

use berth_types::generation::MAX_FORMER_TASKS;
use berth_types::{Attempt, AttemptPhase, Generation, GroupSpec, TaskPhase, TaskRecord};

use super::{Job, JobKind, held_milligpu};

/// After so many planned changes in a row that have ended in a restart, a job only restarts.
const MAX_FAILED_REGROUPS: u32 = 2;

impl Job {
    /// Its workers, if they are one gang and nothing else.
    pub fn only_gang(&self) -> Option<&GroupSpec> {
        let is_plain = match self.kind() {
            JobKind::Command | JobKind::Pods => !self.spec.tasks.allocation,
            JobKind::Script | JobKind::Allocation | JobKind::Service => false,
        };
        match self.spec.groups.as_slice() {
            [group] if group.gang && is_plain => Some(group),
            _ => None,
        }
    }

    /// True if it asks for a range of workers with GPUs, and has nothing against borrowing them.
    pub fn may_borrow(&self) -> bool {
        let has_range = |group: &GroupSpec| {
            group.min_workers < group.max_workers && group.resources.milligpu > 0
        };
        self.only_gang().is_some_and(has_range) && self.spec.borrow != Some(false)
    }

    /// True if it runs, and what it holds beyond its fewest workers can be taken back without losing its work.
    pub fn borrows(&self) -> bool {
        let Some(attempt) = self.attempt.as_ref().filter(|_| self.may_borrow()) else {
            return false;
        };
        // Its first checkpoint opens the loan.
        let keeps_work = attempt.generation.is_some() || self.loan.is_some();
        attempt.beside.is_none() && (keeps_work || self.spec.borrow == Some(true))
    }

    /// What [`lent_milligpu`](Self::lent_milligpu) has to be.
    pub(crate) fn surplus_milligpu(&self) -> u64 {
        match self.borrows() {
            true => held_milligpu(self).saturating_sub(self.spec.min_milligpu()),
            false => 0,
        }
    }

    /// Thousandths of GPUs that it holds on loan.
    pub fn lent_milligpu(&self) -> u64 {
        self.loan.as_ref().map_or(0, |loan| loan.milligpu)
    }

    /// That of its attempt, if that regroups.
    pub fn generation(&self) -> Option<&Generation> {
        self.attempt.as_ref()?.generation.as_deref()
    }

    pub(crate) fn only_restarts(&self) -> bool {
        self.failed_regroups >= MAX_FAILED_REGROUPS
    }

    /// True if its attempt may begin to regroup once its tasks say that they can. A newcomer could not be told the others' ports.
    pub fn may_regroup(&self) -> bool {
        let is_plain = |attempt: &Attempt| {
            let runs = |task: &TaskRecord| matches!(task.phase, TaskPhase::Running { .. });
            attempt.phase == AttemptPhase::Running
                && attempt.generation.is_none()
                && attempt.beside.is_none()
                && attempt.ports.is_empty()
                && attempt.tasks.iter().all(runs)
        };
        self.only_gang().is_some()
            && !self.only_restarts()
            && self.attempt.as_deref().is_some_and(is_plain)
    }

    /// True if a plan may change its workers in place now. `grows` if some are to be new.
    pub fn can_regroup(&self, grows: bool) -> bool {
        let (Some(attempt), Some(own)) = (&self.attempt, self.generation()) else {
            return false;
        };
        let has_room = !own.is_full && attempt.tasks.len() - attempt.size() < MAX_FORMER_TASKS;
        attempt.phase == AttemptPhase::Running
            && !own.is_forming
            && !own.is_final
            && (has_room || !grows)
    }

    /// True while tasks run that its attempt has let go.
    pub fn has_outsiders(&self) -> bool {
        let (Some(attempt), Some(_)) = (&self.attempt, self.generation()) else {
            return false;
        };
        let is_live = |task: &&TaskRecord| !matches!(task.phase, TaskPhase::Ended { .. });
        self.tally.live() as usize > attempt.workers().filter(is_live).count()
    }

    /// True if its gang can train with so many workers.
    pub fn trains_with(&self, workers: usize) -> bool {
        let workers = u32::try_from(workers).unwrap_or(u32::MAX);
        workers >= self.spec.min_workers()
            && self
                .only_gang()
                .is_none_or(|group| group.round_down(workers) == workers)
    }

    /// True if it regroups, and has lost workers that it cannot train without.
    pub fn is_short(&self) -> bool {
        let size = self.attempt.as_ref().map_or(0, |attempt| attempt.size());
        self.generation().is_some_and(|own| !own.is_final) && !self.trains_with(size)
    }
}
