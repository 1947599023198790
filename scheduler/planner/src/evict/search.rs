//! The search for preemption victims that the planner and the policies share.

use crate::capacity::ClusterCapacity;
use crate::place::JobPlacement;

/// Finds the shortest non-empty prefix of `count` victims whose eviction lets a job fit. The search doubles and then
/// bisects, so a start that needs few victims is cheap. `set_released` releases or restores the victim at an index.
///
/// Returns the prefix's length and the placement, and leaves that prefix released. Returns `None`, with `capacity`
/// unchanged, if the job does not fit.
pub fn release_until_placed(
    capacity: &mut ClusterCapacity,
    count: usize,
    mut set_released: impl FnMut(&mut ClusterCapacity, usize, bool),
    mut place: impl FnMut(&ClusterCapacity) -> Option<JobPlacement>,
) -> Option<(usize, JobPlacement)> {
    let mut released = 0;
    let mut release_prefix = |capacity: &mut ClusterCapacity, length: usize| {
        for index in released.min(length)..released.max(length) {
            set_released(capacity, index, length > released);
        }
        released = length;
    };

    let mut too_few: usize = 0;
    let (mut enough, mut placement) = loop {
        if too_few == count {
            release_prefix(capacity, 0);
            return None;
        }
        let length = (2 * too_few).clamp(1, count);
        release_prefix(capacity, length);
        match place(capacity) {
            Some(placement) => break (length, placement),
            None => too_few = length,
        }
    };

    while enough - too_few > 1 {
        let middle = too_few + (enough - too_few) / 2;
        release_prefix(capacity, middle);
        match place(capacity) {
            Some(better) => (enough, placement) = (middle, better),
            None => too_few = middle,
        }
    }
    release_prefix(capacity, enough);
    Some((enough, placement))
}
