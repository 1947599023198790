//! Workloads on clusters whose GPUs differ: the placement network's episodes, and the cases that it is measured on.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_scaling::random::ScalingRng;
use berth_sim::experiment::StopCosts;
use berth_sim::load::speeds::SpeedTable;
use berth_types::{GpuInfo, GroupSpec, JobSpec, MILLI, NodeSpec, RestartSpec, WorkerResources};
use berth_world::workload_sim::generate::{GeneratorConfig, PublishedTrace, generate};
use berth_world::workload_sim::{
    JobTruth, NodeFaultRates, RecordedEnd, RecordedRun, SimCluster, SimSettings, TelemetryMode,
    TraceJob, WorkloadTrace,
};

use crate::recorded::{DAY_MS, faster};

const HOUR_MS: u64 = 3_600_000;
/// Nodes of each model, and GPUs of each node.
const NODES: usize = 5;
const GPUS: u32 = 8;
/// The largest job, and the longest.
const MAX_GPUS: u32 = 16;
const MAX_RUN_MS: u64 = 2 * DAY_MS;
/// Standard deviation of the logarithm of a user's estimate around the true runtime.
const ESTIMATE_SD: f64 = 1.5;
/// Jobs of a built-in episode.
const EPISODE_JOBS: u64 = 600;
/// Shorter jobs are left out of it: they would be most of the simulation's work, and hardly any of the cost.
const MIN_RUN_MS: u64 = 900_000;
/// Clocks of a throttled GPU: a little low, and so low that the health model warns.
pub const THROTTLED_PERCENT: u32 = 85;
pub(crate) const SUSPECT_PERCENT: u32 = 70;
/// Models of the built-in episodes, with how fast the average family is on each.
const BUILT_IN: [[(&str, f64); 3]; 4] = [
    [("k80", 1.0), ("p100", 3.0), ("v100", 4.5)],
    [("t4", 1.0), ("v100", 2.2), ("a100", 4.5)],
    [("p100", 1.0), ("v100", 1.8), ("a40", 2.0)],
    [("a40", 1.0), ("a100", 1.7), ("h100", 3.2)],
];

/// Nodes with the same GPU memory, five for each of these models, which register in this order.
pub fn cluster(models: &[&str]) -> SimCluster {
    let models = models.iter().flat_map(|model| [model; NODES]);
    SimCluster {
        nodes: models
            .enumerate()
            .map(|(number, model)| node(number, model))
            .collect(),
        ..SimCluster::default()
    }
}

/// A node of eight GPUs.
pub fn node(number: usize, model: &str) -> NodeSpec {
    let gpu = |gpu: u32| GpuInfo {
        uuid: format!("GPU-{number}-{gpu}"),
        model: model.to_owned(),
        mem_bytes: 16 << 30,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        name: format!("n{number}"),
        gpus: (0..GPUS).map(gpu).collect(),
        millicpu: 64_000,
        mem_bytes: 512 << 30,
        port_first: 20_000,
        port_count: 1_000,
        ..NodeSpec::default()
    }
}

/// The `order`th of the six orders of three models.
pub fn in_order<T: Copy>([a, b, c]: [T; 3], order: usize) -> [T; 3] {
    [
        [a, b, c],
        [a, c, b],
        [b, a, c],
        [b, c, a],
        [c, a, b],
        [c, b, a],
    ][order % 6]
}

/// A job without a name, which asks for nothing but whole GPUs. Beyond one node, that is whole nodes.
pub fn job(number: usize, submit_ms: u64, gpus: u32, run_ms: u64) -> TraceJob {
    let workers = gpus.div_ceil(GPUS);
    let resources = WorkerResources {
        milligpu: gpus.min(GPUS) * MILLI,
        ..WorkerResources::default()
    };
    let group = GroupSpec {
        command: vec!["replayed".into()],
        min_workers: workers,
        max_workers: workers,
        resources,
        ..GroupSpec::default()
    };
    let restart = RestartSpec {
        max_restarts: 0,
        ..RestartSpec::default()
    };
    let spec = JobSpec {
        name: number.to_string(),
        user: "unknown".into(),
        groups: vec![group],
        restart,
        ..JobSpec::default()
    };
    TraceJob {
        key: number.to_string(),
        submit_ms,
        spec: Arc::new(spec),
        truth: JobTruth::Rigid(RecordedRun {
            run_ms,
            end: RecordedEnd::Completed,
        }),
    }
}

/// These jobs, which save every half hour, on this cluster.
pub fn plain(cluster: SimCluster, jobs: Vec<TraceJob>, seed: u64) -> SimSettings {
    let mut setting = SimSettings::new(
        Arc::new(cluster),
        Arc::new(WorkloadTrace {
            name: String::new(),
            jobs,
        }),
    );
    setting.overheads = StopCosts::default().overheads();
    setting.seed = seed;
    setting
}

