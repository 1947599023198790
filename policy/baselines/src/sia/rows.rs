//! Builds a job's row of the integer program: its configurations and their costs.
//!
//! Source: SOSP 2023, sections 3.3 and 3.4. Goodputs are normalised by the job's lowest, discounted for a change,
//! raised to a power, and rounded to hundredths as in the paper's simulator.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::estimate::JobSpeed;
use berth_policy::fleet::{self, AssignmentOption, GpuFleet, GpuKind, ManagedJob};
use berth_types::JobId;

use super::{COST_SCALE, SiaConfig};
use crate::proposals::{configuration, min_gpus};

/// Goodputs below this count as zero.
const MIN_GOODPUT: f64 = 1e-4;

/// Caches each job's goodputs while their inputs are unchanged.
#[derive(Debug, Default)]
pub(super) struct RowCache {
    by_job: BTreeMap<JobId, CachedRow>,
    kinds: Vec<KindSignature>,
}

/// A kind's model, GPU count and candidate sizes.
type KindSignature = (String, u32, Vec<u32>);

#[derive(Debug)]
struct CachedRow {
    speed: Arc<dyn JobSpeed>,
    /// The estimate's largest size worth trying, or 0 if unknown.
    max_gpus: u32,
    /// GPUs of each kind that the job's workers could use, given the available CPUs and memory.
    usable_gpus: Vec<u32>,
    options: Vec<GoodputOption>,
}

/// A configuration, with its goodput relative to the job's lowest.
#[derive(Clone, Copy, Debug)]
struct GoodputOption {
    /// Index into [`GpuFleet::kinds`].
    kind: usize,
    gpus: u32,
    relative_goodput: f64,
}

impl RowCache {
    /// Drops the rows of ended jobs, or all rows if the GPUs have changed.
    pub(super) fn drop_stale(&mut self, fleet: &GpuFleet<'_>) {
        let signature =
            |kind: &GpuKind| (kind.gpu_model.clone(), kind.gpus(), kind.candidate_sizes());
        let kinds: Vec<KindSignature> = fleet.kinds.iter().map(signature).collect();
        if kinds != self.kinds {
            self.by_job.clear();
            self.kinds = kinds;
        }
        self.by_job.retain(|job, _| fleet.position(*job).is_some());
    }

    /// Returns the options of the fleet's job at `index` that cost less than getting no GPUs. Costs are relative to
    /// that. The order breaks ties: the current option first, then by kind and size.
    pub(super) fn candidates(
        &mut self,
        fleet: &GpuFleet<'_>,
        index: usize,
        now_ms: u64,
        config: &SiaConfig,
    ) -> Vec<AssignmentOption> {
        let job = &fleet.jobs[index];
        let options = self.cached_options(fleet, job);
        let discount = restart_discount(job, now_ms);
        let current = job.kind_and_gpus();
        let idle_cost = (config.unallocated_cost * COST_SCALE).round() as i64;
        let candidate = |option: &GoodputOption| {
            let is_current = current == Some((option.kind, option.gpus));
            let factor = if current.is_some() && !is_current {
                discount
            } else {
                1.0
            };
            let unscaled_cost = (option.relative_goodput * factor).powf(config.power);
            let cost = (unscaled_cost * COST_SCALE).round_ties_even();
            // The power is negative, so a discount of 0 gives an infinite cost.
            let cost = cost.min(f64::from(u32::MAX)) as i64 - idle_cost;
            AssignmentOption {
                kind: option.kind,
                gpus: option.gpus,
                cost,
            }
        };
        let mut candidates: Vec<AssignmentOption> = options.iter().map(candidate).collect();
        if let Some(current) = current {
            candidates.sort_by_key(|&AssignmentOption { kind, gpus, .. }| {
                ((kind, gpus) != current, kind, gpus)
            });
        } else {
            // A job without GPUs starts on the most plentiful kind, leaving scarce kinds to jobs known to benefit.
            candidates.sort_by_key(|&AssignmentOption { kind, gpus, .. }| {
                (Reverse((fleet.kinds[kind].gpus(), kind)), gpus)
            });
        }
        fleet::undominated(&candidates)
    }

