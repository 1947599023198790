//! Elastic jobs: a fixed amount of work that finishes sooner with more workers.
//!
//! Step time has the form that Pollux fits (Qiao et al., OSDI'21, section 3.2, equations 8 to 11): computation partly
//! overlapped with synchronisation within or across nodes. Each worker does one unit of work per step, so throughput is
//! workers divided by step time.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::estimate::{JobEstimate, JobSpeed, RuntimeEstimate, WorkerConfiguration};
use berth_types::GoodputLedger;

use super::behaviour::{JobBehaviour, JobModel, SimAllocation, SimJobExit, SimStopReason};
use super::restart_cost::AttemptHandover;
use super::settings::JobOverhead;
use super::trace::{RecordedEnd, TraceJob};
use super::work_progress::WorkTracker;

/// Step time as a function of worker and node counts, on one GPU model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StepTimeModel {
    /// Computation time per step.
    pub compute_s: f64,
    /// Synchronisation time for two workers on one node.
    pub intra_node_s: f64,
    /// Added to `intra_node_s` for each worker beyond two.
    pub intra_node_per_worker_s: f64,
    /// Synchronisation time for two workers on different nodes.
    pub inter_node_s: f64,
    /// Added to `inter_node_s` for each worker beyond two.
    pub inter_node_per_worker_s: f64,
    /// How much computing and synchronising overlap: 1 not at all, large values almost entirely.
    pub overlap: f64,
}

impl StepTimeModel {
    /// Multiplies the inter-node synchronisation time by `factor`.
    fn with_network_slowdown(self, factor: f64) -> Self {
        Self {
            inter_node_s: self.inter_node_s * factor,
            inter_node_per_worker_s: self.inter_node_per_worker_s * factor,
            ..self
        }
    }

    /// The duration of one step.
    pub fn seconds(&self, workers: u32, nodes: u32) -> f64 {
        let extra = f64::from(workers.saturating_sub(2));
        let sync_s = match (workers, nodes) {
            (0 | 1, _) => return self.compute_s,
            (_, 0 | 1) => self.intra_node_s + self.intra_node_per_worker_s * extra,
            _ => self.inter_node_s + self.inter_node_per_worker_s * extra,
        };
        let overlap = self.overlap.max(1.0);
        (self.compute_s.powf(overlap) + sync_s.powf(overlap)).powf(1.0 / overlap)
    }
}

/// A job whose throughput depends on its allocation. Its spec gives the minimum and maximum number of workers.
#[derive(Clone, Debug, PartialEq)]
pub struct ElasticProfile {
    /// Work, in milliseconds of one worker on [`reference`](Self::reference).
    pub work_ms: u64,
    /// How the job ends once its work is done.
    pub end: RecordedEnd,
    /// GPU model that the work is measured on; one of those in `steps`.
    pub reference: String,
    /// Step times by GPU model. On any other model, the job keeps its allocation but makes no progress.
    pub steps: BTreeMap<String, StepTimeModel>,
    /// What starts, restarts and checkpoints cost.
    pub overhead: JobOverhead,
    /// Whether the scheduler is told the job's speed model and amount of work.
    pub is_known: bool,
}

impl ElasticProfile {
    /// Throughput relative to one worker on the reference model. `None` if the job cannot run on `gpu_model`.
    pub fn rate(&self, gpu_model: &str, workers: u32, nodes: u32) -> Option<f64> {
        self.rate_with_slowdown(1.0, gpu_model, workers, nodes)
    }

    fn rate_with_slowdown(
        &self,
        slowdown: f64,
        gpu_model: &str,
        workers: u32,
        nodes: u32,
    ) -> Option<f64> {
        let reference_s = self.steps.get(&self.reference)?.seconds(1, 1);
        let steps = self.steps.get(gpu_model)?.with_network_slowdown(slowdown);
        let step_s = steps.seconds(workers, nodes);
        let rate = f64::from(workers) * reference_s / step_s;
        (rate.is_finite() && rate > 0.0).then_some(rate)
    }

    /// The relative throughput on an allocation, which its slowest GPU model determines.
    fn allocation_rate(&self, allocation: &SimAllocation) -> f64 {
        let workers = allocation.workers.iter().sum();
        let mut node_ids: Vec<_> = allocation.nodes.iter().map(|node| node.node).collect();
        node_ids.dedup();
        let nodes = u32::try_from(node_ids.len()).unwrap_or(u32::MAX);
        let rate = |model: &str| {
            self.rate_with_slowdown(allocation.network_slowdown, model, workers, nodes)
        };
        let rates = allocation
            .nodes
            .iter()
            .map(|node| rate(&node.gpu_model).unwrap_or(0.0));
        rates.reduce(f64::min).unwrap_or(0.0)
    }
}