/// About `count` of these arrivals, each with its time, GPUs and runtime, spaced so that they ask for `load` of the cluster's GPU time.
pub fn setting(
    cluster: SimCluster,
    mut arrivals: Vec<(u64, u32, u64)>,
    count: usize,
    load: f64,
    seed: u64,
) -> SimSettings {
    let mut random = ScalingRng::new(seed, 13);
    arrivals.retain(|(_, gpus, run_ms)| (1..=MAX_GPUS).contains(gpus) && *run_ms > 0);
    let share = count as f64 / arrivals.len() as f64;
    arrivals.retain(|_| random.uniform() < share);
    let mut jobs = Vec::new();
    let mut milligpu_ms = 0.0;
    for (number, (submit_ms, gpus, run_ms)) in arrivals.into_iter().enumerate() {
        let run_ms = run_ms.min(MAX_RUN_MS);
        let mut job = job(number, submit_ms, gpus, run_ms);
        let estimate_ms = run_ms as f64 * (ESTIMATE_SD * random.normal()).exp();
        Arc::make_mut(&mut job.spec).expected_ms = (estimate_ms as u64).clamp(1_000, MAX_RUN_MS);
        milligpu_ms += (job.spec.min_milligpu() * run_ms) as f64;
        jobs.push(job);
    }
    let span_ms = jobs.last().map_or(1, |job| job.submit_ms.max(1)) as f64;
    let jobs = faster(
        jobs,
        load * cluster.milligpu() as f64 * span_ms / milligpu_ms.max(1.0),
    );
    plain(cluster, jobs, seed)
}

/// The arrivals of recorded jobs.
pub fn arrivals(jobs: &[TraceJob]) -> Vec<(u64, u32, u64)> {
    let arrival = |job: &TraceJob| match job.truth {
        JobTruth::Rigid(rigid) => Some((
            job.submit_ms,
            job.spec.min_milligpu().div_ceil(MILLI.into()) as u32,
            rigid.run_ms,
        )),
        JobTruth::Model(_) => None,
    };
    jobs.iter().filter_map(arrival).collect()
}

/// Each GPU runs at this percentage of its clock for about two days in twenty, and breaks about once a year. All are read every half hour.
pub fn with_ailing_gpus(mut setting: SimSettings, clock_percent: u32) -> SimSettings {
    setting.faults.telemetry = TelemetryMode::WithForecasts;
    setting.faults.default = NodeFaultRates {
        degrades_every_ms: 18 * DAY_MS,
        degraded_ms: 2 * DAY_MS,
        degraded_per_mille: 10 * clock_percent,
        gpu_fails_every_ms: 365 * DAY_MS,
        gpu_repair_ms: 12 * HOUR_MS,
        ..NodeFaultRates::default()
    };
    setting
}

/// Families gain more or less from a faster model, and each has its own luck with each.
fn drawn_speeds(models: &[(&str, f64); 3], random: &mut ScalingRng) -> SpeedTable {
    let family = |number: u32| {
        let sensitivity = 0.3 + 1.3 * random.uniform();
        let speeds = models.map(|(model, usual)| {
            (
                model.to_owned(),
                usual.powf(sensitivity) * (0.2 * random.normal()).exp(),
            )
        });
        (format!("drawn-{number}"), BTreeMap::from(speeds))
    };
    SpeedTable {
        name: "drawn speeds".into(),
        families: (0..40).map(family).collect(),
    }
}

/// An episode that needs no file: generated jobs, drawn speeds, and a load from 0.35 to 0.85. In one of sixteen, GPUs throttle and fail.
///
/// # Errors
/// Never, unless the drawn speeds lack a model.
pub fn episode(number: u64) -> anyhow::Result<SimSettings> {
    let mut random = ScalingRng::new(number, 14);
    let models = in_order(BUILT_IN[number as usize % BUILT_IN.len()], random.index(6));
    let recipe = GeneratorConfig {
        jobs: 8 * EPISODE_JOBS,
        seed: number,
        days: 7.0,
        like: [PublishedTrace::Helios, PublishedTrace::Philly][random.index(2)],
        max_milligpu: MAX_GPUS * MILLI,
        max_run_ms: MAX_RUN_MS,
        elastic_per_mille: 0,
    };
    let arrivals = generate(&recipe)
        .into_iter()
        .filter(|job| job.run_ms >= MIN_RUN_MS)
        .map(|job| (job.submit_ms, job.milligpu.div_ceil(MILLI), job.run_ms));
    let load = 0.35 + 0.5 * random.uniform();
    let mut setting = setting(
        cluster(&models.map(|(model, _)| model)),
        arrivals.collect(),
        EPISODE_JOBS as usize,
        load,
        number,
    );
    drawn_speeds(&models, &mut random).apply(&mut setting)?;
    Ok(if random.index(16) == 0 {
        with_ailing_gpus(setting, SUSPECT_PERCENT)
    } else {
        setting
    })
}
