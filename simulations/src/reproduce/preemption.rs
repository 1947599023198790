//! Measures the work lost to priority preemption when victims are chosen by their loss or by priority alone, both with
//! immediate eviction and with Berth's default delay.
//!
//! A synthetic workload modelled on Philly keeps 256 GPUs busy, and one job in ten is urgent. Jobs checkpoint every
//! half hour, and an eviction loses the work since the last checkpoint.

use std::ops::Range;
use std::sync::Arc;

use anyhow::Context;
use berth_types::{JobSpec, MILLI, NodeSpec, RestartSpec, TimeClass};
use berth_world::workload_sim::generate::{
    GeneratedJob, GeneratorConfig, PublishedTrace, generate,
};
use berth_world::workload_sim::{
    FamilyOverheads, GuaranteeMode, JobOverhead, JobTruth, RecordedRun, SimCluster, SimOutcome,
    SimSettings, TraceJob, WorkloadTrace,
};

use super::simulate;
use super::table::ReportRow;
use crate::synthetic::{node_gpus, worker_group};

/// The two policies that are compared under one eviction timing.
struct TimingVariant {
    label: &'static str,
    is_delayed: bool,
    priority_only: &'static str,
    loss_aware: &'static str,
}

const VARIANTS: [TimingVariant; 2] = [
    TimingVariant {
        label: "at once",
        is_delayed: false,
        priority_only: "fifo:preempt=yes,victims=lowest,patience=0",
        loss_aware: "fifo:preempt=yes,patience=0",
    },
    TimingVariant {
        label: "once it pays off",
        is_delayed: true,
        priority_only: "fifo:preempt=yes,victims=lowest",
        loss_aware: "fifo:preempt=yes",
    },
];
/// Each seed generates a different workload.
pub const SEEDS: Range<u64> = 1..6;
/// Upper bound on the loss-aware policy's loss, relative to the baseline.
const MAX_LOSS_RATIO: f64 = 0.5;
const NODES: usize = 32;
const GPUS_PER_NODE: u16 = 8;
const GPU_MEMORY_GIB: u64 = 32;
/// All other jobs have a lower priority.
const URGENT_PRIORITY: i32 = 10;
/// Checkpoint and restart costs.
const OVERHEAD: JobOverhead = JobOverhead {
    first_start_ms: 120_000,
    restart_ms: 120_000,
    checkpoint_every_ms: 1_800_000,
    save_ms: 30_000,
    eviction_loses_work: true,
};
const MILLIGPU_MS_PER_GPU_HOUR: f64 = 1_000.0 * 3_600_000.0;

#[derive(Clone, Copy, Debug, Default)]
struct PreemptionLoss {
    evictions: u64,
    /// GPU-hours of work since the last checkpoint.
    rework_hours: f64,
    /// GPU-hours spent on starts after the first.
    restart_hours: f64,
    urgent_jobs: u64,
    /// Total minutes that urgent jobs waited for their first start.
    waited_min: f64,
}

/// Runs all variants on one workload per seed, first with one lower priority and then with three.
pub fn rows(seeds: &Range<u64>) -> anyhow::Result<Vec<ReportRow>> {
    let mut rows = Vec::new();
    for levels in [1, 3] {
        let scenario = match levels {
            1 => "one lower priority".to_owned(),
            _ => format!("{levels} lower priorities"),
        };
        for variant in VARIANTS {
            let prefix = format!("{scenario}, evicted {}", variant.label);
            let baseline = measure_loss(variant.priority_only, levels, seeds)?;
            let loss_aware = measure_loss(variant.loss_aware, levels, seeds)?;
            rows.extend(baseline.rows(&format!("{prefix}, by priority alone")));
            rows.extend(loss_aware.rows(&format!("{prefix}, by what is lost")));

            let label = format!("{prefix}: total by what is lost, relative to by priority alone");
            let ratio = loss_aware.total_hours() / baseline.total_hours();
            // With more priorities there are fewer victims of the lowest to choose from, and immediate evictions
            // cascade, so that case has no bound.
            rows.push(if levels == 1 || variant.is_delayed {
                ReportRow::at_most("preemption", label, ratio, MAX_LOSS_RATIO)
            } else {
                ReportRow::unchecked("preemption", label, ratio)
            });
        }
    }
    Ok(rows)
}

