//! Computes the utility of each configuration (a GPU kind and count) of each job.
//!
//! Speeds are goodputs: training throughput that counts only useful progress.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use berth_planner::estimate::{JobSpeed, WorkerConfiguration};
use berth_planner::policy::ClusterSnapshot;
use berth_types::JobId;

use super::FlowConfig;
use super::entitlements::{JobEntitlement, entitlements};
use crate::duration;
use crate::fleet::{GpuFleet, HostPerGpu, ManagedJob};
use crate::history::RuntimeHistory;
use crate::priors::{FamilyPriors, WorkForecast};

/// Goodputs below this count as zero.
const MIN_GOODPUT: f64 = 1e-4;
/// Remaining time assumed for a job without any estimate.
const DEFAULT_REMAINING_S: f64 = 1800.0;
/// Added to remaining times, so that a job's last seconds do not outweigh everything else.
const REMAINING_OFFSET_S: f64 = 30.0;
/// A job with about this much time left has a weight of 1.
const REMAINING_UNIT_S: f64 = 1000.0;
/// GPUs per job at a load of 1.
const NOMINAL_GPUS_PER_JOB: f64 = 8.0;
/// Utility per guaranteed GPU: more than several other jobs together could gain from it.
const GUARANTEED_GPU_BONUS: f64 = 300.0;
/// Utility per extra GPU held within a quota: more than one other job could gain from it.
const QUOTA_GPU_BONUS: f64 = 10.0;
/// Relative speed assumed for a job without a speed model once it returns its borrowed GPUs. High enough that pending
/// jobs come first.
const SPEED_WITHOUT_BORROWED: f64 = 0.9;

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

impl ScoredOption {
    fn staying(kind: usize, gpus: u32, speed: f64, bonus: f64) -> Self {
        Self {
            is_current: true,
            utility: speed + bonus,
            ..Self::starting(kind, gpus, speed, 0.0)
        }
    }

    fn starting(kind: usize, gpus: u32, speed: f64, switch_cost_s: f64) -> Self {
        Self {
            kind,
            gpus,
            speed,
            is_current: false,
            switch_cost_s,
            utility: speed,
        }
    }
}

/// A job's goodput on `gpus` GPUs of one kind.
#[derive(Clone, Copy, Debug)]
struct ConfigurationGoodput {
    kind: usize,
    gpus: u32,
    /// Samples per second, or a relative speed if the job has no speed model.
    rate: f64,
}

#[derive(Clone, Debug)]
struct CachedGoodputs {
    /// The entry is valid while [`WorkForecast::version`] and [`ManagedJob::gpu_range`] have these values.
    forecast_version: (u64, i64),
    gpu_range: (u32, u32),
    options: Vec<ConfigurationGoodput>,
}

/// The properties of a kind on which goodputs depend.
#[derive(Clone, Debug, PartialEq)]
struct KindFingerprint {
    gpu_model: String,
    gpus: u32,
    sizes: Vec<u32>,
    host_per_gpu: HostPerGpu,
}

/// Scores configurations from what has been learned about each job and its family.
#[derive(Clone, Debug, Default)]
pub struct UtilityModel {
    pub(super) priors: FamilyPriors,
    history: RuntimeHistory,
    goodput_cache: BTreeMap<JobId, CachedGoodputs>,
    /// The kinds for which `goodput_cache` is valid.
    kinds: Vec<KindFingerprint>,
}

/// Returns the number of jobs per eight GPUs.
pub fn cluster_load(fleet: &GpuFleet<'_>) -> f64 {
    let gpus: u32 = fleet.kinds.iter().map(|kind| kind.gpus()).sum();
    fleet.jobs.len() as f64 * NOMINAL_GPUS_PER_JOB / f64::from(gpus.max(1))
}