impl JobSpeed for ElasticProfile {
    fn goodput(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        self.rate(
            configuration.gpu_model,
            configuration.workers,
            configuration.nodes,
        )
    }

    fn steps_per_s(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        let steps = self.steps.get(configuration.gpu_model)?;
        Some(1.0 / steps.seconds(configuration.workers, configuration.nodes))
    }
}

/// The job model for an [`ElasticProfile`], shared across runs.
#[derive(Clone, Debug)]
pub struct ElasticModel(pub Arc<ElasticProfile>);

impl JobModel for ElasticModel {
    fn instantiate(&self, job: &TraceJob) -> Box<dyn JobBehaviour> {
        let elastic = &self.0;
        let mut estimate = JobEstimate {
            checkpoints_on_stop: !elastic.overhead.eviction_loses_work,
            is_resize_safe: true,
            ..JobEstimate::default()
        };
        if elastic.is_known {
            let min_workers: u32 = job.spec.groups.iter().map(|group| group.min_workers).sum();
            let rate = elastic
                .rate(&elastic.reference, min_workers, 1)
                .unwrap_or(1.0);
            estimate.duration = Some(RuntimeEstimate {
                median_ms: (elastic.work_ms as f64 / rate) as u64,
                log_sd: 0.0,
            });
            estimate.speed = Some(Arc::<ElasticProfile>::clone(elastic));
            estimate.restart_ms = elastic.overhead.restart_ms;
            estimate.max_workers = job.spec.groups.iter().map(|group| group.max_workers).sum();
        }
        Box::new(ElasticJob {
            work_progress: WorkTracker::new(elastic.work_ms, elastic.end, elastic.overhead),
            elastic: Arc::clone(elastic),
            estimate: Some(Arc::new(estimate)),
        })
    }
}

/// The state of an elastic job in one run.
#[derive(Debug)]
struct ElasticJob {
    work_progress: WorkTracker,
    elastic: Arc<ElasticProfile>,
    estimate: Option<Arc<JobEstimate>>,
}

impl JobBehaviour for ElasticJob {
    fn on_start(&mut self, allocation: &SimAllocation, now_ms: u64) {
        self.work_progress
            .start(self.elastic.allocation_rate(allocation), now_ms);
    }

    fn on_handover(&mut self, handover: AttemptHandover, now_ms: u64) {
        self.work_progress.apply_handover(handover, now_ms);
    }

    fn due_ms(&self) -> Option<u64> {
        self.work_progress.due_ms()
    }

    fn advance(&mut self, now_ms: u64) -> Option<SimJobExit> {
        self.work_progress.advance(now_ms)
    }

    fn on_stop(&mut self, _now_ms: u64, reason: SimStopReason) -> GoodputLedger {
        self.work_progress.stop(reason)
    }

    fn on_speed(&mut self, factor: f64, _now_ms: u64) {
        self.work_progress.set_speed_factor(factor);
    }

    fn next_checkpoint_ms(&self) -> Option<u64> {
        self.work_progress.next_checkpoint_ms()
    }

    fn take_estimate(&mut self) -> Option<Arc<JobEstimate>> {
        self.estimate.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_time_grows_with_workers_and_nodes() {
        let steps = StepTimeModel {
            compute_s: 3.0,
            intra_node_s: 4.0,
            intra_node_per_worker_s: 1.0,
            inter_node_s: 12.0,
            inter_node_per_worker_s: 2.0,
            overlap: 2.0,
        };
        assert_eq!(steps.seconds(1, 1), 3.0);
        // With an overlap of 2, computation and synchronisation add in quadrature.
        assert!((steps.seconds(2, 1) - f64::hypot(3.0, 4.0)).abs() < 1e-12);
        assert!((steps.seconds(2, 2) - f64::hypot(3.0, 12.0)).abs() < 1e-12);
        assert!(steps.seconds(4, 1) > steps.seconds(2, 1));
        let no_overlap = StepTimeModel {
            overlap: 1.0,
            ..steps
        };
        assert_eq!(no_overlap.seconds(3, 1), 3.0 + 4.0 + 1.0);
    }
}
