//! An adaptive job's choice of batch size, the speed estimates that the scheduler gets for it, and its best possible
//! run. A `placement` here is the number of workers on each node, with one GPU per worker.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::estimate::{JobSpeed, WorkerConfiguration};
use berth_planner::goodput::{
    BatchLimits, GpuSpeedModel, GradientNoise, LocalBatch, ObservedThroughput, SpeedModel,
    StepObservation, ThroughputModel, best_batch, fit_throughput, split_batch,
};
use berth_types::{GoodputLedger, TimeClass};

use super::application::TrainingApplication;
use super::model::{AdaptiveModel, BatchTuning, SpeedKnowledge};
use super::profile::ThroughputProfile;
use crate::workload_sim::behaviour::SimAllocation;
use crate::workload_sim::isolated::SoloRun;
use crate::workload_sim::trace::RecordedEnd;

/// Treats all of a profile's measurements as observed, and fits a model to them.
pub(super) fn all_observations(profile: &ThroughputProfile) -> ObservedThroughput {
    let mut latest: BTreeMap<(u32, u32, u32), StepObservation> = BTreeMap::new();
    for &(nodes, workers, samples, time) in &profile.measured {
        let observation = StepObservation {
            nodes,
            workers,
            samples,
            step_s: time.step_s,
            synchronise_s: time.synchronise_s,
        };
        latest.insert((nodes, workers, samples), observation);
    }
    let observations: Vec<StepObservation> = latest.into_values().collect();
    ObservedThroughput {
        fitted: fit_throughput(&observations),
        observations: Arc::new(observations),
    }
}

/// The speed model that an adaptive job publishes to the scheduler.
#[derive(Debug)]
pub(super) struct AdaptiveSpeedEstimate {
    learned: SpeedModel,
    job: AdaptiveModel,
    epoch: usize,
}

impl AdaptiveSpeedEstimate {
    /// Builds an estimate from the observations per GPU model, the pooled ones, and the latest gradient noise.
    pub(super) fn new(
        job: &AdaptiveModel,
        by_model: &[ObservedThroughput],
        pooled: &ObservedThroughput,
        noise: Option<GradientNoise>,
        epoch: usize,
    ) -> Self {
        let profiles = &job.application.profiles;
        let models = profiles
            .iter()
            .zip(by_model)
            .map(|(profile, observed)| learned_model(job, profile, observed));
        // The pooled model ignores GPU types, so the first profile stands in for all of them.
        let pooled_limits = profiles.first().map(|profile| BatchLimits {
            max_global: job.application.max_batch(),
            ..scheduler_limits(job, profile)
        });
        Self {
            learned: SpeedModel {
                models: models.collect(),
                any_gpu: pooled.fitted.zip(pooled_limits),
                noise,
                requested_batch: job.requested_batch,
            },
            job: job.clone(),
            epoch,
        }
    }
}

impl JobSpeed for AdaptiveSpeedEstimate {
    fn goodput(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        match self.job.knowledge {
            SpeedKnowledge::Oracle => {
                // Convert to effective samples per second.
                let progress = true_goodput(&self.job, self.epoch, configuration)?;
                Some(progress * f64::from(self.job.application.initial_batch()))
            }
            SpeedKnowledge::Learned | SpeedKnowledge::Seeded => self.learned.goodput(configuration),
        }
    }

    fn steps_per_s(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        let application = &self.job.application;
        let profile = &application.profiles[application.profile_index(configuration.gpu_model)?];
        let placement = packed(profile.gpus_per_node, configuration.workers);
        let batch = requested_batch(&self.job, profile, &placement)?;
        let time = profile.curve(&placement)?.at(batch.samples)?;
        Some(1.0 / (time.iteration_s(batch) * application.slowdown.max(f64::MIN_POSITIVE)))
    }
}

/// Progress per second in an epoch at the best batch that the profile allows.
fn true_goodput(
    job: &AdaptiveModel,
    epoch: usize,
    configuration: &WorkerConfiguration<'_>,
) -> Option<f64> {
    let application = &job.application;
    let profile = &application.profiles[application.profile_index(configuration.gpu_model)?];
    let workers = configuration.workers;
    let placement = spread_evenly(configuration.nodes.max(1), workers);
    let curve = profile.curve(&placement)?;
    let goodput = |batch: LocalBatch| {
        let iteration_s = curve.at(batch.samples)?.iteration_s(batch);
        Some(application.goodput(iteration_s, workers, batch, epoch))
    };
    if job.tuning == BatchTuning::Fixed {
        return goodput(requested_batch(job, profile, &placement)?);
    }
    let limits = BatchLimits {
        max_global: application.max_batch(),
        max_local: profile.max_batch_on(&placement)?,
        ..scheduler_limits(job, profile)
    };
    let mut candidates: Vec<LocalBatch> = candidate_batches(&limits, workers).collect();
    candidates.dedup();
    let allowed = candidates
        .into_iter()
        .filter(|batch| batch.global(workers) <= f64::from(limits.max_global));
    allowed.filter_map(goodput).max_by(f64::total_cmp)
}

