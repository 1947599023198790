//! Derives each [`JobEstimate`] on the leader from progress reports, in the same form as the workload simulator
//! publishes.
//!
//! Rank 0 reports for its gang. Its progress over an interval without pauses is one [`StepObservation`] of the current
//! configuration. A throughput model is fitted to the observations on each GPU model, and the reported batch statistics
//! give the benefit of more workers. A job that reports neither samples nor batches gets no estimate.
//!
//! Nothing here is replicated. A new leader has an estimate for a running job after two measurement intervals, and for
//! a pending job once it has run again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::{Job, State};
use berth_types::{
    Attempt, AttemptEnd, BatchSizeReport, Epoch, JobId, MILLI, Rank, StepTimes, TaskProgress,
};

use super::gpu_speeds::RelativeGpuSpeeds;
use super::{JobEstimate, JobEstimates, JobSpeed, ResizeCost, TrainingHistory};
use crate::goodput::{
    BatchLimits, GpuSpeedModel, GradientNoise, ObservedThroughput, SpeedModel, StepObservation,
    fit_throughput,
};

/// Minimum length of a measurement, in time and in steps. An attempt's first measurement is discarded as warm-up.
const MIN_INTERVAL_MS: u64 = 10_000;
const MIN_INTERVAL_STEPS: u64 = 10;
/// Start-up time assumed until one is measured.
const DEFAULT_STARTUP_MS: u64 = 30_000;
/// After this long a job no longer counts as starting, since it may have stopped reporting.
const MAX_STARTUP_MS: u64 = 600_000;
/// An attempt that starts within this time of the previous one's end is taken not to have queued.
const IMMEDIATE_RESTART_MS: u64 = 2_000;
/// An inferred global batch size counts as changed only if it deviates by more than this fraction.
const BATCH_TOLERANCE: f64 = 0.01;

/// Maintains estimates for all jobs that report progress.
#[derive(Debug, Default)]
pub struct JobEstimator {
    /// When this leader took over. The start-up time of earlier attempts is unknown.
    since_ms: u64,
    jobs: BTreeMap<JobId, JobTracker>,
    /// Jobs whose estimate may be outdated: they have reported, have a new attempt, or are starting.
    stale: BTreeSet<JobId>,
    speeds: RelativeGpuSpeeds,
    estimates: JobEstimates,
}

/// The measurement state of one job.
#[derive(Debug, Default)]
struct JobTracker {
    /// The generation of the attempt in `epoch`. It increases whenever the workers regroup without a restart.
    generation: u32,
    /// Number of workers in that generation.
    size: usize,
    last_resize: Option<ResizeCost>,
    /// The attempt that reported last.
    epoch: Epoch,
    layout: Option<GpuLayout>,
    batch: Option<BatchSizeReport>,
    /// Samples per step over all workers.
    global_batch: f64,
    max_global_batch: f64,
    step: u64,
    /// The latest sample count. `progress` is the same count, weighted by statistical efficiency.
    samples: f64,
    progress: f64,
    /// The time of the latest report.
    at_ms: u64,
    /// The start of the measurement in progress. If `None`, the next report begins one.
    interval_start: Option<ProgressPoint>,
    /// True once this generation's first measurement has been discarded.
    is_warm: bool,
    /// The time from the latest attempt's start to its first report.
    startup_ms: Option<u64>,
    /// Measurements by GPU model.
    profiles: BTreeMap<Arc<str>, ObservedThroughput>,
    /// The cached speed model. Set to `None` when its inputs change, so that the next estimate rebuilds it.
    speed: Option<Arc<dyn JobSpeed>>,
    /// True if there are changes that the published estimate lacks.
    is_dirty: bool,
    is_starting: bool,
}

/// An allocation in which each worker has one whole GPU of the same model.
#[derive(Clone, Debug)]
struct GpuLayout {
    gpu_model: Arc<str>,
    nodes: u32,
    workers: u32,
}

/// A job's counters at the start or end of a measurement.
#[derive(Clone, Copy, Debug)]
struct ProgressPoint {
    at_ms: u64,
    step: u64,
    samples: f64,
    times: Option<StepTimes>,
}