    fn cached_options(&mut self, fleet: &GpuFleet<'_>, job: &ManagedJob<'_>) -> Vec<GoodputOption> {
        let id = job.job.id;
        let speed = job.estimate.and_then(|estimate| estimate.speed.as_ref());
        let max_gpus = job.estimate.map_or(0, |estimate| estimate.max_workers);
        let Some(speed) = speed else {
            return uniform_options(fleet, job);
        };
        let usable_gpus: Vec<u32> = fleet
            .kinds
            .iter()
            .map(|kind| kind.usable_gpus(&job.worker_request()))
            .collect();
        if let Some(cached) = self.by_job.get(&id)
            && cached.max_gpus == max_gpus
            && cached.usable_gpus == usable_gpus
            && Arc::ptr_eq(&cached.speed, speed)
        {
            return cached.options.clone();
        }
        let options = compute_options(fleet, job, &**speed, max_gpus);
        let cached = CachedRow {
            speed: Arc::clone(speed),
            max_gpus,
            usable_gpus,
            options: options.clone(),
        };
        self.by_job.insert(id, cached);
        options
    }
}

/// Returns the factor that discounts a change, given the job's past restarts (Pollux, OSDI 2021, section 4.2.1). A job
/// that is younger than one restart changes for free.
fn restart_discount(job: &ManagedJob<'_>, now_ms: u64) -> f64 {
    let age = now_ms.saturating_sub(job.job.submitted_ms) as f64;
    let Some(estimate) = job.estimate else {
        return 1.0;
    };
    let cost = estimate.restart_ms as f64;
    if age < cost {
        return 1.0;
    }
    let lost = f64::from(estimate.restarts) * cost;
    (age - lost).max(0.0) / (age + cost).max(1.0)
}

/// Returns each configuration that the job can run in, up to `max_gpus` unless that is 0.
fn compute_options(
    fleet: &GpuFleet<'_>,
    job: &ManagedJob<'_>,
    speed: &dyn JobSpeed,
    max_gpus: u32,
) -> Vec<GoodputOption> {
    let (min_gpus, limit) = job.gpu_range;
    if min_gpus == limit {
        return rigid_options(fleet, job, speed);
    }
    let max_gpus = if max_gpus == 0 {
        limit
    } else {
        max_gpus.clamp(min_gpus, limit)
    };
    let mut goodputs = Vec::new();
    for (index, kind) in fleet.kinds.iter().enumerate() {
        if !job.suits(kind) {
            continue;
        }
        let max_gpus = max_gpus.min(kind.usable_gpus(&job.worker_request()));
        for gpus in kind.candidate_sizes() {
            if (min_gpus..=max_gpus).contains(&gpus)
                && let Some(goodput) = speed.goodput(&configuration(kind, gpus))
                && goodput > MIN_GOODPUT
            {
                goodputs.push((index, gpus, goodput));
            }
        }
    }
    normalise(goodputs).unwrap_or_else(|| uniform_options(fleet, job))
}

/// True if the job's minimum size fits on `kind`, including its CPUs and memory.
fn fits_min_size(kind: &GpuKind, job: &ManagedJob<'_>) -> bool {
    job.suits(kind) && kind.usable_gpus(&job.worker_request()) >= min_gpus(job)
}

/// Fallback without a speed model: the minimum size, with equal goodput on every kind.
fn uniform_options(fleet: &GpuFleet<'_>, job: &ManagedJob<'_>) -> Vec<GoodputOption> {
    (0..fleet.kinds.len())
        .filter(|&kind| fits_min_size(&fleet.kinds[kind], job))
        .map(|kind| GoodputOption {
            kind,
            gpus: min_gpus(job),
            relative_goodput: 1.0,
        })
        .collect()
}

/// Returns a fixed-size job's speed on each kind, scaled so that the slowest equals its GPU count.
fn rigid_options(
    fleet: &GpuFleet<'_>,
    job: &ManagedJob<'_>,
    speed: &dyn JobSpeed,
) -> Vec<GoodputOption> {
    let gpus = min_gpus(job);
    let mut speeds = Vec::new();
    for (index, kind) in fleet.kinds.iter().enumerate() {
        if fits_min_size(kind, job)
            && let Some(steps) = speed.steps_per_s(&configuration(kind, gpus))
            && steps > 0.0
        {
            speeds.push((index, gpus, steps));
        }
    }
    let mut options = normalise(speeds).unwrap_or_else(|| uniform_options(fleet, job));
    for option in &mut options {
        option.relative_goodput *= f64::from(gpus);
    }
    options
}

/// Divides the goodput of each (kind, GPUs, goodput) by the lowest one. Returns `None` if there are none.
fn normalise(goodputs: Vec<(usize, u32, f64)>) -> Option<Vec<GoodputOption>> {
    let lowest = goodputs
        .iter()
        .map(|(.., goodput)| *goodput)
        .reduce(f64::min)?;
    let option = |(kind, gpus, goodput): (usize, u32, f64)| GoodputOption {
        kind,
        gpus,
        relative_goodput: goodput / lowest,
    };
    Some(goodputs.into_iter().map(option).collect())
}
