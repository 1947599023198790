//! Predicts a job's speed and remaining work from other jobs of its family.
//!
//! A family is a recurring job: those with the same `family` label, or else the same user and name without counters.
//! For each family, this module keeps:
//! - every observed configuration, with a throughput model fitted to them;
//! - the gradient noise over its longest run;
//! - the total work of its finished jobs;
//! - the ratio of actual to modelled progress;
//! - the measured cost of a start.
//!
//! A job's own statistics take precedence over its family's.
//!
//! Sources: the throughput model is that of Pollux (Qiao et al., OSDI 2021, section 3.2). Hu et al. (SC 2021, section
//! 3.3) show that users submit similar jobs repeatedly.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use berth_planner::estimate::{
    JobEstimate, JobSpeed, ResizeCost, TrainingHistory, WorkerConfiguration,
};
use berth_planner::goodput::{
    GpuSpeedModel, GradientNoise, SpeedModel, StepObservation, fit_throughput,
};
use berth_planner::policy::{ClusterSnapshot, LearnedStateEntry};
use berth_planner::{Job, JobEvent, LearnedState};
use berth_types::{JobId, NodeId};
use serde::{Deserialize, Serialize};

use crate::{history, learned_state};

/// The subject under which families are stored in the learned state.
const STATE_SUBJECT: &str = "speeds";

/// Beyond this many families, the least recently seen half is dropped.
const MAX_FAMILIES: usize = 4_096;
/// Limit on the newest events that are searched for completions.
const MAX_SEARCHED_EVENTS: usize = 4_096;
/// Limit on a family's configurations per GPU model.
const MAX_OBSERVATIONS: usize = 256;
/// Weight of a new sample in the moving average of the calibration.
const CALIBRATION_WEIGHT: f64 = 0.05;
/// Weight of a new sample in the moving averages of start and resize costs.
const START_COST_WEIGHT: f64 = 0.2;
/// Longer start times are implausible, and are clamped to this.
const MAX_START_S: f64 = 3_600.0;
/// Resolution of the gradient noise. Finer buckets change no decision, and each bucket costs a whole table of speeds.
const NOISE_BUCKETS_PER_E: f64 = 8.0;
/// Limit on the noise buckets for which a family caches a speed model.
const MAX_CACHED_MODELS: usize = 64;
/// Limit on the points of a gradient noise curve.
const MAX_NOISE_POINTS: usize = 256;
/// Log standard deviation of a job's total work if no job of its family has finished.
const UNKNOWN_LOG_SD: f64 = 1.5;
/// Added to the log standard deviation after one finished job. It shrinks with the square root of their number.
const SMALL_SAMPLE_LOG_SD: f64 = 0.1;
/// A job's remaining work is at least this fraction of the work that it has done.
const MIN_REMAINING_FRACTION: f64 = 0.05;

/// The priors of all families, and the unfinished jobs that feed them.
#[derive(Clone, Debug, Default)]
pub struct FamilyPriors {
    families: BTreeMap<String, FamilyPrior>,
    tracked: BTreeMap<JobId, TrackedJob>,
    /// A logical clock that ticks with each observation, by which the least recently seen families are found.
    clock: u64,
    /// The highest version of any family.
    version: u64,
    /// Families that have changed since they were last exported.
    dirty: BTreeSet<String>,
}

/// What has been learned about one family.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FamilyPrior {
    models: Vec<GpuObservations>,
    /// Gradient noise by progress, from the longest run.
    noise: Vec<(f64, GradientNoise)>,
    #[serde(rename = "most_batch")]
    max_batch: u32,
    /// Count, mean and sum of squared deviations of the log total work of finished jobs.
    #[serde(rename = "total")]
    log_work_stats: (u32, f64, f64),
    /// Actual progress per second divided by the modelled goodput.
    #[serde(rename = "pace")]
    calibration: Option<f64>,
    /// Time from a start to the first progress.
    start_s: Option<f64>,
    /// The furthest progress of any job.
    #[serde(rename = "longest")]
    max_progress: f64,
    /// The value of `FamilyPriors::clock` at the last observation.
    #[serde(rename = "met")]
    last_seen: u64,
    /// Changes whenever the family's speeds do. Unique across families.
    version: u64,
    /// Cached speed models by noise bucket.
    #[serde(skip)]
    speeds: BTreeMap<i64, Arc<CachedSpeedModel>>,
    /// Time that a running job loses when it shrinks, moves at the same size, or grows.
    #[serde(default)]
    change_s: [Option<f64>; 3],
}