impl JobEstimator {
    /// Creates the estimator of a leader that takes over at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self {
            since_ms: now_ms,
            ..Self::default()
        }
    }

    /// Records a progress report from a rank of the job's current attempt.
    pub fn record_progress(
        &mut self,
        now_ms: u64,
        state: &State,
        job: &Job,
        rank: Rank,
        report: &TaskProgress,
    ) {
        let Some(attempt) = job.attempt.as_deref() else {
            return;
        };
        let is_measurable = report.samples > 0 || report.batch.is_some();
        if attempt.member_rank(rank) != Some(0) || !is_measurable {
            return;
        }
        let tracker = self.jobs.entry(job.id).or_default();
        self.stale.insert(job.id);
        // While the workers regroup, a report belongs to neither the old nor the new size.
        if let Some(generation) = job.generation()
            && generation.is_forming
        {
            return;
        }

        if let Some(cost) = tracker.resize_cost(job, attempt, now_ms) {
            tracker.last_resize = Some(cost);
        }
        let is_new_attempt = tracker.epoch != attempt.epoch;
        if is_new_attempt && attempt.started_ms >= self.since_ms {
            tracker.startup_ms = Some(now_ms.saturating_sub(attempt.started_ms));
        }
        let (generation, _) = attempt.generation_and_size();
        if is_new_attempt || tracker.generation != generation {
            tracker.begin_generation(attempt, GpuLayout::from_attempt(attempt, state));
        }

        let Some((gpu_model, observation)) = tracker.record_progress(now_ms, report) else {
            return;
        };
        let profile = tracker.profiles.entry(Arc::clone(&gpu_model)).or_default();
        if profile.record(observation, fit_throughput) {
            tracker.speed = None;
            self.speeds.record(&gpu_model, &tracker.profiles);
        }
    }

    /// Marks a job's estimate as stale after an attempt has started or ended.
    pub fn on_attempt_changed(&mut self, job: JobId) {
        if self.jobs.contains_key(&job) {
            self.stale.insert(job);
        }
    }

    pub fn remove_job(&mut self, job: JobId) {
        if self.jobs.remove(&job).is_some() {
            self.stale.remove(&job);
            self.estimates.remove(&job);
        }
    }

    /// Returns the current estimates. The entries of unchanged jobs are shared with the previous result.
    pub fn estimates(&mut self, now_ms: u64, state: &State) -> JobEstimates {
        if !self.jobs.is_empty() && self.speeds.refresh(state) {
            for (id, tracker) in &mut self.jobs {
                tracker.speed = None;
                tracker.is_dirty = true;
                self.stale.insert(*id);
            }
        }
        // A starting job stays stale, since it can stop counting as starting without any report.
        self.stale.retain(|id| {
            let (Some(tracker), Some(job)) = (self.jobs.get_mut(id), state.job(*id)) else {
                return false;
            };
            let is_starting = tracker.is_starting(now_ms, job);
            if tracker.is_dirty || is_starting != tracker.is_starting {
                tracker.is_dirty = false;
                tracker.is_starting = is_starting;
                self.estimates
                    .insert(*id, Arc::new(tracker.estimate(job, &self.speeds)));
            }
            is_starting
        });
        self.estimates.clone()
    }
}

impl GpuLayout {
    /// Returns `None` if workers share GPUs, have several, or mix models, since such measurements would not generalise.
    fn from_attempt(attempt: &Attempt, state: &State) -> Option<Self> {
        let mut nodes = Vec::new();
        let mut gpu_model: Option<&str> = None;
        let (_, workers) = attempt.generation_and_size();
        for task in attempt.workers().take(workers) {
            let [share] = task.placement.gpus.as_slice() else {
                return None;
            };
            let node = state.nodes.get(&task.placement.node)?;
            let model = &*node.spec.gpus.get(usize::from(share.gpu))?.model;
            let first_model = *gpu_model.get_or_insert(model);
            if share.milligpu != MILLI || model != first_model {
                return None;
            }
            nodes.push(node.id);
        }
        nodes.sort_unstable();
        nodes.dedup();
        Some(Self {
            gpu_model: gpu_model?.into(),
            nodes: u32::try_from(nodes.len()).ok()?,
            workers: u32::try_from(workers).ok()?,
        })
    }
}

impl JobTracker {
    fn begin_generation(&mut self, attempt: &Attempt, layout: Option<GpuLayout>) {
        self.epoch = attempt.epoch;
        (self.generation, self.size) = attempt.generation_and_size();
        self.layout = layout;
        self.interval_start = None;
        self.is_warm = false;
    }

