//! Extrapolates a recorded job's speed to other GPU models and worker counts.

use std::sync::Arc;

use berth_planner::estimate::{JobSpeed, WorkerConfiguration};
use berth_types::JobSpec;

use super::cluster::SimCluster;

/// Extra step time with two workers, as a fraction of a single worker's step.
const SYNC_OVERHEAD: f64 = 0.03;
/// Extra step time for each worker beyond two, in the same unit.
const PER_WORKER_OVERHEAD: f64 = 0.0285;
const SPEEDUP_PER_DOUBLING: f64 = 1.6;

/// How a recorded job's speed changes with more workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ScalingModel {
    /// No speed-up. Policies get no speed model.
    #[default]
    None,
    /// Typical data-parallel scaling ([`throughput`]), taking the recorded duration as that of the job's minimum size.
    /// Policies know the speed of every shape and GPU model, as masters learn it from jobs that report progress.
    DataParallel,
    /// Each doubling of workers gives a 1.6-fold speed-up, which policies are not told.
    Doubling,
}

/// The speed-up over `min_workers` under [`ScalingModel::Doubling`].
pub(super) fn doubling_speedup(min_workers: u32, workers: u32) -> f64 {
    let doublings = (f64::from(workers.max(1)) / f64::from(min_workers.max(1))).log2();
    SPEEDUP_PER_DOUBLING.powf(doublings)
}

/// The throughput of data-parallel workers with a fixed batch each, relative to one: 1.94 for 2, 6.7 for 8, 11.2 for
/// 16. This is within 10 % of ResNet-50 on 1 to 16 A100s of one or two nodes, as measured for Sia (SOSP 2023;
/// `scalability-dgx-ext.csv` in its artifact).
pub fn throughput(workers: u32) -> f64 {
    throughput_with_slowdown(workers, 1.0)
}

/// Like `throughput`, with communication time multiplied by `slowdown` ([`SimCluster::network_slowdown`]).
fn throughput_with_slowdown(workers: u32, slowdown: f64) -> f64 {
    let overhead = match workers {
        0 | 1 => 0.0,
        _ => SYNC_OVERHEAD + PER_WORKER_OVERHEAD * f64::from(workers - 2),
    };
    f64::from(workers) / (1.0 + slowdown * overhead)
}

/// The speed with `workers`, relative to the job's minimum size. Only single-group jobs can change size.
pub fn speedup(spec: &JobSpec, workers: u32) -> f64 {
    speedup_with_slowdown(spec, workers, 1.0)
}

pub(super) fn speedup_with_slowdown(spec: &JobSpec, workers: u32, slowdown: f64) -> f64 {
    match spec.groups.as_slice() {
        [group] if workers > 0 => {
            throughput_with_slowdown(workers, slowdown) / throughput(group.min_workers.max(1))
        }
        _ => 1.0,
    }
}

/// The speed model that policies get for a recorded job with data-parallel scaling.
#[derive(Debug)]
pub(super) struct RigidSpeedModel {
    pub(super) cluster: Arc<SimCluster>,
    pub(super) spec: Arc<JobSpec>,
}

impl JobSpeed for RigidSpeedModel {
    fn goodput(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        let speed = self.cluster.speed(configuration.gpu_model);
        Some(speed * speedup(&self.spec, configuration.workers))
    }

    fn steps_per_s(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        let workers = f64::from(configuration.workers.max(1));
        self.goodput(configuration).map(|goodput| goodput / workers)
    }
}

#[cfg(test)]
mod tests {
    use super::throughput;

    #[test]
    fn throughput_matches_measurements() {
        for (workers, measured) in [(1, 1.0), (2, 1.94), (8, 6.75), (12, 9.51), (16, 11.18)] {
            let modelled = throughput(workers);
            assert!(
                (modelled / measured - 1.0).abs() < 0.1,
                "{workers}: {modelled}"
            );
        }
    }
}