/// A family's observations on one GPU model.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct GpuObservations {
    model: GpuSpeedModel,
    observations: Vec<StepObservation>,
    /// Number of observations at the last fit.
    fitted: usize,
}

/// A speed model that memoises its goodputs.
#[derive(Debug)]
struct CachedSpeedModel {
    model: SpeedModel,
    goodputs: Mutex<BTreeMap<ConfigurationKey, Option<f64>>>,
}

impl JobSpeed for CachedSpeedModel {
    fn goodput(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        let key = (
            configuration.gpu_model.to_owned(),
            configuration.nodes,
            configuration.workers,
        );
        let mut goodputs = self.goodputs.lock().unwrap_or_else(PoisonError::into_inner);
        let goodput = || self.model.goodput(configuration);
        *goodputs.entry(key).or_insert_with(goodput)
    }

    fn steps_per_s(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        self.model.steps_per_s(configuration)
    }
}

/// The state of an unfinished job as of the previous snapshot.
#[derive(Clone, Debug)]
struct TrackedJob {
    family: String,
    record: Arc<TrainingHistory>,
    /// Per GPU model, how many of the job's observations the family has already learned from.
    consumed: BTreeMap<Arc<str>, usize>,
    /// Gradient noise by progress.
    noise: Vec<(f64, GradientNoise)>,
    /// Progress per second between the last two records.
    rate: f64,
    /// The job's configuration, if it was running.
    running: Option<ConfigurationKey>,
    /// Start time and initial progress of an attempt whose start cost has not been measured yet.
    pending_start: Option<(u64, f64)>,
    /// The last resize or move that was learned from.
    last_change: Option<ResizeCost>,
}

impl TrackedJob {
    fn new(job: &Job, estimate: &JobEstimate, record: &Arc<TrainingHistory>) -> Self {
        Self {
            family: family_of(job),
            record: Arc::clone(record),
            consumed: BTreeMap::new(),
            noise: Vec::new(),
            rate: 0.0,
            running: None,
            pending_start: None,
            // Another leader may already have learned from this change.
            last_change: estimate.last_resize,
        }
    }

    /// Returns the start cost of the attempt that began at `started_ms`, once: the time until its first record, less
    /// the time that its progress took.
    fn take_start_cost_s(&mut self, started_ms: Option<u64>) -> Option<f64> {
        let (pending_ms, initial_work) = self.pending_start.take()?;
        if started_ms != Some(pending_ms) {
            return None;
        }
        let since_s = self.record.at_ms.saturating_sub(pending_ms) as f64 / 1000.0;
        Some(since_s - (self.record.progress - initial_work) / self.rate)
    }
}

/// GPU model, nodes, GPUs.
type ConfigurationKey = (String, u32, u32);

/// A job's predicted speed, remaining work and restart costs.
#[derive(Clone, Debug)]
pub struct WorkForecast {
    /// Goodput by configuration, in effective samples per second. `None` if the family has no model.
    pub speed: Option<Arc<dyn JobSpeed>>,
    /// Remaining work in effective samples.
    pub remaining_work: f64,
    /// Log standard deviation of the total work. Above 1 if no job of the family has finished.
    pub log_sd: f64,
    /// Actual progress per second divided by the goodput from `speed`.
    pub calibration: f64,
    /// Time from a start to the first progress. `None` if no start was observed in the family.
    pub start_s: Option<f64>,
    /// The family's version and the noise bucket. Two forecasts for a job with equal versions have the same `speed`.
    pub version: (u64, i64),
    /// Time that the running job loses when it shrinks, moves at the same size, or grows.
    pub change_s: [Option<f64>; 3],
}

