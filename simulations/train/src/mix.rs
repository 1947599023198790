//! Elastic jobs, jobs of a fixed size and jobs for parts of a GPU on one cluster.

use std::sync::Arc;

use berth_sim::experiment::StopCosts;
use berth_sim::load::sia::SiaOptions;
use berth_types::MILLI;
use berth_world::workload_sim::{JobTruth, SimSettings, TraceJob};

use crate::recorded::with_jobs;
use crate::workloads::{Case, Library};
use berth_scaling::random::ScalingRng;

/// Jobs of a fixed size, and as many for parts of a GPU, for each elastic one.
const FOR_EACH: f64 = 0.75;
/// Recorded jobs of more GPUs or hours than this would be all that counts.
const MOST: (u64, u64) = (4_000, 6);

/// A workload of Sia's, among which jobs arrive that are drawn from these. Rounds follow what happens.
///
/// # Errors
/// If the workload is not there or not sound.
pub fn setting(
    library: &Library,
    workload: &'static str,
    reading: &SiaOptions,
    recorded: &[TraceJob],
    seed: u64,
) -> anyhow::Result<SimSettings> {
    let case = Case {
        workload,
        load: 1.0,
        copies: 1,
        hot: false,
        on_event: true,
    };
    let mut setting = library.setting(&case, reading)?;
    setting.overheads = StopCosts::default().overheads();
    setting.seed = seed;
    let is_small = |job: &&TraceJob| {
        job.spec.min_milligpu() <= MOST.0
            && matches!(job.truth, JobTruth::Rigid(rigid) if rigid.run_ms <= MOST.1 * 3_600_000)
    };
    let recorded: Vec<_> = recorded.iter().filter(is_small).collect();
    let mut random = ScalingRng::new(seed, 3);
    let mut jobs = setting.trace.jobs.clone();
    let span_ms = jobs.last().map_or(0, |job| job.submit_ms) as f64;
    for number in 0..(2.0 * FOR_EACH * jobs.len() as f64) as usize {
        let mut job = recorded[random.index(recorded.len())].clone();
        job.key = format!("recorded-{number}");
        job.submit_ms = (random.uniform() * span_ms) as u64;
        let group = &mut Arc::make_mut(&mut job.spec).groups[0];
        group.resources.millicpu = 0;
        group.resources.mem_bytes = 0;
        group.node_labels.clear();
        if number % 2 == 1 {
            group.min_workers = 1;
            group.max_workers = 1;
            group.resources.milligpu = MILLI / 4 * (1 + random.index(3) as u32);
        }
        jobs.push(job);
    }
    jobs.sort_by_key(|job| job.submit_ms);
    Ok(with_jobs(&setting, jobs))
}
