//! Checks the replay: runs some of its jobs in the workload simulator, under the masters' policy and deadline mask.

use std::sync::Arc;

use berth_types::{GroupSpec, JobSpec, MILLI, WorkerResources};
use berth_world::workload_sim::{
    self, JobTruth, RecordedEnd, RecordedRun, SimOffering, TraceJob, WorkloadTrace, ignore_progress,
};
use serde::Serialize;

use super::learned::{LearnedRental, train};
use super::replay::{START_STRIDE, SpotSetting, play};
use super::series::{STEP_MS, SpotSeries};
use crate::cluster;
use crate::experiment::PreparedWorkload;
use crate::experiment::rentals::DeadlineCounts;
use crate::experiment::report::HOUR_MS;
use crate::runner::in_parallel;

/// Room for a gang's old nodes, its new ones and a probe.
const GANGS_IN_POOL: u64 = 3;

/// Costs are means over the jobs, relative to on-demand alone.
#[derive(Debug, Default, Serialize)]
pub(super) struct SimulatedSample {
    pub jobs: usize,
    pub cost: f64,
    /// What the same jobs cost in the replay.
    pub replay_cost: f64,
    /// Includes the jobs on the first halves.
    pub missed_deadlines: usize,
}

struct SimulatedJobs {
    total_cost: f64,
    missed_deadlines: usize,
}

/// Jobs do not overlap, so one policy sees them all: those of the first half, and up to `max_jobs` of the later one.
pub(super) fn simulate_sample(
    all_series: &[SpotSeries],
    setting: &SpotSetting,
    max_jobs: usize,
) -> anyhow::Result<SimulatedSample> {
    let stride = setting.deadline().div_ceil(START_STRIDE);
    let sampled_starts = |series: &SpotSeries| -> Vec<usize> {
        let starts = setting.starts(series.later_half());
        starts.step_by(stride).take(max_jobs).collect()
    };
    let results = in_parallel(0, all_series.len(), &|index: usize| {
        let series = &all_series[index];
        let mut starts: Vec<usize> = setting
            .starts(series.first_half())
            .step_by(stride)
            .collect();
        let first_half = simulate(series, setting, &starts)?;
        starts.extend(sampled_starts(series));
        // Runs are deterministic, so the difference is what the later jobs cost.
        let mut result = simulate(series, setting, &starts)?;
        result.total_cost -= first_half.total_cost;
        Ok(result)
    })?;

    let model = train(all_series, setting);
    let mut sample = SimulatedSample::default();
    for (series, result) in all_series.iter().zip(results) {
        sample.cost += result.total_cost;
        sample.missed_deadlines += result.missed_deadlines;
        let mut policy = LearnedRental::new(model.clone(), series);
        for start in sampled_starts(series) {
            sample.jobs += 1;
            sample.replay_cost += play(series, setting, start, &mut policy).cost;
        }
    }
    sample.cost /= sample.jobs as f64;
    sample.replay_cost /= sample.jobs as f64;
    Ok(sample)
}

/// The whole restart time is a node's boot, so that a job's time limit can equal its work.
fn simulate(
    series: &SpotSeries,
    setting: &SpotSetting,
    starts: &[usize],
) -> anyhow::Result<SimulatedJobs> {
    let text = format!(
        "[gpu_models.v100]\nmemory = '16GiB'\n\
         [[pools]]\nname = 'cloud'\ngpu = 'v100'\ngpus_per_node = 1\nprice_per_hour = 1\nnodes = 0\nmax_nodes = {}",
        GANGS_IN_POOL * u64::from(series.nodes)
    );
    let mut cluster = cluster::read(&series.name, &text)?.cluster;
    cluster.pools[0].boot_ms = u64::from(setting.restart) * STEP_MS;
    cluster.pools[0].offerings = vec![
        SimOffering::on_demand("zone", 1.0),
        SimOffering::spot("zone", setting.spot_price, Some(series.availability())),
    ];
    let trace = WorkloadTrace {
        name: series.name.clone(),
        jobs: starts
            .iter()
            .map(|start| trace_job(series, setting, *start))
            .collect(),
    };
    let mut workload = PreparedWorkload::new(cluster, trace);
    workload.config.overheads.default.checkpoint_every_ms = STEP_MS;
    let mut policy = workload.policy("learned")?;
    let outcome = workload_sim::run(&workload.config, policy.as_mut(), &mut ignore_progress)?;

    let on_demand_hours = f64::from(setting.work + setting.restart) * STEP_MS as f64 / HOUR_MS;
    let cost: f64 = outcome.nodes.iter().map(|pool| pool.cost).sum();
    Ok(SimulatedJobs {
        total_cost: cost / (on_demand_hours * f64::from(series.nodes)),
        missed_deadlines: DeadlineCounts::new(&workload.config.trace, &outcome).missed,
    })
}

fn trace_job(series: &SpotSeries, setting: &SpotSetting, start: usize) -> TraceJob {
    let run_ms = u64::from(setting.work) * STEP_MS;
    let group = GroupSpec {
        command: vec!["replayed".into()],
        min_workers: series.nodes,
        max_workers: series.nodes,
        gang: true,
        resources: WorkerResources {
            milligpu: MILLI,
            ..WorkerResources::default()
        },
        ..GroupSpec::default()
    };
    TraceJob {
        key: start.to_string(),
        submit_ms: start as u64 * STEP_MS,
        spec: Arc::new(JobSpec {
            name: "training".into(),
            user: "user".into(),
            groups: vec![group].into(),
            expected_ms: run_ms,
            time_limit_ms: run_ms,
            spot: true,
            finish_by_ms: setting.deadline() as u64 * STEP_MS,
            ..JobSpec::default()
        }),
        truth: JobTruth::Rigid(RecordedRun {
            run_ms,
            end: RecordedEnd::Completed,
        }),
    }
}