/// Returns `None` unless the job runs on GPUs of a single model.
fn current_configuration(job: &Job, view: &ClusterSnapshot) -> Option<ConfigurationKey> {
    let attempt = job.attempt.as_ref()?;
    let mut nodes: BTreeMap<NodeId, u32> = BTreeMap::new();
    for task in &attempt.tasks {
        *nodes.entry(task.placement.node).or_default() += task.placement.gpus.len() as u32;
    }
    let model = |node: &NodeId| Some(&view.state.nodes.get(node)?.spec.gpus.first()?.model);
    let first = model(nodes.keys().next()?)?;
    let is_uniform = nodes.keys().all(|node| model(node) == Some(first));
    is_uniform.then(|| (first.to_string(), nodes.len() as u32, nodes.values().sum()))
}

/// Returns the job's `family` label, or else its user and its name without counters.
pub fn family_of(job: &Job) -> String {
    family_of_spec(&job.spec)
}

pub fn family_of_spec(spec: &berth_types::JobSpec) -> String {
    match spec.labels.get("family") {
        Some(family) => family.clone(),
        None => format!("{}/{}", spec.user, history::family_name(&spec.name)),
    }
}

impl FamilyPriors {
    /// Learns from the jobs that have progressed or completed since the previous snapshot.
    pub fn observe(&mut self, view: &ClusterSnapshot) {
        self.observe_ended_jobs(view);
        for (id, estimate) in view.estimates.iter() {
            if let Some(job) = view.state.jobs.get(id) {
                self.observe_job(job, estimate, view);
            }
        }
        if self.families.len() > MAX_FAMILIES {
            let mut last_seen: Vec<u64> = self.families.values().map(|f| f.last_seen).collect();
            last_seen.sort_unstable();
            let cutoff = last_seen[last_seen.len() / 2];
            self.families.retain(|_, family| family.last_seen > cutoff);
            self.dirty.retain(|name| self.families.contains_key(name));
        }
    }

    /// Stops tracking the jobs that have ended, and learns from those that completed.
    fn observe_ended_jobs(&mut self, view: &ClusterSnapshot) {
        let ended: Vec<(JobId, TrackedJob)> = self
            .tracked
            .extract_if(.., |id, _| !view.state.jobs.contains_key(id))
            .collect();
        if ended.is_empty() {
            return;
        }
        let newest = view.state.events.iter().rev().take(MAX_SEARCHED_EVENTS);
        let completed: BTreeMap<JobId, u64> = newest
            .filter(|event| JobEvent::Completed.matches(event))
            .filter_map(|event| Some((event.job?, event.at_ms)))
            .collect();
        for (id, tracked) in ended {
            if let Some(&at_ms) = completed.get(&id) {
                self.record_completion(&tracked, at_ms);
            }
        }
    }

    fn record_completion(&mut self, tracked: &TrackedJob, at_ms: u64) {
        // The job kept working after its last record, so extrapolate to its end.
        let since_s = at_ms.saturating_sub(tracked.record.at_ms) as f64 / 1000.0;
        let total = tracked.record.progress + tracked.rate * since_s;
        if total <= 0.0 {
            return;
        }
        let family = self.families.entry(tracked.family.clone()).or_default();
        self.dirty.insert(tracked.family.clone());
        // Welford's online update of the mean and variance.
        let (count, mean, squares) = &mut family.log_work_stats;
        *count += 1;
        let delta = total.ln() - *mean;
        *mean += delta / f64::from(*count);
        *squares += delta * (total.ln() - *mean);
    }

