//! Simulates an adaptive job: it loads, trains epoch by epoch, tunes its batch size and reports observations.
//!
//! The stepping rules are those of the Sia artifact's simulator (Jayaram Subramanya et al., SOSP 2023): an epoch takes
//! whole seconds; the batch size is tuned after each epoch and whenever the job is advanced; a change of shape or GPU
//! model costs a fixed restart time, during which GPUs stay allocated; an eviction loses no work.
//!
//! One rule is added: a sudden node failure rolls the job back to the start of its epoch.

use std::sync::Arc;

use berth_planner::estimate::{JobEstimate, JobSpeed, ResizeCost, TrainingHistory};
use berth_planner::goodput::{GradientNoise, LocalBatch, ObservedThroughput, StepObservation};
use berth_types::{GoodputLedger, TimeClass};

use super::estimate::{
    AdaptiveSpeedEstimate, all_observations, learned_model, requested_batch, tuned_batch,
};
use super::model::{AdaptiveModel, BatchTuning, SpeedKnowledge};
use super::profile::StepTimeCurve;
use crate::workload_sim::AttemptHandover;
use crate::workload_sim::behaviour::{JobBehaviour, SimAllocation, SimJobExit, SimStopReason};
use crate::workload_sim::trace::RecordedEnd;

/// A job's placement, with the step times that apply to it.
#[derive(Clone, Debug)]
struct ProfiledPlacement {
    /// Index of the GPU model among the application's profiles.
    model: usize,
    /// In node order.
    gpus_per_node: Vec<u32>,
    /// Step times on this placement. `None` if it is outside the measured range, in which case the job makes no
    /// progress.
    curve: Option<Arc<StepTimeCurve>>,
    /// See [`SimAllocation::network_slowdown`].
    network_slowdown: f64,
}

/// The state of an adaptive job across all its attempts.
#[derive(Debug)]
pub(super) struct AdaptiveJob {
    spec: AdaptiveModel,
    /// In equivalent updates at the initial batch size.
    progress: f64,
    epoch: usize,
    /// Kept after an eviction, so that the next start can tell whether the shape has changed.
    placement: Option<ProfiledPlacement>,
    batch: LocalBatch,
    /// Fraction of full speed at which the GPUs run.
    speed_factor: f64,
    running: bool,
    ended: bool,
    /// The time up to which the job has been simulated.
    at_ms: u64,
    /// Remaining start-up time.
    loading_ms: u64,
    spent: GoodputLedger,
    /// Productive time in the current epoch and attempt.
    epoch_ms: u64,
    /// `None` until the first start.
    restarts: Option<u32>,
    /// The largest global batch size used so far.
    max_batch: u32,
    /// Observations by GPU model, in the order of the application's profiles.
    by_model: Vec<ObservedThroughput>,
    /// Observations from all GPU models together, for [`BatchTuning::Pooled`].
    pooled: ObservedThroughput,
    noise: Option<GradientNoise>,
    /// The published speed model. Cleared when a new observation makes it stale.
    speed: Option<Arc<dyn JobSpeed>>,
    estimate_changed: bool,
    last_resize: Option<ResizeCost>,
}

impl AdaptiveJob {
    pub(super) fn new(spec: AdaptiveModel) -> Self {
        let profiles = &spec.application.profiles;
        let by_model = match spec.knowledge {
            SpeedKnowledge::Seeded => profiles.iter().map(|p| all_observations(p)).collect(),
            SpeedKnowledge::Learned | SpeedKnowledge::Oracle => {
                vec![ObservedThroughput::default(); profiles.len()]
            }
        };
        Self {
            progress: 0.0,
            epoch: 0,
            placement: None,
            batch: LocalBatch {
                samples: 1,
                accumulated: 0,
            },
            speed_factor: 1.0,
            running: false,
            ended: false,
            at_ms: 0,
            loading_ms: 0,
            spent: GoodputLedger::default(),
            epoch_ms: 0,
            restarts: None,
            max_batch: 0,
            by_model,
            pooled: ObservedThroughput::default(),
            noise: None,
            speed: None,
            estimate_changed: true,
            spec,
            last_resize: None,
        }
    }

    /// Chooses the batch size for the current placement.
    fn tune_batch(&mut self) {
        let Some(placement) = &self.placement else {
            return;
        };
        let profile = &self.spec.application.profiles[placement.model];
        let observed = match self.spec.tuning {
            BatchTuning::Pooled => &self.pooled,
            BatchTuning::PerModel | BatchTuning::Fixed => &self.by_model[placement.model],
        };
        let batch = match self.spec.tuning {
            BatchTuning::Fixed => requested_batch(&self.spec, profile, &placement.gpus_per_node),
            BatchTuning::PerModel | BatchTuning::Pooled => tuned_batch(
                &self.spec,
                profile,
                &placement.gpus_per_node,
                observed.fitted.zip(self.noise),
            ),
        };
        if let Some(batch) = batch {
            self.batch = batch;
        }
    }