fn measure_loss(policy: &str, levels: u64, seeds: &Range<u64>) -> anyhow::Result<PreemptionLoss> {
    let mut loss = PreemptionLoss::default();
    for seed in seeds.clone() {
        let setting = setting(seed, levels);
        let run = simulate(&setting, policy);
        let outcome = run.with_context(|| format!("{policy}, seed {seed}"))?;
        loss.add(&setting, &outcome);
    }
    Ok(loss)
}

impl PreemptionLoss {
    fn total_hours(&self) -> f64 {
        self.rework_hours + self.restart_hours
    }

    fn rows(&self, prefix: &str) -> [ReportRow; 4] {
        let row = |metric: &str, value| {
            ReportRow::unchecked("preemption", format!("{prefix}: {metric}"), value)
        };
        let mean_wait_min = self.waited_min / self.urgent_jobs.max(1) as f64;
        [
            row("evictions", self.evictions as f64),
            row("GPU-hours of work lost", self.rework_hours),
            row("GPU-hours of further starts", self.restart_hours),
            row("minutes that urgent jobs wait", mean_wait_min),
        ]
    }

    fn add(&mut self, setting: &SimSettings, outcome: &SimOutcome) {
        self.evictions += outcome.evictions;
        for (job, result) in setting.trace.jobs.iter().zip(&outcome.jobs) {
            if job.spec.priority == URGENT_PRIORITY
                && let Some(start_ms) = result.first_start_ms
            {
                self.urgent_jobs += 1;
                self.waited_min += (start_ms - result.submit_ms) as f64 / 60_000.0;
            }
        }
        for job in outcome.jobs.iter().filter(|job| job.restarts > 0) {
            // Each start gets an equal part of the cost, and the first one is not caused by preemption.
            let startup_cost = job.ledger[TimeClass::Startup] / u64::from(job.restarts + 1);
            self.rework_hours += job.ledger[TimeClass::Rework] as f64 / MILLIGPU_MS_PER_GPU_HOUR;
            self.restart_hours +=
                (startup_cost * u64::from(job.restarts)) as f64 / MILLIGPU_MS_PER_GPU_HOUR;
        }
    }
}

/// Builds the simulation. Jobs that are not urgent are spread over `levels` priorities.
pub(super) fn setting(seed: u64, levels: u64) -> SimSettings {
    let jobs = generate(&GeneratorConfig {
        jobs: 2_000,
        seed,
        days: 4.0,
        like: PublishedTrace::Philly,
        max_milligpu: 64 * MILLI,
        max_run_ms: 2 * 86_400_000,
        elastic_per_mille: 0,
    });
    let trace = WorkloadTrace {
        name: format!("synthetic, like Philly, seed {seed}"),
        jobs: (0u64..)
            .zip(&jobs)
            .map(|(n, job)| to_trace_job(n, job, levels))
            .collect(),
    };
    let cluster = SimCluster {
        name: "32 nodes of 8 GPUs".to_owned(),
        nodes: (0..NODES).map(node).collect(),
        ..SimCluster::default()
    };
    let mut setting = SimSettings::new(Arc::new(cluster), Arc::new(trace));
    setting.guarantees = GuaranteeMode::Off;
    setting.overheads = FamilyOverheads {
        default: OVERHEAD,
        ..FamilyOverheads::default()
    };
    setting
}

fn to_trace_job(number: u64, job: &GeneratedJob, levels: u64) -> TraceJob {
    let workers = (job.milligpu / MILLI).max(1);
    let group = worker_group("made-up", workers, job.milligpu.min(MILLI));
    let spec = JobSpec {
        name: format!("family-{}", job.family),
        user: format!("user-{}", job.user),
        // One family in ten is urgent.
        priority: match job.family % 10 {
            0 => URGENT_PRIORITY,
            lower => (lower % levels) as i32,
        },
        groups: vec![group].into(),
        restart: RestartSpec {
            max_restarts: 0,
            ..RestartSpec::default()
        },
        ..JobSpec::default()
    };
    TraceJob {
        key: number.to_string(),
        submit_ms: job.submit_ms,
        spec: Arc::new(spec),
        truth: JobTruth::Rigid(RecordedRun {
            run_ms: job.run_ms,
            end: job.end,
        }),
    }
}

fn node(index: usize) -> NodeSpec {
    let name = format!("n{index}");
    NodeSpec {
        gpus: node_gpus(GPUS_PER_NODE, &format!("{name}/"), "v100", GPU_MEMORY_GIB),
        millicpu: 96_000,
        mem_bytes: 512 << 30,
        name,
        ..NodeSpec::default()
    }
}
