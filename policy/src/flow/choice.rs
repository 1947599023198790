//! Chooses each job's configuration so as to maximise the total utility.

use crate::fleet::{AssignmentOption, GpuFleet, SharedGpuLimit, assign_warm, undominated};

use super::pinned_jobs;
use super::utility::{JobOptionSet, ScoredOption};

/// Converts utilities to the integers that the exact solver needs.
const UTILITY_SCALE: f64 = 1e4;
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
    let position = |job: &usize| job_options.binary_search_by_key(job, |entry| entry.job);
    let members: Vec<usize> = limit
        .jobs
        .iter()
        .filter_map(|job| position(job).ok())
        .collect();
    let chosen_gpus =
        |index: usize| chosen[index].map_or(0, |option| job_options[index].options[option].gpus);
    if members.iter().copied().map(chosen_gpus).sum::<u32>() <= limit.gpus {
        return false;
    }
    let mut remaining = limit.gpus;
    let (allocated, unallocated): (Vec<usize>, Vec<usize>) =
        members.iter().partition(|index| chosen_gpus(**index) > 0);
    for index in allocated.into_iter().chain(unallocated) {
        let min_gpus = fleet.jobs[job_options[index].job].gpu_range.0;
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
    for (index, (kind, gpus)) in pinned_jobs(fleet).filter_map(|(job, share)| Some((job, share?))) {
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
        // Keeping avoided GPUs takes nothing from other jobs.
        let job = &fleet.jobs[entry.job];
        let avoided = if option.is_current {
            job.avoided_gpus
        } else {
            0
        };
        // A job's current allocation must never appear to exceed the capacity.
        let cap = kind_gpus[option.kind].max(option.gpus) + u32::from(!option.is_current);
        let taken = job.effective_gpus(&fleet.kinds[option.kind], option.gpus);
        let utility = entry.total_utility(job.gpu_range.0, option);
        AssignmentOption {
            kind: option.kind,
            gpus: taken.min(cap).saturating_sub(avoided),
            cost: -((utility * UTILITY_SCALE).round().clamp(0.0, 1e12) as i64),
        }
    };
    let candidates = job_options.iter().zip(max_gpus).map(|(entry, max_gpus)| {
        let options = entry.options.iter().filter(|o| o.gpus <= *max_gpus);
        let options = options.map(|option| candidate(entry, option));
        undominated(&options.collect::<Vec<_>>())
    });
    let candidates: Vec<Vec<AssignmentOption>> = candidates.collect();
    let chosen = assign_warm(
        prices,
        &candidates,
        &unpinned_capacity(fleet),
        tolerance(job_options),
    );
    let option_index = |index: usize| {
        let chosen = candidates[index][chosen[index]?];
        let mut options = job_options[index].options.iter();
        options
            .position(|o| o.gpus <= max_gpus[index] && candidate(&job_options[index], o) == chosen)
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
