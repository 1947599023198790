//! Computes the utility of each configuration of each job.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use berth_planner::estimate::{JobSpeed, WorkerConfiguration};
use berth_planner::policy::ClusterSnapshot;
use berth_types::JobId;

use super::FlowConfig;
use super::entitlements::{JobEntitlement, entitlements};
use crate::duration;
use crate::fleet::{GpuFleet, GpuKind, ManagedJob};
use crate::history::RuntimeHistory;
use crate::priors::{FamilyPriors, WorkForecast};

/// Goodputs below this count as zero.
const MIN_GOODPUT: f64 = 1e-4;
/// Remaining time assumed for a job without any estimate.
const DEFAULT_REMAINING_S: f64 = 1800.0;
/// Added to remaining times, so that a job's last seconds do not outweigh everything else.
const REMAINING_OFFSET_S: f64 = 30.0;
const REMAINING_UNIT_S: f64 = 1000.0;
/// GPUs per job at a load of 1.
const NOMINAL_GPUS_PER_JOB: f64 = 8.0;
/// Utility per guaranteed GPU: more than several other jobs together could gain from it.
const GUARANTEED_GPU_BONUS: f64 = 300.0;
/// Utility per extra GPU held within a quota: more than one other job could gain from it.
const QUOTA_GPU_BONUS: f64 = 10.0;

/// The configurations open to one unpinned job.
#[derive(Clone, Debug, PartialEq)]
pub struct JobOptionSet {
    /// Index into `GpuFleet::jobs`.
    pub job: usize,
    /// Remaining time if the job had the cluster to itself.
    pub remaining_s: f64,
    /// Standard deviation of the logarithm of the job's total work.
    pub log_sd: f64,
    /// Bonus for getting any GPUs at all, added to each option's utility.
    pub precedence: f64,
    /// GPUs that the job holds beyond its minimum size and within its quota.
    pub extra_quota_gpus: u32,
    /// True if a quota covers the job's minimum size.
    pub is_within_quota: bool,
    /// The current configuration first, then the others by GPU count.
    pub options: Vec<ScoredOption>,
}

impl JobOptionSet {
    /// Returns the option's utility plus the precedence and quota bonuses.
    pub fn total_utility(&self, min_gpus: u32, option: &ScoredOption) -> f64 {
        let quota_gpus = option
            .gpus
            .saturating_sub(min_gpus)
            .min(self.extra_quota_gpus);
        option.utility + self.precedence + QUOTA_GPU_BONUS * f64::from(quota_gpus)
    }
}

/// A configuration and its utility.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScoredOption {
    /// Index into `GpuFleet::kinds`.
    pub kind: usize,
    pub gpus: u32,
    /// Speed relative to the job's fastest configuration.
    pub speed: f64,
    pub is_current: bool,
    /// Time for which switching to this configuration stalls the job.
    pub switch_cost_s: f64,
    /// Higher is better. Getting no GPUs has utility 0.
    pub utility: f64,
}

#[derive(Clone, Debug)]
struct CachedGoodputs {
    /// Cache key: the family's version and the gradient noise, and the job's GPU range.
    key: ((u64, i64), (u32, u32)),
    /// Kind index, GPU count and goodput in samples per second.
    options: Vec<(usize, u32, f64)>,
}

/// The properties of a kind on which goodputs depend: model, GPU count, sizes, and CPUs and memory per GPU.
type KindFingerprint = (String, u32, Vec<u32>, (f64, f64));

#[derive(Clone, Debug, Default)]
pub struct UtilityModel {
    pub(super) priors: FamilyPriors,
    history: RuntimeHistory,
    goodput_cache: BTreeMap<JobId, CachedGoodputs>,
    kinds: Vec<KindFingerprint>,
}

/// Returns the number of jobs per eight GPUs.
pub fn cluster_load(fleet: &GpuFleet<'_>) -> f64 {
    let gpus: u32 = fleet.kinds.iter().map(|kind| kind.gpus()).sum();
    fleet.jobs.len() as f64 * NOMINAL_GPUS_PER_JOB / f64::from(gpus.max(1))
}

/// Relative speed assumed for a job without a speed model once it returns its borrowed GPUs. High enough that pending
/// jobs come first.
const SPEED_WITHOUT_BORROWED: f64 = 0.9;

/// Fallback without a speed model: equal speed on every kind, at the job's current size, or its minimum size if
/// pending.
fn uniform_speeds(fleet: &GpuFleet<'_>, job: &ManagedJob<'_>) -> Vec<(usize, u32, f64)> {
    let current = job.kind_and_gpus();
    let gpus = current.map_or(job.gpu_range.0, |(_, gpus)| gpus);
    let fits = |index, kind: &GpuKind| {
        let is_free = kind.gpus() >= gpus && job.worker_fits(kind);
        is_free || current == Some((index, gpus))
    };
    let kinds = fleet.kinds.iter().enumerate();
    let kinds = kinds.filter(|(index, kind)| fleet.suits(job, *index) && fits(*index, kind));
    let borrowing = current.filter(|_| job.job.borrowed_milligpu() > 0 && gpus > job.gpu_range.0);
    let shrunk = borrowing.map(|(index, _)| (index, job.gpu_range.0, SPEED_WITHOUT_BORROWED));
    kinds
        .map(|(index, _)| (index, gpus, 1.0))
        .chain(shrunk)
        .collect()
}