/// Runs the job with its best allocation and batch size in each epoch, paying for only one start.
pub(super) fn best_solo_run(job: &AdaptiveModel, choices: &[SimAllocation]) -> Option<SoloRun> {
    let application = &job.application;
    let mut solo = SoloRun {
        run_ms: application.restart_ms,
        end: RecordedEnd::Completed,
        ledger: GoodputLedger::default(),
        gpu_models: Vec::new(),
    };
    for epoch in 0..application.epoch_ends.len() {
        let speed = |allocation: &SimAllocation| {
            let first = allocation.nodes.first()?;
            let configuration = WorkerConfiguration {
                gpu_model: &first.gpu_model,
                nodes: allocation.nodes.len() as u32,
                workers: allocation.workers.iter().sum(),
            };
            true_goodput(job, epoch, &configuration)
        };
        let feasible = choices
            .iter()
            .filter_map(|allocation| Some((allocation, speed(allocation)?)));
        let (allocation, goodput) = feasible.max_by(|(_, a), (_, b)| a.total_cmp(b))?;
        if goodput <= 0.0 {
            return None;
        }

        let work = application.epoch_start(epoch + 1) - application.epoch_start(epoch);
        let useful_ms = (work / goodput * 1000.0).ceil() as u64;
        solo.run_ms += useful_ms;
        solo.ledger[TimeClass::Productive] += allocation.milligpu * useful_ms;
        if epoch == 0 {
            solo.ledger[TimeClass::Startup] += allocation.milligpu * application.restart_ms;
        }
        if let Some(node) = allocation.nodes.first()
            && !solo.gpu_models.contains(&node.gpu_model)
        {
            solo.gpu_models.push(Arc::clone(&node.gpu_model));
        }
    }
    Some(solo)
}

/// The submitted batch size, divided among the workers of `placement`.
pub(super) fn requested_batch(
    job: &AdaptiveModel,
    profile: &ThroughputProfile,
    placement: &[u32],
) -> Option<LocalBatch> {
    let workers = placement.iter().sum::<u32>().max(1);
    let max_local = profile.max_batch_on(placement)?;
    let initial = job.application.initial_batch();
    let batch = split_batch(f64::from(job.requested_batch), workers, initial, max_local);
    Some(clamp_batch(&job.application, profile, workers, batch))
}

/// The batch that the job chooses for itself on this placement.
pub(super) fn tuned_batch(
    job: &AdaptiveModel,
    profile: &ThroughputProfile,
    placement: &[u32],
    fitted: Option<(ThroughputModel, GradientNoise)>,
) -> Option<LocalBatch> {
    let application = &job.application;
    let workers = placement.iter().sum::<u32>().max(1);
    let nodes = placement.iter().filter(|&&gpus| gpus > 0).count() as u32;
    let limits = BatchLimits {
        initial: application.initial_batch(),
        max_global: application.max_batch(),
        min_local: profile.min_local_batch,
        max_local: profile.max_batch_on(placement)?,
        fixed: false,
    };
    let batch = match fitted {
        Some((model, noise)) => best_batch(&model, noise, &limits, nodes.max(1), workers).batch,
        None => {
            // Until there is a model to optimise, use the smallest batch allowed.
            let global = limits
                .initial
                .max(profile.min_local_batch.saturating_mul(workers));
            split_batch(f64::from(global), workers, limits.initial, limits.max_local)
        }
    };
    Some(clamp_batch(application, profile, workers, batch))
}

/// Limits a batch to what fits in memory and has known gradient statistics.
fn clamp_batch(
    application: &TrainingApplication,
    profile: &ThroughputProfile,
    workers: u32,
    batch: LocalBatch,
) -> LocalBatch {
    let by_memory = profile.max_batch_for_workers(workers).unwrap_or(u32::MAX);
    let micro_batches = workers.saturating_mul(batch.accumulated + 1);
    let by_statistics = application.max_batch() / micro_batches.max(1);
    LocalBatch {
        samples: batch.samples.min(by_memory).min(by_statistics),
        ..batch
    }
}

/// The speed model learned for a job on one GPU model.
pub(super) fn learned_model(
    job: &AdaptiveModel,
    profile: &ThroughputProfile,
    observed: &ObservedThroughput,
) -> GpuSpeedModel {
    GpuSpeedModel {
        gpu_model: Arc::clone(&profile.gpu_model),
        gpus_per_node: profile.gpus_per_node,
        limits: scheduler_limits(job, profile),
        single_gpu: profile.single_gpu_throughput(),
        fitted: observed.fitted,
    }
}

/// The batch limits that the scheduler assumes: those given by the user, whatever the job itself discovers.
fn scheduler_limits(job: &AdaptiveModel, profile: &ThroughputProfile) -> BatchLimits {
    BatchLimits {
        initial: job.application.initial_batch(),
        max_global: job.requested_batch.max(job.application.initial_batch()),
        min_local: profile.min_local_batch,
        max_local: profile.max_local_batch,
        fixed: job.tuning == BatchTuning::Fixed,
    }
}

/// Splits geometrically spaced global batch sizes, from the smallest to the largest allowed, among the workers.
fn candidate_batches(limits: &BatchLimits, workers: u32) -> impl Iterator<Item = LocalBatch> {
    const CANDIDATES: u32 = 50;
    let limits = *limits;
    let min = f64::from(limits.initial.max(limits.min_local.saturating_mul(workers)));
    let max = f64::from(limits.max_global);
    (0..CANDIDATES).map(move |i| {
        let fraction = f64::from(i) / f64::from(CANDIDATES - 1);
        let global = min * (max / min).powf(fraction);
        split_batch(global, workers, limits.initial, limits.max_local)
    })
}

/// Workers spread evenly over nodes.
fn spread_evenly(nodes: u32, workers: u32) -> Vec<u32> {
    let base = workers / nodes;
    let rest = workers % nodes;
    (0..nodes)
        .map(|node| if node < rest { base + 1 } else { base })
        .collect()
}

/// Workers packed onto as few nodes as possible.
fn packed(gpus_per_node: u32, workers: u32) -> Vec<u32> {
    let per_node = gpus_per_node.max(1);
    (0..workers.div_ceil(per_node))
        .map(|node| per_node.min(workers - node * per_node))
        .collect()
}