    /// Returns the cost of a resize or move since the previous report, unless the job queued in between.
    fn resize_cost(&self, job: &Job, attempt: &Attempt, at_ms: u64) -> Option<ResizeCost> {
        let (generation, size) = attempt.generation_and_size();
        let cost_ms = if self.epoch == attempt.epoch {
            if generation == self.generation {
                return None;
            }
            job.generation()?.pause_ms?
        } else {
            let previous = job.past.last().filter(|past| past.epoch == self.epoch)?;
            let has_waited = attempt.started_ms > previous.ended_ms + IMMEDIATE_RESTART_MS;
            let was_planned = matches!(previous.end, AttemptEnd::Evicted { .. });
            if has_waited || !was_planned {
                return None;
            }
            at_ms.saturating_sub(previous.ended_ms)
        };
        Some(ResizeCost {
            direction: size.cmp(&self.size),
            cost_ms,
            at_ms,
        })
    }

    /// Records a report. Returns the GPU model and the observation if this completes a measurement.
    fn record_progress(
        &mut self,
        now_ms: u64,
        report: &TaskProgress,
    ) -> Option<(Arc<str>, StepObservation)> {
        self.is_dirty = true;
        let workers = self.layout.as_ref().map_or(1, |layout| layout.workers);
        if let Some(batch) = report.batch {
            if self.batch != Some(batch) {
                self.batch = Some(batch);
                self.speed = None;
            }
            self.set_global_batch(batch.global(workers) as f64);
        }
        let samples = match report.samples {
            // Without a sample count, assume that each new step used the current batch size.
            0 => (self.samples + (report.step as f64 - self.step as f64) * self.global_batch)
                .max(0.0),
            samples => samples as f64,
        };
        self.step = report.step;
        self.update_progress(samples);
        self.at_ms = now_ms;

        let current = ProgressPoint {
            at_ms: now_ms,
            step: report.step,
            samples,
            times: report.times,
        };
        // A pause, such as for a checkpoint, would distort the step time.
        if report.pause_ms.is_some() {
            self.interval_start = None;
            return None;
        }
        let start = *self.interval_start.get_or_insert(current);
        let steps = report.step.saturating_sub(start.step);
        if steps < MIN_INTERVAL_STEPS || now_ms < start.at_ms + MIN_INTERVAL_MS {
            return None;
        }
        self.interval_start = Some(current);
        if !self.is_warm {
            self.is_warm = true;
            return None;
        }
        let layout = self.layout.clone()?;
        let observation = self.observation(&layout, &start, &current)?;
        Some((layout.gpu_model, observation))
    }

    /// Adds new samples, weighted by statistical efficiency. If the count went back, a restart has lost that part of
    /// the progress.
    fn update_progress(&mut self, samples: f64) {
        if self.samples == 0.0 {
            self.progress = samples;
        } else if samples < self.samples {
            self.progress *= samples / self.samples;
        } else {
            let scale = self.global_batch / f64::from(self.batch_limits().initial);
            let efficiency = if scale > 1.0 {
                self.noise().gain(scale) / scale
            } else {
                1.0
            };
            self.progress += (samples - self.samples) * efficiency;
        }
        self.samples = samples;
    }

    /// Sets the global batch size, restarting the measurement if it changed.
    fn set_global_batch(&mut self, global_batch: f64) {
        if global_batch > 0.0 && global_batch != self.global_batch {
            self.global_batch = global_batch;
            self.max_global_batch = self.max_global_batch.max(global_batch);
            self.interval_start = None;
            self.speed = None;
        }
    }

    /// Returns the mean step between two points, or `None` if the reported numbers are inconsistent. For a job that
    /// reports no batch size, also updates `global_batch` from its sample counts.
    fn observation(
        &mut self,
        layout: &GpuLayout,
        from: &ProgressPoint,
        to: &ProgressPoint,
    ) -> Option<StepObservation> {
        let steps = to.step.saturating_sub(from.step) as f64;
        if self.batch.is_none_or(|batch| batch.local == 0) {
            let global_batch = ((to.samples - from.samples) / steps).round();
            // Small deviations come from work by only some of the workers, which is not a step of the gang.
            let is_new = (global_batch / self.global_batch.max(1.0) - 1.0).abs() > BATCH_TOLERANCE;
            if is_new {
                self.set_global_batch(global_batch);
            }
        }

        let accumulated = self.batch.map_or(0, |batch| batch.accumulated);
        let micro_batches = f64::from(accumulated) + 1.0;
        let samples = (self.global_batch / f64::from(layout.workers) / micro_batches).round();
        let measured_s = to.at_ms.saturating_sub(from.at_ms) as f64 / 1e3 / steps;
        let (total_s, compute_s) = match (from.times, to.times) {
            (Some(from), Some(to)) => {
                let spent_s = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e6 / steps;
                let compute_s =
                    spent_s(from.compute_us, to.compute_us) + spent_s(from.input_us, to.input_us);
                (spent_s(from.total_us, to.total_us), compute_s)
            }
            // Without reported step times, treat the whole step as computation.
            _ => (measured_s, measured_s),
        };
        let is_valid = 0.0 < compute_s && compute_s <= total_s && samples >= 1.0;
        let synchronise_s = total_s - compute_s;
        is_valid.then(|| StepObservation {
            nodes: layout.nodes,
            workers: layout.workers,
            samples: samples as u32,
            step_s: compute_s / micro_batches + synchronise_s,
            synchronise_s,
        })
    }

