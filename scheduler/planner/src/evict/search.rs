//! Finds the jobs that must end before another fits. The planner and the policies preempt with [`VictimSearch`], and
//! backfill reservations use [`release_until_placed`] directly.

use std::ops::Range;

use berth_state::Job;
use berth_types::{GroupSpec, TaskPhase, TaskPlacement};

use crate::capacity::free::CapacityChange::{self, Allocate, Release};
use crate::capacity::shape::RequestShape;
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::evict::reclaim::VictimTasks;
use crate::place::{JobPlacement, place};

/// Allocations in the order in which they would be released for a job.
pub(crate) trait ReleaseSequence {
    /// Makes the first `count` allocations available, and returns how many of them exist.
    fn fetch(&mut self, count: usize) -> usize;

    /// Releases the fetched allocations in `range`, or allocates them again.
    fn adjust(&mut self, range: Range<usize>, change: CapacityChange);

    /// Places the job on what is free now, without allocating anything.
    fn try_place(&mut self) -> Option<JobPlacement>;

    /// The length to try next. Placement is greedy and may fail with more room, so the rounding affects the result.
    fn midpoint(too_few: usize, enough: usize) -> usize {
        too_few + (enough - too_few) / 2
    }
}

/// Finds the shortest prefix, of at least `min_length` fetched allocations, whose release lets the job fit. The search
/// doubles and then bisects, so a start that needs few releases is cheap.
///
/// Returns the prefix's length and the placement, and leaves that prefix released. Returns `None`, with nothing
/// released, if the job does not fit.
pub(crate) fn release_until_placed<S: ReleaseSequence>(
    sequence: &mut S,
    min_length: usize,
) -> Option<(usize, JobPlacement)> {
    let mut released = 0;
    let mut release_prefix = |sequence: &mut S, length: usize| {
        if length > released {
            sequence.adjust(released..length, Release);
        } else {
            sequence.adjust(length..released, Allocate);
        }
        released = length;
    };

    let mut too_few = min_length.saturating_sub(1);
    let mut enough = min_length;
    let mut placement = loop {
        release_prefix(sequence, enough);
        if let Some(placement) = sequence.try_place() {
            break placement;
        }
        too_few = enough;
        enough = sequence.fetch((2 * too_few).max(1));
        if enough == too_few {
            // Nothing is left to release.
            release_prefix(sequence, 0);
            return None;
        }
    };

    while enough - too_few > 1 {
        let middle = S::midpoint(too_few, enough);
        release_prefix(sequence, middle);
        match sequence.try_place() {
            Some(better) => (enough, placement) = (middle, better),
            None => too_few = middle,
        }
    }
    release_prefix(sequence, enough);
    Some((enough, placement))
}

/// Tasks that are evicted together or not at all.
pub trait VictimCandidate {
    fn task_groups(&self) -> &[GroupSpec];

    fn task_slices(&self) -> impl Iterator<Item = &[TaskPlacement]>;

    fn release_from(&self, capacity: &mut ClusterCapacity) {
        for tasks in self.task_slices() {
            capacity.release(self.task_groups(), tasks);
        }
    }

    fn restore_to(&self, capacity: &mut ClusterCapacity) {
        for tasks in self.task_slices() {
            capacity.allocate(self.task_groups(), tasks, BackfillMask::ALL);
        }
    }
}

impl VictimCandidate for &Job {
    fn task_groups(&self) -> &[GroupSpec] {
        &self.spec.groups
    }

    fn task_slices(&self) -> impl Iterator<Item = &[TaskPlacement]> {
        let tasks = self.attempt.iter().flat_map(|attempt| &attempt.tasks);
        tasks
            .filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }))
            .map(|task| std::slice::from_ref(&task.placement))
    }
}

impl VictimCandidate for VictimTasks<'_> {
    fn task_groups(&self) -> &[GroupSpec] {
        let (job, _) = self;
        &job.spec.groups
    }

    fn task_slices(&self) -> impl Iterator<Item = &[TaskPlacement]> {
        let (_, tasks) = self;
        std::iter::once(tasks.as_slice())
    }
}

/// Places a request at its minimum size, evicting only as many candidates as needed, earlier ones first.
pub struct VictimSearch<'s, V> {
    pub capacity: &'s mut ClusterCapacity,
    pub shape: &'s RequestShape<'s>,
    pub candidates: &'s [V],
    pub mask: BackfillMask,
    /// GPUs that two jobs share are overcommitted anyway. If set, such a job stays unless the placement conflicts too.
    pub spares_shared_gpus: bool,
    /// Counts the nodes examined, for the round's work budget.
    pub checks: &'s mut u64,
    /// Counts the candidates that are released or restored in search of a placement.
    pub trial_moves: &'s mut usize,
}

impl<V: VictimCandidate> VictimSearch<'_, V> {
    /// Returns the victims' indexes in descending order, and the placement. On success, the victims stay released and
    /// the placement allocated.
    pub fn run(mut self) -> Option<(Vec<usize>, JobPlacement)> {
        if self.candidates.is_empty() {
            return None;
        }
        let (count, placement) = release_until_placed(&mut self, 1)?;
        let capacity = self.capacity;
        let groups = self.shape.groups;
        capacity.allocate(groups, &placement.tasks, BackfillMask::ALL);

        // Spare candidates that do not conflict, most expensive first.
        let mut evicted = Vec::new();
        for (index, victim) in self.candidates[..count].iter().enumerate().rev() {
            victim.restore_to(capacity);
            let fits = victim
                .task_slices()
                .all(|tasks| capacity.is_within_capacity(victim.task_groups(), tasks));
            let is_spared = fits
                || (self.spares_shared_gpus
                    && capacity.is_within_capacity(groups, &placement.tasks));
            if !is_spared {
                victim.release_from(capacity);
                evicted.push(index);
            }
        }
        Some((evicted, placement))
    }
}

impl<V: VictimCandidate> ReleaseSequence for VictimSearch<'_, V> {
    fn fetch(&mut self, count: usize) -> usize {
        count.min(self.candidates.len())
    }

    fn adjust(&mut self, range: Range<usize>, change: CapacityChange) {
        *self.trial_moves += range.len();
        for victim in &self.candidates[range] {
            match change {
                Release => victim.release_from(self.capacity),
                Allocate => victim.restore_to(self.capacity),
            }
        }
    }

    fn try_place(&mut self) -> Option<JobPlacement> {
        let sizes = self.shape.min_sizes();
        place(self.capacity, self.shape, &sizes, self.mask, self.checks)
    }
}