/// Fallback without a speed model: equal speed on every kind, at the job's current size, or its minimum size if
/// pending.
fn uniform_speeds(fleet: &GpuFleet<'_>, job: &ManagedJob<'_>) -> Vec<ConfigurationGoodput> {
    let goodput = |kind, gpus, rate| ConfigurationGoodput { kind, gpus, rate };
    let current = job.kind_and_gpus();
    let gpus = current.map_or(job.min_gpus(), |(_, gpus)| gpus);
    let mut options = Vec::new();
    for (index, kind) in fleet.kinds.iter().enumerate() {
        let fits = || kind.gpus() >= gpus && job.worker_fits(kind);
        if fleet.suits(job, index) && (fits() || current == Some((index, gpus))) {
            options.push(goodput(index, gpus, 1.0));
        }
    }
    if let Some((kind, _)) = current
        && job.job.borrowed_milligpu() > 0
        && gpus > job.min_gpus()
    {
        options.push(goodput(kind, job.min_gpus(), SPEED_WITHOUT_BORROWED));
    }
    options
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
        let kinds = fleet.kinds.iter().map(|kind| KindFingerprint {
            gpu_model: kind.gpu_model.clone(),
            gpus: kind.gpus(),
            sizes: kind.candidate_sizes(),
            host_per_gpu: kind.host_per_gpu,
        });
        let kinds: Vec<_> = kinds.collect();
        if kinds != self.kinds {
            self.goodput_cache.clear();
            self.kinds = kinds;
        }

        // The higher the load, the more strongly short jobs are favoured.
        let exponent = config.brevity + config.crowding * cluster_load(fleet).max(1.0).ln();
        let exponent = exponent.min(1.0);
        let entitlements = entitlements(fleet, view);
        (0..fleet.jobs.len())
            .filter(|&index| !fleet.jobs[index].pinned)
            .map(|index| self.score_job(fleet, index, entitlements[index], view, exponent, config))
            .collect()
    }

    /// Scores the job at `index`. Its weight is its remaining time to the power of `-exponent`.
    fn score_job(
        &mut self,
        fleet: &GpuFleet<'_>,
        index: usize,
        entitlement: JobEntitlement,
        view: &ClusterSnapshot,
        exponent: f64,
        config: &FlowConfig,
    ) -> JobOptionSet {
        let job = &fleet.jobs[index];
        let estimate = job.estimate.map(|estimate| &**estimate);
        let prediction = self.priors.forecast(job.job, estimate);
        let goodputs = self.goodputs(fleet, job, &prediction);
        let fastest = goodputs
            .iter()
            .map(|goodput| goodput.rate)
            .fold(0.0, f64::max);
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
        let is_throttled = has_model && job.avoided_gpus > 0;
        let keep_bonus = config.keep * relative_resize_cost(&prediction, start_s);

        let mut options = Vec::new();
        for ConfigurationGoodput { kind, gpus, rate } in goodputs {
            let speed = rate / fastest;
            if current == Some((kind, gpus)) {
                let mut current_speed = speed;
                if is_throttled {
                    current_speed *= fleet.speed_factor(job);
                }
                options.push(ScoredOption::staying(kind, gpus, current_speed, keep_bonus));
                // Only a job on throttled GPUs may also move to the same number of other GPUs.
                if job.avoided_gpus == 0 {
                    continue;
                }
            }
            let mut option = ScoredOption::starting(kind, gpus, speed, start_s);
            if let Some((_, current_gpus)) = current {
                let direction = gpus.cmp(&current_gpus);
                // A change is discounted by the share of the horizon for which it stalls the job.
                let horizon_s = config.horizon_s.min(remaining_s / speed).max(1.0);
                option.switch_cost_s = prediction.switch_cost_s(direction).unwrap_or(start_s);
                option.utility *= horizon_s / (horizon_s + option.switch_cost_s);
            }
            options.push(option);
        }
        for option in &mut options {
            option.utility *= weight;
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

    /// Returns the goodput of each configuration in which the job can run.
    fn goodputs(
        &mut self,
        fleet: &GpuFleet<'_>,
        job: &ManagedJob<'_>,
        prediction: &WorkForecast,
    ) -> Vec<ConfigurationGoodput> {
        let estimated = job.estimate.and_then(|estimate| estimate.speed.as_deref());
        let speed: &dyn JobSpeed = match (&prediction.speed, estimated) {
            (Some(speed), _) => &**speed,
            (None, Some(estimated)) => estimated,
            (None, None) => return uniform_speeds(fleet, job),
        };
        let goodput = |kind: usize, gpus: u32| {
            let rate = speed.goodput(&WorkerConfiguration {
                gpu_model: &fleet.kinds[kind].gpu_model,
                nodes: fleet.kinds[kind].nodes_spanned(gpus),
                workers: gpus,
            })?;
            (rate > MIN_GOODPUT).then_some(ConfigurationGoodput { kind, gpus, rate })
        };

        // Irregular jobs and jobs that select nodes bypass the cache: where they fit changes from round to round.
        let is_plain = !job.is_irregular && job.allowed_nodes.is_none();
        let is_cacheable = is_plain && prediction.speed.is_some();
        let is_valid = |cached: &CachedGoodputs| {
            cached.forecast_version == prediction.version && cached.gpu_range == job.gpu_range
        };
        let mut options = match self.goodput_cache.get(&job.job.id) {
            Some(cached) if is_cacheable && is_valid(cached) => cached.options.clone(),
            _ => {
                let options: Vec<_> = candidate_configurations(fleet, job)
                    .filter_map(|(index, gpus)| goodput(index, gpus))
                    .collect();
                let entry = CachedGoodputs {
                    forecast_version: prediction.version,
                    gpu_range: job.gpu_range,
                    options: options.clone(),
                };
                self.goodput_cache.insert(job.job.id, entry);
                options
            }
        };
        // The current size is always an option, even if it is no longer a candidate size.
        if let Some((kind, gpus)) = job.kind_and_gpus()
            && !options
                .iter()
                .any(|option| option.kind == kind && option.gpus == gpus)
            && let Some(current) = goodput(kind, gpus)
        {
            options.push(current);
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

/// Returns the mean cost of growing and shrinking as a fraction of a restart, at most 1.
fn relative_resize_cost(prediction: &WorkForecast, start_s: f64) -> f64 {
    let cost_s = |direction| prediction.switch_cost_s(direction).unwrap_or(start_s);
    ((cost_s(Ordering::Greater) + cost_s(Ordering::Less)) / (2.0 * start_s)).min(1.0)
}

/// Returns the start-up time of a job's family, or else the job's own restart time.
fn start_cost_s(job: &ManagedJob<'_>, prediction: &WorkForecast) -> f64 {
    let restart_ms = job.estimate.map_or(0, |estimate| estimate.restart_ms);
    prediction.start_s.unwrap_or(restart_ms as f64 / 1000.0)
}