    /// Returns the allowed batch sizes. A job that reports no limits keeps its current size.
    fn batch_limits(&self) -> BatchLimits {
        let batch = self.batch.unwrap_or_default();
        let current = (self.global_batch.round() as u32).max(1);
        let initial = if batch.initial_global > 0 {
            batch.initial_global
        } else {
            current
        };
        let max_global = batch.max_global.max(initial);
        BatchLimits {
            initial,
            max_global,
            min_local: 1,
            max_local: if batch.max_local > 0 {
                batch.max_local
            } else {
                max_global
            },
            fixed: max_global == initial,
        }
    }

    /// Returns the gradient statistics. Without a reported noise scale, larger batches gain nothing.
    fn noise(&self) -> GradientNoise {
        let scale = self.batch.map_or(0, |batch| batch.noise_scale);
        // Only the ratio of the two fields matters.
        GradientNoise {
            squared_norm: 1.0,
            variance: scale as f64 / f64::from(self.batch_limits().initial),
        }
    }

    /// True while the job's latest attempt has not reported yet.
    fn is_starting(&self, now_ms: u64, job: &Job) -> bool {
        let attempt = job.attempt.as_ref();
        attempt.is_some_and(|attempt| {
            attempt.epoch != self.epoch && now_ms < attempt.started_ms + MAX_STARTUP_MS
        })
    }

    fn estimate(&mut self, job: &Job, speeds: &RelativeGpuSpeeds) -> JobEstimate {
        let limits = self.batch_limits();
        let noise = self.noise();
        let models = speeds.models().map(|(gpu_model, info)| {
            let profile = self.profiles.get(gpu_model).cloned().unwrap_or_default();
            let model = GpuSpeedModel {
                gpu_model: Arc::clone(gpu_model),
                gpus_per_node: info.gpus_per_node,
                limits,
                single_gpu: info.speed,
                fitted: profile.fitted,
            };
            (model, profile.observations)
        });
        let models: Vec<(GpuSpeedModel, Arc<Vec<StepObservation>>)> = models.collect();
        let max_observed = self
            .profiles
            .values()
            .map(ObservedThroughput::max_workers)
            .max()
            .unwrap_or(0);
        if self.speed.is_none() && max_observed > 0 {
            let fitted = models.iter().find_map(|(model, _)| model.fitted);
            self.speed = Some(Arc::new(SpeedModel {
                models: models.iter().map(|(model, _)| model.clone()).collect(),
                any_gpu: fitted.map(|fitted| (fitted, limits)),
                noise: Some(noise),
                requested_batch: limits.initial,
            }));
        }
        JobEstimate {
            duration: None,
            speed: self.speed.clone(),
            restart_ms: self.startup_ms.unwrap_or(DEFAULT_STARTUP_MS),
            checkpoints_on_stop: !job.checkpoints.is_empty() && job.spec.grace_ms > 0,
            is_resize_safe: false,
            // As in the workload simulator, a job may grow to at most twice the largest size measured.
            max_workers: max_observed.saturating_mul(2).min(limits.max_global),
            restarts: job.epoch.0.saturating_sub(1),
            is_starting: self.is_starting,
            last_resize: self.last_resize,
            history: Some(Arc::new(TrainingHistory {
                progress: self.progress,
                total: None,
                at_ms: self.at_ms,
                noise: Some(noise),
                models,
                max_batch: (self.max_global_batch as u32).max(limits.max_global),
            })),
        }
    }
}