    fn observe_job(&mut self, job: &Job, estimate: &JobEstimate, view: &ClusterSnapshot) {
        let Some(record) = &estimate.history else {
            return;
        };
        self.clock += 1;
        let previous = self.tracked.get(&job.id);
        if previous.is_some_and(|previous| Arc::ptr_eq(&previous.record, record)) {
            return;
        }
        let mut tracked = previous
            .cloned()
            .unwrap_or_else(|| TrackedJob::new(job, estimate, record));
        let family = self.families.entry(tracked.family.clone()).or_default();
        family.last_seen = self.clock;
        if let Some(change) = estimate.last_resize
            && tracked.last_change != Some(change)
        {
            tracked.last_change = Some(change);
            family.learn_change(change);
        }

        let started_ms = job.attempt.as_ref().map(|attempt| attempt.started_ms);
        let running = if estimate.is_starting {
            tracked.pending_start = started_ms.map(|started_ms| (started_ms, record.progress));
            None
        } else {
            current_configuration(job, view)
        };
        let elapsed_ms = record.at_ms.saturating_sub(tracked.record.at_ms);
        let gained = record.progress - tracked.record.progress;
        if elapsed_ms > 0 && gained > 0.0 {
            tracked.rate = gained / (elapsed_ms as f64 / 1000.0);
            // The rate describes a configuration only if the job had it at both records.
            if running == tracked.running
                && let Some(configuration) = &running
            {
                family.calibrate(tracked.rate, configuration, record.noise);
                if let Some(start_s) = tracked.take_start_cost_s(started_ms) {
                    family.learn_start(start_s);
                }
            }
        }
        tracked.running = running;

        family.max_progress = family.max_progress.max(record.progress);
        let mut has_changed = record.max_batch > family.max_batch;
        family.max_batch = family.max_batch.max(record.max_batch);
        family.learn_noise(&mut tracked.noise, record.progress, record.noise);
        for (model, observations) in &record.models {
            let consumed = tracked.consumed.entry(model.gpu_model.clone()).or_default();
            // A GPU model without observations still contributes its batch limits.
            if observations.len() > *consumed || *consumed == 0 {
                has_changed |= family.learn(model, &observations[*consumed..]);
                *consumed = observations.len();
            }
        }
        if has_changed {
            self.version += 1;
            family.version = self.version;
            family.speeds.clear();
            self.dirty.insert(tracked.family.clone());
        }
        tracked.record = Arc::clone(record);
        self.tracked.insert(job.id, tracked);
    }

    /// Predicts from the true total work if a simulation supplies it, then from the job's own observations, then from
    /// its family.
    pub fn forecast(&mut self, job: &Job, estimate: Option<&JobEstimate>) -> WorkForecast {
        let record = estimate.and_then(|estimate| estimate.history.as_deref());
        let done = record.map_or(0.0, |record| record.progress);
        let job_noise = record.and_then(|record| record.noise);
        if let Some(total) = record.and_then(|record| record.total) {
            return WorkForecast {
                speed: estimate.and_then(|estimate| estimate.speed.clone()),
                remaining_work: (total - done).max(0.0),
                log_sd: 0.0,
                calibration: 1.0,
                start_s: None,
                change_s: [None; 3],
                // No family has this version, and any progress counts as a change of speed.
                version: (u64::MAX, done.to_bits() as i64),
            };
        }
        let Some(family) = self.families.get_mut(&family_of(job)) else {
            return WorkForecast {
                speed: None,
                // With nothing known, assume that the job is half done.
                remaining_work: done,
                log_sd: UNKNOWN_LOG_SD,
                calibration: 1.0,
                start_s: None,
                change_s: [None; 3],
                version: (0, 0),
            };
        };
        let noise = job_noise.or_else(|| family.noise_at(done));
        let (remaining_work, log_sd) = family.remaining_work(done);
        WorkForecast {
            speed: noise.and_then(|noise| family.speed(noise)),
            remaining_work,
            log_sd,
            calibration: family.calibration.unwrap_or(1.0),
            start_s: family.start_s,
            change_s: family.change_s,
            version: (family.version, noise.map_or(0, noise_bucket)),
        }
    }

