//! How fast a recorded job is elsewhere than where it was recorded: on other GPUs, and with more workers.

use std::sync::Arc;

use berth_planner::estimate::{Configuration, Speed};
use berth_types::JobSpec;

use super::cluster::Cluster;

/// What a worker's step takes longer with a second one, as a share of a step alone.
const SECOND: f64 = 0.03;
/// The same for each further one.
const FURTHER: f64 = 0.0285;

/// What more workers do for a recorded job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scaling {
    /// Nothing, and policies are told nothing of speeds.
    #[default]
    None,
    /// As much as for data-parallel training usually ([`throughput`]). The recorded duration is that of the fewest workers
    /// that the job asks for, and policies know its speed in every shape and on every GPU model, as masters learn it from
    /// jobs that report.
    Usual,
    /// Twice the fewest workers are 1.6 times as fast, and policies are told nothing of it.
    Doubling,
}

/// The speed of so many workers under [`Scaling::Doubling`].
pub(super) fn doubling(least: u32, workers: u32) -> f64 {
    1.6f64.powf((f64::from(workers.max(1)) / f64::from(least.max(1))).log2())
}

/// Throughput of so many data-parallel workers with a fixed batch each, as a multiple of one: 1.94 for 2, 6.7 for 8, 11.2
/// for 16. Within a tenth that is ResNet-50 on 1 to 16 A100s of one or two nodes, as measured for Sia (SOSP 2023;
/// `scalability-dgx-ext.csv` of its artifact).
pub fn throughput(workers: u32) -> f64 {
    throughput_over(workers, 1.0)
}

/// The same where exchanging data takes so many times as long ([`Cluster::detour`]).
fn throughput_over(workers: u32, detour: f64) -> f64 {
    let longer = match workers {
        0 | 1 => 0.0,
        _ => SECOND + FURTHER * f64::from(workers - 2),
    };
    f64::from(workers) / (1.0 + detour * longer)
}

/// Speed of so many workers, as a multiple of the fewest that the job asks for. Only jobs of one group change their size.
pub fn gain(spec: &JobSpec, workers: u32) -> f64 {
    gain_over(spec, workers, 1.0)
}

pub(super) fn gain_over(spec: &JobSpec, workers: u32, detour: f64) -> f64 {
    match spec.groups.as_slice() {
        [group] if workers > 0 => {
            throughput_over(workers, detour) / throughput(group.min_workers.max(1))
        }
        _ => 1.0,
    }
}

/// What policies know of such a job.
#[derive(Debug)]
pub(super) struct Known {
    pub(super) cluster: Arc<Cluster>,
    pub(super) spec: Arc<JobSpec>,
}

impl Speed for Known {
    fn goodput(&self, configuration: &Configuration<'_>) -> Option<f64> {
        let speed = self.cluster.speed(configuration.gpu_model);
        Some(speed * gain(&self.spec, configuration.workers))
    }

    fn steps_per_s(&self, configuration: &Configuration<'_>) -> Option<f64> {
        let workers = f64::from(configuration.workers.max(1));
        self.goodput(configuration).map(|goodput| goodput / workers)
    }
}

#[cfg(test)]
mod tests {
    use super::throughput;

    #[test]
    fn throughput_is_near_what_was_measured() {
        for (workers, measured) in [(1, 1.0), (2, 1.94), (8, 6.75), (12, 9.51), (16, 11.18)] {
            let found = throughput(workers);
            assert!((found / measured - 1.0).abs() < 0.1, "{workers}: {found}");
        }
    }
}