impl UtilityModel {
    pub fn new(priors: FamilyPriors) -> Self {
        Self {
            priors,
            ..Self::default()
        }
    }

    pub fn into_priors(self) -> FamilyPriors {
        self.priors
    }

    /// Learns from the changes since the previous snapshot.
    pub fn observe(&mut self, view: &ClusterSnapshot) {
        self.priors.observe(view);
        for id in self.history.observe(view) {
            self.goodput_cache.remove(&id);
        }
    }

    /// Scores the configurations of every unpinned job.
    pub fn job_options(
        &mut self,
        fleet: &GpuFleet<'_>,
        view: &ClusterSnapshot,
        config: &FlowConfig,
    ) -> Vec<JobOptionSet> {
        let kinds = fleet.kinds.iter();
        let kinds = kinds.map(|k| {
            (
                k.gpu_model.clone(),
                k.gpus(),
                k.candidate_sizes(),
                k.host_per_gpu,
            )
        });
        let kinds: Vec<_> = kinds.collect();
        if kinds != self.kinds {
            self.goodput_cache.clear();
            self.kinds = kinds;
        }
        let exponent = config.brevity + config.crowding * cluster_load(fleet).max(1.0).ln();
        let exponent = exponent.min(1.0);
        let entitlements = entitlements(fleet, view);
        let unpinned = fleet.jobs.iter().enumerate().filter(|(_, job)| !job.pinned);
        unpinned
            .map(|(index, job)| {
                self.score_job(
                    fleet,
                    (index, entitlements[index]),
                    job,
                    view,
                    exponent,
                    config,
                )
            })
            .collect()
    }

    fn score_job(
        &mut self,
        fleet: &GpuFleet<'_>,
        (index, entitlement): (usize, JobEntitlement),
        job: &ManagedJob<'_>,
        view: &ClusterSnapshot,
        exponent: f64,
        config: &FlowConfig,
    ) -> JobOptionSet {
        let prediction = self
            .priors
            .forecast(job.job, job.estimate.map(|estimate| &**estimate));
        let speeds = self.goodputs(fleet, job, &prediction);
        let fastest = speeds.iter().map(|(.., speed)| *speed).fold(0.0, f64::max);
        let has_model = prediction.speed.is_some() && fastest > 0.0;
        let remaining_s = if has_model {
            prediction.remaining_work / (fastest * prediction.calibration)
        } else {
            self.fallback_remaining_s(job, view)
        };
        let weight = ((remaining_s + REMAINING_OFFSET_S) / REMAINING_UNIT_S).powf(-exponent);
        let start_s = start_cost_s(job, &prediction);
        let current = job.kind_and_gpus();
        // Without a speed model, the cost of a move is unknown, so throttling is ignored.
        let speed_factor = if has_model && job.avoided_gpus > 0 {
            fleet.speed_factor(job)
        } else {
            1.0
        };
        let switch_cost_s = |direction| prediction.switch_cost_s(direction).unwrap_or(start_s);
        // The bonus for staying shrinks if a resize is cheaper than a restart.
        let relative_cost =
            (switch_cost_s(Ordering::Greater) + switch_cost_s(Ordering::Less)) / (2.0 * start_s);
        let keep_bonus = config.keep * relative_cost.min(1.0);
        let option = |&(kind, gpus, speed): &(usize, u32, f64), is_current: bool| {
            let speed = speed / fastest * if is_current { speed_factor } else { 1.0 };
            let horizon_s = config.horizon_s.min(remaining_s / speed).max(1.0);
            let (switch_cost_s, discount) = match current {
                None => (start_s, 1.0),
                Some(_) if is_current => (0.0, 1.0),
                Some((_, current_gpus)) => {
                    let switch_cost_s = switch_cost_s(gpus.cmp(&current_gpus));
                    (switch_cost_s, horizon_s / (horizon_s + switch_cost_s))
                }
            };
            let bonus = if is_current { keep_bonus } else { 0.0 };
            ScoredOption {
                kind,
                gpus,
                speed,
                is_current,
                switch_cost_s,
                utility: weight * (speed * discount + bonus),
            }
        };
        let mut options = Vec::new();
        for shape in &speeds {
            let is_current = current == Some((shape.0, shape.1));
            options.push(option(shape, is_current));
            // A job on throttled GPUs may also move to the same number of other GPUs.
            options.extend((is_current && job.avoided_gpus > 0).then(|| option(shape, false)));
        }
        options.sort_by_key(|option| (!option.is_current, option.gpus));
        JobOptionSet {
            job: index,
            remaining_s,
            log_sd: prediction.log_sd,
            precedence: GUARANTEED_GPU_BONUS * f64::from(entitlement.guaranteed_gpus),
            extra_quota_gpus: entitlement.extra_quota_gpus,
            is_within_quota: entitlement.is_within_quota,
            options,
        }
    }