    /// Appends the families that have changed to `updates`.
    pub(crate) fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) {
        // Families are far larger than other entries, so the batch is smaller.
        for _ in 0..learned_state::MAX_EXPORT_BATCH / 16 {
            let Some(name) = self.dirty.pop_first() else {
                break;
            };
            if let Some(family) = self.families.get(&name) {
                updates.push(learned_state::encode_entry(STATE_SUBJECT, &name, family));
            }
        }
    }

    pub(crate) fn restore_state(&mut self, state: &LearnedState) {
        for (name, mut family) in learned_state::decode_entries::<FamilyPrior>(state, STATE_SUBJECT)
        {
            self.version += 1;
            self.clock = self.clock.max(family.last_seen);
            family.version = self.version;
            self.families.insert(name.to_owned(), family);
        }
    }

    /// Drops the tracked jobs, so that the priors can seed another cluster.
    pub fn without_jobs(mut self) -> Self {
        self.tracked.clear();
        self
    }
}

/// Buckets the ratio of gradient variance to squared norm, which alone determines the benefit of larger batches.
fn noise_bucket(noise: GradientNoise) -> i64 {
    // The bounds keep the logarithm finite.
    let ratio = noise.variance / noise.squared_norm.max(1e-300);
    (ratio.clamp(1e-9, 1e15).ln() * NOISE_BUCKETS_PER_E).round() as i64
}

impl WorkForecast {
    /// Returns the cost of a size change in `direction`. An unobserved direction is assumed to cost as much as the most
    /// expensive observed one.
    pub fn switch_cost_s(&self, direction: Ordering) -> Option<f64> {
        let highest = || self.change_s.into_iter().flatten().reduce(f64::max);
        self.change_s[direction_index(direction)].or_else(highest)
    }
}

fn direction_index(direction: Ordering) -> usize {
    match direction {
        Ordering::Less => 0,
        Ordering::Equal => 1,
        Ordering::Greater => 2,
    }
}

/// Moves an exponential moving average towards `sample`. The first sample initialises it.
fn update_average(average: &mut Option<f64>, sample: f64, weight: f64) {
    let average = average.get_or_insert(sample);
    *average += weight * (sample - *average);
}

impl FamilyPrior {
    /// Adds observations, and returns whether the family's speeds have changed.
    fn learn(&mut self, model: &GpuSpeedModel, observations: &[StepObservation]) -> bool {
        let existing = self
            .models
            .iter()
            .position(|m| m.model.gpu_model == model.gpu_model);
        let index = existing.unwrap_or_else(|| {
            let model = GpuSpeedModel {
                fitted: None,
                ..model.clone()
            };
            self.models.push(GpuObservations {
                model,
                observations: Vec::new(),
                fitted: 0,
            });
            self.models.len() - 1
        });
        let GpuObservations {
            model: stored,
            observations: history,
            fitted,
        } = &mut self.models[index];
        let mut has_changed =
            existing.is_none() || stored.limits.max_global < model.limits.max_global;
        stored.limits.max_global = stored.limits.max_global.max(model.limits.max_global);
        for new in observations {
            let same = |o: &StepObservation| {
                (o.nodes, o.workers, o.samples) == (new.nodes, new.workers, new.samples)
            };
            if history.len() < MAX_OBSERVATIONS && !history.iter().any(same) {
                history.push(*new);
            }
        }
        // Refit only after growth by an eighth, since each further observation changes less.
        if history.len() > *fitted + *fitted / 8 {
            stored.fitted = fit_throughput(history);
            *fitted = history.len();
            has_changed = true;
        }
        has_changed
    }

    /// Compares a measured progress `rate` with the modelled goodput of the configuration `key`.
    fn calibrate(&mut self, rate: f64, key: &ConfigurationKey, noise: Option<GradientNoise>) {
        let (gpu_model, nodes, workers) = key;
        let configuration = WorkerConfiguration {
            gpu_model,
            nodes: *nodes,
            workers: *workers,
        };
        if let Some(noise) = noise
            && let Some(speed) = self.speed(noise)
            && let Some(goodput) = speed.goodput(&configuration)
            && goodput > 0.0
        {
            update_average(&mut self.calibration, rate / goodput, CALIBRATION_WEIGHT);
        }
    }

