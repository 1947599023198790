//! Replica counts across the versions of a service, whose replicas may differ in number and size.

use berth_types::JobSpec;

/// The whole load, in fixed point.
const FULL_LOAD: u64 = 1 << 40;
/// More than all rounding errors together, and less than any difference between two replicas' shares.
const ROUNDING_MARGIN: u64 = 1 << 16;

/// The share of a service's load that no replica covers yet. One of a version's `n` replicas covers `1 / n`.
pub(super) struct UncoveredLoad {
    share: u64,
    /// Set for an update in place, which must free GPUs: an old replica is stopped even if a part of it is needed.
    rounds_down: bool,
}

impl UncoveredLoad {
    pub(super) fn full(rounds_down: bool) -> Self {
        Self {
            share: FULL_LOAD,
            rounds_down,
        }
    }

    /// Subtracts `count` replicas of a version that needs `total` for the whole load.
    pub(super) fn cover(&mut self, count: usize, total: usize) {
        let covered = match total {
            // A version that needs no replicas has no load left to cover.
            0 => FULL_LOAD,
            _ => (count as u64)
                .saturating_mul(FULL_LOAD)
                .div_ceil(total as u64),
        };
        self.share = self.share.saturating_sub(covered);
    }

    /// Returns how many replicas cover the remaining load, for a version that needs `total` for the whole load.
    pub(super) fn replicas_needed(&self, total: usize) -> usize {
        if self.rounds_down {
            ((self.share + ROUNDING_MARGIN) * total as u64 / FULL_LOAD) as usize
        } else {
            (self.share * total as u64).div_ceil(FULL_LOAD) as usize
        }
    }
}

/// How many replicas of `to` have the GPUs of `count` replicas of `from`, or their CPUs if neither has GPUs.
pub(super) fn equivalent_count(from: &JobSpec, count: u32, to: &JobSpec) -> u32 {
    let millicpu = |spec: &JobSpec| {
        spec.groups
            .iter()
            .map(|group| u64::from(group.resources.millicpu) * u64::from(group.min_workers))
            .fold(0, u64::saturating_add)
    };
    let (from_size, to_size) = match (from.min_milligpu(), to.min_milligpu()) {
        (0, 0) => (millicpu(from), millicpu(to)),
        milligpu => milligpu,
    };
    if from_size == 0 || to_size == 0 {
        return count;
    }
    u32::try_from(from_size.saturating_mul(count.into()).div_ceil(to_size)).unwrap_or(u32::MAX)
}

/// The count with which `new` takes over from `count` replicas of `old`. Larger replicas may hold a larger model, so
/// they are not assumed to serve more.
pub(super) fn inherited_count(old: &JobSpec, count: u32, new: &JobSpec) -> u32 {
    let count = count.max(equivalent_count(old, count, new));
    new.service.as_ref().map_or(count, |spec| {
        count.max(spec.min_replicas).min(spec.max_replicas)
    })
}
