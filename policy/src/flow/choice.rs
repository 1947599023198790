//! Chooses each job's configuration (a GPU kind and count) so as to maximise the total utility.

use crate::fleet::{
    AssignmentOption, GpuFleet, SharedGpuLimit, TargetAllocation, assign_warm, undominated,
};

use super::pinned_allocations;
use super::utility::{JobOptionSet, ScoredOption};

/// Converts utilities to the integers that the exact solver needs.
const UTILITY_SCALE: f64 = 1e4;
/// Keeps the solver's sums far from overflowing.
const MAX_SCALED_UTILITY: f64 = 1e12;
/// Accepted optimality gap. Utilities are estimates, so more precision would gain nothing.
const TOLERANCE: f64 = 1e-3;

/// Returns the index of each job's chosen option, or `None` for a job that gets no GPUs.
pub fn choose(fleet: &GpuFleet<'_>, job_options: &[JobOptionSet]) -> Vec<Option<usize>> {
    choose_warm(&mut Vec::new(), fleet, job_options)
}

/// Like `choose`, but starts from the `prices` of an earlier choice among the same jobs; see [`assign_warm`].
pub fn choose_warm(
    prices: &mut Vec<f64>,
    fleet: &GpuFleet<'_>,
    job_options: &[JobOptionSet],
) -> Vec<Option<usize>> {
    // The solver knows nothing of shared limits. If its choice exceeds one, it runs again with a cap on each job.
    let mut max_gpus = vec![u32::MAX; job_options.len()];
    let chosen = choose_within(prices, fleet, job_options, &max_gpus);
    let mut is_limited = false;
    for limit in &fleet.limits {
        is_limited |= enforce_limit(limit, fleet, job_options, &chosen, &mut max_gpus);
    }
    if is_limited {
        choose_within(prices, fleet, job_options, &max_gpus)
    } else {
        chosen
    }
}

/// Lowers `max_gpus` and returns true if `chosen` exceeds `limit`. As many jobs as possible get their minimum size,
/// starting with those that were chosen. The remainder goes to the first jobs, up to their chosen size.
fn enforce_limit(
    limit: &SharedGpuLimit,
    fleet: &GpuFleet<'_>,
    job_options: &[JobOptionSet],
    chosen: &[Option<usize>],
    max_gpus: &mut [u32],
) -> bool {
    let position = |job: &usize| job_options.binary_search_by_key(job, |set| set.job).ok();
    let members: Vec<usize> = limit.jobs.iter().filter_map(position).collect();
    let chosen_gpus =
        |index: usize| chosen[index].map_or(0, |option| job_options[index].options[option].gpus);
    if members.iter().copied().map(chosen_gpus).sum::<u32>() <= limit.gpus {
        return false;
    }

    let mut remaining = limit.gpus;
    let (allocated, unallocated): (Vec<usize>, Vec<usize>) =
        members.iter().partition(|index| chosen_gpus(**index) > 0);
    for index in allocated.into_iter().chain(unallocated) {
        let min_gpus = fleet.jobs[job_options[index].job].min_gpus();
        let is_possible = !job_options[index].options.is_empty() && min_gpus <= remaining;
        max_gpus[index] = if is_possible { min_gpus } else { 0 };
        remaining -= max_gpus[index];
    }
    for index in members {
        if max_gpus[index] > 0 {
            let extra = chosen_gpus(index)
                .saturating_sub(max_gpus[index])
                .min(remaining);
            max_gpus[index] += extra;
            remaining -= extra;
        }
    }
    true
}

/// Returns the GPUs of each kind that are available to unpinned jobs.
pub(super) fn unpinned_capacity(fleet: &GpuFleet<'_>) -> Vec<u32> {
    let mut capacity: Vec<u32> = fleet.kinds.iter().map(|kind| kind.gpus()).collect();
    for (index, TargetAllocation { kind, gpus }) in pinned_allocations(fleet) {
        let taken = fleet.jobs[index].effective_gpus(&fleet.kinds[kind], gpus);
        capacity[kind] = capacity[kind].saturating_sub(taken);
    }
    capacity
}

/// Solves the assignment with each job capped at its entry in `max_gpus`.
fn choose_within(
    prices: &mut Vec<f64>,
    fleet: &GpuFleet<'_>,
    job_options: &[JobOptionSet],
    max_gpus: &[u32],
) -> Vec<Option<usize>> {
    let kind_gpus: Vec<u32> = fleet.kinds.iter().map(|kind| kind.gpus()).collect();
    let candidate = |entry: &JobOptionSet, option: &ScoredOption| {
        let job = &fleet.jobs[entry.job];
        let effective = job.effective_gpus(&fleet.kinds[option.kind], option.gpus);
        let capacity = kind_gpus[option.kind].max(option.gpus);
        let gpus = if option.is_current {
            // The current allocation must never appear to exceed the capacity, and keeping avoided GPUs takes nothing
            // from other jobs.
            effective.min(capacity).saturating_sub(job.avoided_gpus)
        } else {
            // One GPU beyond the capacity is enough to rule the option out.
            effective.min(capacity + 1)
        };
        let utility = entry.total_utility(job.min_gpus(), option) * UTILITY_SCALE;
        AssignmentOption {
            kind: option.kind,
            gpus,
            cost: -(utility.round().clamp(0.0, MAX_SCALED_UTILITY) as i64),
        }
    };
    let mut candidates = Vec::with_capacity(job_options.len());
    for (entry, &max) in job_options.iter().zip(max_gpus) {
        let allowed = entry.options.iter().filter(|option| option.gpus <= max);
        let options: Vec<_> = allowed.map(|option| candidate(entry, option)).collect();
        candidates.push(undominated(&options));
    }

    let capacity = unpinned_capacity(fleet);
    let chosen = assign_warm(prices, &candidates, &capacity, tolerance(job_options));

    // The solver's indices refer to the pruned candidates, so find each winner among the job's original options.
    let option_index = |index: usize| {
        let winner = candidates[index][chosen[index]?];
        let entry = &job_options[index];
        entry
            .options
            .iter()
            .position(|option| option.gpus <= max_gpus[index] && candidate(entry, option) == winner)
    };
    (0..job_options.len()).map(option_index).collect()
}

/// Returns the solver's relative tolerance, scaled down so that large precedence bonuses do not drown out the
/// utilities.
fn tolerance(job_options: &[JobOptionSet]) -> f64 {
    let total_precedence: f64 = job_options.iter().map(|entry| entry.precedence).sum();
    if total_precedence == 0.0 {
        return TOLERANCE;
    }
    let best = |entry: &JobOptionSet| {
        let utilities = entry.options.iter().map(|option| option.utility);
        utilities.fold(0.0, f64::max)
    };
    let total_utility: f64 = job_options.iter().map(best).sum();
    TOLERANCE * total_utility / (total_utility + total_precedence)
}