    /// The current progress per second, with what the job would observe. `None` if it makes no progress.
    fn goodput(&self) -> Option<(f64, StepObservation, GradientNoise)> {
        let placement = self.placement.as_ref()?;
        let mut time = placement.curve.as_ref()?.at(self.batch.samples)?;
        time.step_s += time.synchronise_s * (placement.network_slowdown - 1.0);
        time.synchronise_s *= placement.network_slowdown;
        let workers = placement.gpus_per_node.iter().sum();
        let iteration_s = time.iteration_s(self.batch);
        let application = &self.spec.application;
        let noise = application.noise_at(self.batch.global(workers), self.epoch)?;
        let goodput = application.goodput(iteration_s, workers, self.batch, self.epoch);
        let observation = StepObservation {
            nodes: placement.gpus_per_node.len() as u32,
            workers,
            samples: self.batch.samples,
            step_s: time.step_s,
            synchronise_s: time.synchronise_s,
        };
        let goodput = goodput * self.speed_factor;
        (goodput > 0.0).then_some((goodput, observation, noise))
    }

    fn observe(&mut self, observation: StepObservation, noise: GradientNoise) {
        let global = self.batch.global(observation.workers) as u32;
        self.max_batch = self.max_batch.max(global);
        let mut changed = self.noise != Some(noise);
        self.noise = Some(noise);
        if let Some(placement) = &self.placement {
            let observed = match self.spec.tuning {
                BatchTuning::Pooled => &mut self.pooled,
                BatchTuning::PerModel | BatchTuning::Fixed => &mut self.by_model[placement.model],
            };
            let fits = &self.spec.application.fit_cache;
            changed |= observed.record(observation, |observed| fits.fit(observed));
        }
        if changed {
            self.speed = None;
            self.estimate_changed = true;
        }
    }

    /// Time to the end of the epoch at `goodput`, rounded to whole seconds but at least 1 ms.
    fn epoch_left_ms(&self, goodput: f64) -> u64 {
        let left = self.spec.application.epoch_start(self.epoch + 1) - self.progress;
        let seconds = (left / goodput).max(0.0).round_ties_even();
        ((seconds * 1000.0) as u64).max(1)
    }

    /// Trains for `left_ms`, after start-up. Returns whether the job has finished.
    fn train(&mut self, mut left_ms: u64) -> bool {
        while left_ms > 0 {
            let Some((goodput, observation, noise)) = self.goodput() else {
                self.spent[TimeClass::Idle] += left_ms;
                self.at_ms += left_ms;
                return false;
            };
            self.observe(observation, noise);
            let epoch_left_ms = self.epoch_left_ms(goodput);
            if left_ms < epoch_left_ms {
                self.progress += goodput * left_ms as f64 / 1000.0;
                self.add_productive_time(left_ms);
                left_ms = 0;
            } else {
                self.add_productive_time(epoch_left_ms);
                left_ms -= epoch_left_ms;
                self.epoch += 1;
                self.epoch_ms = 0;
                self.progress = self.spec.application.epoch_start(self.epoch);
                if self.epoch >= self.spec.application.epoch_ends.len() {
                    // With fixed rounds, a finished job holds its GPUs until the round ends.
                    self.spent[TimeClass::Idle] += left_ms;
                    return true;
                }
            }
            self.tune_batch();
        }
        false
    }

    fn add_productive_time(&mut self, ms: u64) {
        self.estimate_changed = true;
        self.at_ms += ms;
        self.epoch_ms += ms;
        self.spent[TimeClass::Productive] += ms;
    }

    /// The progress and observations that the job reports to the scheduler.
    fn training_record(&self) -> TrainingHistory {
        let application = &self.spec.application;
        let initial_batch = f64::from(application.initial_batch());
        let models = application.profiles.iter().zip(&self.by_model);
        let total = match self.spec.knowledge {
            SpeedKnowledge::Oracle => application.epoch_ends.last(),
            SpeedKnowledge::Learned | SpeedKnowledge::Seeded => None,
        };
        TrainingHistory {
            progress: self.progress * initial_batch,
            total: total.map(|total| total * initial_batch),
            at_ms: self.at_ms,
            noise: self.noise,
            models: models
                .map(|(profile, observed)| {
                    let observations = Arc::clone(&observed.observations);
                    (learned_model(&self.spec, profile, observed), observations)
                })
                .collect(),
            max_batch: self.max_batch,
        }
    }

    /// The most workers to try next: twice the largest count observed on any GPU model.
    fn worker_limit(&self) -> u32 {
        let profiles = self.spec.application.profiles.iter();
        let limits = profiles.zip(&self.by_model).map(|(profile, observed)| {
            let observed = observed.max_workers().max(self.pooled.max_workers());
            let by_batch = self.spec.application.max_batch() / profile.min_local_batch.max(1);
            let limit = match self.spec.knowledge {
                SpeedKnowledge::Oracle => u32::MAX,
                SpeedKnowledge::Learned | SpeedKnowledge::Seeded => {
                    observed.saturating_mul(2).max(1)
                }
            };
            limit.min(self.spec.max_workers).min(by_batch)
        });
        limits.max().unwrap_or(0)
    }
}