    /// Adds a point to a job's noise `curve`. The family keeps the curve that reaches furthest.
    fn learn_noise(
        &mut self,
        curve: &mut Vec<(f64, GradientNoise)>,
        done: f64,
        noise: Option<GradientNoise>,
    ) {
        if let Some(noise) = noise
            && curve.last().is_none_or(|&(_, last)| last != noise)
            && curve.len() < MAX_NOISE_POINTS
        {
            curve.push((done, noise));
        }
        // An empty curve ranks below one that ends at progress 0.
        let reach = |points: &[(f64, GradientNoise)]| points.last().map_or(-1.0, |&(done, _)| done);
        if reach(curve) > reach(&self.noise) {
            self.noise.clone_from(curve);
        }
    }

    fn learn_change(&mut self, change: ResizeCost) {
        let seconds = (change.cost_ms as f64 / 1000.0).min(MAX_START_S);
        let average = &mut self.change_s[direction_index(change.direction)];
        update_average(average, seconds, START_COST_WEIGHT);
    }

    fn learn_start(&mut self, start_s: f64) {
        let start_s = start_s.clamp(0.0, MAX_START_S);
        update_average(&mut self.start_s, start_s, START_COST_WEIGHT);
    }

    fn noise_at(&self, done: f64) -> Option<GradientNoise> {
        let after = self.noise.partition_point(|&(at, _)| at <= done);
        let &(_, noise) = self.noise.get(after.saturating_sub(1))?;
        Some(noise)
    }

    /// Returns the family's speed model at `noise`, or `None` if no job has been observed running.
    fn speed(&mut self, noise: GradientNoise) -> Option<Arc<dyn JobSpeed>> {
        if !self.models.iter().any(|entry| entry.model.fitted.is_some()) {
            return None;
        }
        let bucket = noise_bucket(noise);
        if let Some(cached) = self.speeds.get(&bucket) {
            return Some(Arc::clone(cached) as Arc<dyn JobSpeed>);
        }
        let models = self.models.iter().map(|entry| {
            let mut model = entry.model.clone();
            model.limits.max_global = model.limits.max_global.max(self.max_batch);
            model
        });
        let model = SpeedModel {
            models: models.collect(),
            any_gpu: None,
            noise: Some(GradientNoise {
                squared_norm: 1.0,
                variance: (bucket as f64 / NOISE_BUCKETS_PER_E).exp(),
            }),
            requested_batch: self.max_batch,
        };
        if self.speeds.len() >= MAX_CACHED_MODELS {
            self.speeds.clear();
        }
        let goodputs = Mutex::default();
        let speed = Arc::new(CachedSpeedModel { model, goodputs });
        self.speeds.insert(bucket, Arc::clone(&speed));
        Some(speed)
    }

    /// Returns the remaining work of a job that has `done` this much, and the log standard deviation of its total work.
    fn remaining_work(&self, done: f64) -> (f64, f64) {
        let (count, mean, squares) = self.log_work_stats;
        if count == 0 {
            // No job of the family has finished, so assume as much work again as the longest run has done.
            return (self.max_progress.max(done), UNKNOWN_LOG_SD);
        }
        let sd = (squares / f64::from(count)).sqrt()
            + 1.0 / f64::from(count).sqrt() * SMALL_SAMPLE_LOG_SD;
        let typical_total = mean.exp();
        // A job beyond both three standard deviations and twice the typical total is unlike its family, and is assumed
        // to need its excess once more.
        let excess = done - typical_total * (3.0 * sd).exp().max(2.0);
        let remaining = (typical_total - done).max(done * MIN_REMAINING_FRACTION);
        (remaining.max(excess).max(1e-9), sd)
    }
}
