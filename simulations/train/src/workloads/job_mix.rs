//! Workloads that mix elastic, fixed-size and fractional-GPU jobs on one cluster.

use std::sync::Arc;

use berth_scaling::random::ScalingRng;
use berth_sim::experiment::StopCosts;
use berth_sim::load::sia::SiaOptions;
use berth_types::MILLI;
use berth_world::workload_sim::{JobTruth, SimSettings, TraceJob};

use crate::workloads::recorded::with_jobs;
use crate::workloads::sia::{SiaDataset, SiaScenario};

/// Each elastic job is joined by this many fixed-size jobs, and as many fractional-GPU jobs.
const ADDED_PER_ELASTIC_JOB: f64 = 0.75;
/// Larger or longer recorded jobs are left out, because they would dominate the result.
const MAX_MILLIGPU: u64 = 4_000;
const MAX_HOURS: u64 = 6;

/// Returns one of Sia's workloads with added jobs sampled from `recorded`. Rounds are event-driven.
pub fn settings(
    dataset: &SiaDataset,
    workload: &'static str,
    sia_options: &SiaOptions,
    recorded: &[TraceJob],
    seed: u64,
) -> anyhow::Result<SimSettings> {
    let scenario = SiaScenario {
        workload,
        load: 1.0,
        copies: 1,
        hot: false,
        event_driven: true,
    };
    let mut settings = dataset.settings(&scenario, sia_options)?;
    settings.overheads = StopCosts::default().overheads();
    settings.seed = seed;
    let is_small = |job: &&TraceJob| {
        job.spec.min_milligpu() <= MAX_MILLIGPU
            && matches!(job.truth, JobTruth::Rigid(rigid) if rigid.run_ms <= MAX_HOURS * 3_600_000)
    };
    let recorded: Vec<_> = recorded.iter().filter(is_small).collect();
    let mut rng = ScalingRng::new(seed, 3);
    let mut jobs = settings.trace.jobs.clone();
    let span_ms = jobs.last().map_or(0, |job| job.submit_ms) as f64;
    for number in 0..(2.0 * ADDED_PER_ELASTIC_JOB * jobs.len() as f64) as usize {
        let mut job = recorded[rng.index(recorded.len())].clone();
        job.key = format!("recorded-{number}");
        job.submit_ms = (rng.uniform() * span_ms) as u64;
        let group = &mut Arc::make_mut(&mut job.spec).groups[0];
        group.resources.millicpu = 0;
        group.resources.mem_bytes = 0;
        group.node_labels.clear();
        if number % 2 == 1 {
            group.min_workers = 1;
            group.max_workers = 1;
            group.resources.milligpu = MILLI / 4 * (1 + rng.index(3) as u32);
        }
        jobs.push(job);
    }
    jobs.sort_by_key(|job| job.submit_ms);
    Ok(with_jobs(&settings, jobs))
}