impl JobBehaviour for AdaptiveJob {
    fn on_start(&mut self, allocation: &SimAllocation, now_ms: u64) {
        let application = &self.spec.application;
        let gpus_per_node: Vec<u32> = allocation.gpus_per_node().collect();
        // Training is synchronous, so the slowest GPU model sets the step rate.
        let models = allocation.nodes.iter().filter(|node| node.gpus > 0);
        let models = models.filter_map(|node| application.profile_index(&node.gpu_model));
        let speed = |&model: &usize| application.profiles[model].single_gpu_throughput();
        let slowest = models.min_by(|a, b| speed(a).total_cmp(&speed(b)));
        let next = slowest.map(|model| ProfiledPlacement {
            model,
            curve: application.profiles[model].curve(&gpus_per_node),
            gpus_per_node,
            network_slowdown: allocation.network_slowdown,
        });

        let keeps_shape = self
            .placement
            .as_ref()
            .zip(next.as_ref())
            .is_some_and(|(old, new)| {
                old.model == new.model
                    && old.gpus_per_node == new.gpus_per_node
                    && old.network_slowdown == new.network_slowdown
            });
        // A job that had to wait between attempts pays for a restart, even in the same shape.
        let is_free_move =
            self.spec.free_moves && keeps_shape && self.at_ms == now_ms && !self.ended;
        if !is_free_move || self.restarts.is_none() {
            self.placement = next;
            self.loading_ms = application.restart_ms;
            self.restarts = Some(self.restarts.map_or(0, |restarts| restarts + 1));
            self.tune_batch();
        }
        self.running = true;
        self.speed_factor = 1.0;
        self.at_ms = now_ms;
        self.spent = GoodputLedger::default();
        self.epoch_ms = 0;
        self.estimate_changed = true;
    }

    fn on_handover(&mut self, handover: AttemptHandover, now_ms: u64) {
        // A free move has no start-up time to shorten.
        if self.loading_ms > 0 {
            let resize = handover.cost(self.loading_ms, self.spec.application.state_bytes, now_ms);
            self.loading_ms = resize.cost_ms;
            self.last_resize = Some(resize);
        }
    }

    fn due_ms(&self) -> Option<u64> {
        if !self.running || self.ended {
            return None;
        }
        let (goodput, ..) = self.goodput()?;
        // The job is due when start-up ends, which changes its estimate, and then at each epoch's end.
        let ms = match self.loading_ms {
            0 => self.epoch_left_ms(goodput),
            loading_ms => loading_ms,
        };
        Some(self.at_ms + ms)
    }

    fn advance(&mut self, now_ms: u64) -> Option<SimJobExit> {
        if !self.running || self.ended {
            return None;
        }
        let left_ms = now_ms.saturating_sub(self.at_ms);
        let loading_ms = self.loading_ms.min(left_ms);
        if loading_ms > 0 {
            self.loading_ms -= loading_ms;
            self.estimate_changed |= self.loading_ms == 0;
            self.spent[TimeClass::Startup] += loading_ms;
            self.at_ms += loading_ms;
        }
        self.ended = self.train(left_ms - loading_ms);
        self.ended.then_some(SimJobExit {
            at_ms: self.at_ms,
            end: RecordedEnd::Completed,
        })
    }

    fn on_stop(&mut self, now_ms: u64, reason: SimStopReason) -> GoodputLedger {
        self.running = false;
        if reason == SimStopReason::NodeLost {
            self.placement = None;
            self.progress = self.spec.application.epoch_start(self.epoch);
            self.spent
                .move_time(TimeClass::Productive, TimeClass::Rework, self.epoch_ms);
        }
        self.at_ms = now_ms;
        self.estimate_changed = true;
        std::mem::take(&mut self.spent)
    }

    fn on_speed(&mut self, speed_factor: f64, _now_ms: u64) {
        self.speed_factor = speed_factor;
    }

    fn take_estimate(&mut self) -> Option<Arc<JobEstimate>> {
        if !self.estimate_changed {
            return None;
        }
        self.estimate_changed = false;
        if self.speed.is_none() {
            self.speed = Some(Arc::new(AdaptiveSpeedEstimate::new(
                &self.spec,
                &self.by_model,
                &self.pooled,
                self.noise,
                self.epoch,
            )));
        }
        Some(Arc::new(JobEstimate {
            duration: None,
            speed: self.speed.clone(),
            restart_ms: self.spec.application.estimated_restart_ms,
            checkpoints_on_stop: true,
            is_resize_safe: true,
            max_workers: self.worker_limit(),
            restarts: self.restarts.unwrap_or(0),
            last_resize: self.last_resize,
            is_starting: self.running && self.loading_ms > 0,
            history: Some(Arc::new(self.training_record())),
        }))
    }
}