    /// Estimates the remaining time from the declared runtime, or else from similar jobs.
    fn fallback_remaining_s(&self, job: &ManagedJob<'_>, view: &ClusterSnapshot) -> f64 {
        let total_ms = duration::total_ms(job.job, view);
        let total_ms = total_ms.or_else(|| self.history.predict_by_name_ms(job.job));
        let worked_ms = duration::worked_ms(job.job, view.now_ms);
        let remaining_ms = total_ms.map(|total_ms| total_ms.saturating_sub(worked_ms));
        remaining_ms.map_or(DEFAULT_REMAINING_S, |ms| ms as f64 / 1000.0)
    }

    /// Returns the kind index, GPU count and goodput (samples per second) of each configuration.
    fn goodputs(
        &mut self,
        fleet: &GpuFleet<'_>,
        job: &ManagedJob<'_>,
        prediction: &WorkForecast,
    ) -> Vec<(usize, u32, f64)> {
        let current = job.kind_and_gpus();
        let estimated = job.estimate.and_then(|estimate| estimate.speed.as_deref());
        let key = (prediction.version, job.gpu_range);
        let speed: &dyn JobSpeed = match (&prediction.speed, estimated) {
            (Some(speed), _) => &**speed,
            (None, Some(estimated)) => estimated,
            (None, None) => return uniform_speeds(fleet, job),
        };
        let goodput = |index: usize, gpus: u32| {
            let kind = &fleet.kinds[index];
            let goodput = speed.goodput(&WorkerConfiguration {
                gpu_model: &kind.gpu_model,
                nodes: kind.nodes_spanned(gpus),
                workers: gpus,
            });
            let goodput = goodput.filter(|goodput| *goodput > MIN_GOODPUT);
            goodput.map(|goodput| (index, gpus, goodput))
        };
        let cached = self.goodput_cache.get(&job.job.id);
        // Irregular jobs and jobs that select nodes bypass the cache: where they fit changes from round to round.
        let is_plain = !job.is_irregular && job.allowed_nodes.is_none();
        let cached =
            cached.filter(|cached| cached.key == key && prediction.speed.is_some() && is_plain);
        let mut options = match cached {
            Some(cached) => cached.options.clone(),
            None => {
                let options: Vec<_> = candidate_configurations(fleet, job)
                    .filter_map(|(index, gpus)| goodput(index, gpus))
                    .collect();
                let entry = CachedGoodputs {
                    key,
                    options: options.clone(),
                };
                self.goodput_cache.insert(job.job.id, entry);
                options
            }
        };
        // The current size is always an option, even if it is no longer a candidate size.
        if let Some((index, gpus)) = current
            && !options
                .iter()
                .any(|option| (option.0, option.1) == (index, gpus))
        {
            options.extend(goodput(index, gpus));
        }
        if options.is_empty() {
            return uniform_speeds(fleet, job);
        }
        options
    }
}

/// Returns the kind index and GPU count of each configuration that a job may run in.
fn candidate_configurations(
    fleet: &GpuFleet<'_>,
    job: &ManagedJob<'_>,
) -> impl Iterator<Item = (usize, u32)> {
    let (min_gpus, max_gpus) = job.gpu_range;
    let kinds = fleet.kinds.iter().enumerate();
    let kinds = kinds.filter(|(index, _)| fleet.suits(job, *index));
    let listed = job.job.sole_gang().map(|group| &group.sizes);
    let listed = listed.filter(|sizes| !sizes.is_empty() && !job.is_irregular);
    let sizes = kinds.flat_map(move |(index, kind)| {
        let mut sizes = listed.map_or_else(|| kind.candidate_sizes(), Vec::clone);
        if min_gpus == max_gpus && !sizes.contains(&min_gpus) {
            sizes.push(min_gpus);
        }
        sizes.into_iter().map(move |gpus| (index, gpus))
    });
    sizes.filter(move |(index, gpus)| {
        (min_gpus..=max_gpus).contains(gpus) && job.worker_fits(&fleet.kinds[*index])
    })
}

/// Returns the start-up time of a job's family, or else the job's own restart time.
fn start_cost_s(job: &ManagedJob<'_>, prediction: &WorkForecast) -> f64 {
    let restart_ms = job.estimate.map_or(0, |estimate| estimate.restart_ms);
    prediction.start_s.unwrap_or(restart_ms as f64 / 1000.0)
}
