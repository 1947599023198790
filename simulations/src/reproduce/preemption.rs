//! What preemption by priority throws away, if victims are chosen by what they lose or by their priority alone; at once,
//! and with the waiting that Berth's preemption does by default.
//!
//! A made-up workload as on Philly keeps 256 GPUs busy, and one job in ten is urgent. Jobs save every half an hour, and an
//! eviction loses what came after the last save.

use std::sync::Arc;

use anyhow::Context;
use berth_baselines::by_name;
use berth_types::{
    GpuInfo, GroupSpec, JobSpec, MILLI, NodeSpec, Resources, RestartSpec, TimeClass,
};
use berth_world::workload_sim::generate::{GeneratedJob, Published, Recipe, generate};
use berth_world::workload_sim::{
    self, Cluster, Outcome, Overhead, Overheads, Rigid, Setting, Trace, TraceJob, Truth,
};

use super::table::{Band, Row};
use crate::output::until_interrupted;

/// When jobs evict others, with the policies that go by priority alone and by what is lost. The second one of each is
/// held against the first.
const MOMENTS: [(&str, [(&str, &str); 2]); 2] = [
    (
        "at once",
        [
            (
                "by priority alone",
                "fifo:preempt=yes,victims=lowest,patience=0",
            ),
            ("by what is lost", "fifo:preempt=yes,patience=0"),
        ],
    ),
    (
        "once that pays",
        [
            ("by priority alone", "fifo:preempt=yes,victims=lowest"),
            ("by what is lost", "fifo:preempt=yes"),
        ],
    ),
];
/// Each makes its own workload.
pub const SEEDS: std::ops::Range<u64> = 1..6;
/// What may be lost at most, as a share of what a choice by priority alone loses.
const MOST: f64 = 0.5;
const NODES: usize = 32;
const GPUS: u16 = 8;
/// Priority of urgent jobs; that of the others is lower.
const URGENT: i32 = 10;
/// What saving and restarting costs.
const OVERHEAD: Overhead = Overhead {
    first_start_ms: 120_000,
    restart_ms: 120_000,
    checkpoint_every_ms: 1_800_000,
    save_ms: 30_000,
    eviction_loses: true,
};
/// Thousandths of GPUs times milliseconds in one GPU-hour.
const GPU_HOUR: f64 = 1_000.0 * 3_600_000.0;

/// What evictions threw away, in GPU-hours.
#[derive(Clone, Copy, Debug, Default)]
struct Lost {
    evictions: u64,
    /// Work since the last checkpoint.
    work: f64,
    /// Starts beyond the first.
    starts: f64,
    /// Urgent jobs, and how long they waited for their first start, together.
    urgent: u64,
    waited_min: f64,
}

/// All choices on the same workloads, one for each seed: first with one lower priority, then with three.
///
/// # Errors
/// If a run cannot be carried out.
pub fn rows(seeds: &std::ops::Range<u64>) -> anyhow::Result<Vec<Row>> {
    let mut rows = Vec::new();
    for levels in [1, 3] {
        let of = match levels {
            1 => "one lower priority".to_owned(),
            _ => format!("{levels} lower priorities"),
        };
        for (moment, choices) in MOMENTS {
            let mut both = [0.0; 2];
            for ((name, policy), both) in choices.into_iter().zip(&mut both) {
                let lost = lost(policy, levels, seeds)?;
                let waited_min = lost.waited_min / lost.urgent.max(1) as f64;
                let figures = [
                    ("evictions", lost.evictions as f64),
                    ("GPU-hours of work lost", lost.work),
                    ("GPU-hours of further starts", lost.starts),
                    ("minutes that urgent jobs wait", waited_min),
                ];
                rows.extend(figures.map(|(what, figure)| {
                    let what = format!("{of}, evicted {moment}, {name}: {what}");
                    Row::new("preemption", what, figure, None, Band::Told)
                }));
                *both = lost.work + lost.starts;
            }
            // With more priorities there are few of the lowest to choose from, and who is evicted evicts others in turn.
            let (bound, band) = match (levels, moment) {
                (1, _) | (_, "once that pays") => (Some(MOST), Band::AtMost),
                _ => (None, Band::Told),
            };
            let what =
                format!("{of}, evicted {moment}: lost by what is lost, of that by priority alone");
            rows.push(Row::new("preemption", what, both[1] / both[0], bound, band));
        }
    }
    Ok(rows)
}

fn lost(policy: &str, levels: u64, seeds: &std::ops::Range<u64>) -> anyhow::Result<Lost> {
    let mut lost = Lost::default();
    for seed in seeds.clone() {
        let setting = setting(seed, levels);
        let run = workload_sim::run(&setting, by_name(policy)?.as_mut(), &mut until_interrupted);
        lost.add(
            &setting,
            &run.with_context(|| format!("{policy}, seed {seed}"))?,
        );
    }
    Ok(lost)
}

impl Lost {
    fn add(&mut self, setting: &Setting, outcome: &Outcome) {
        self.evictions += outcome.evictions;
        for (job, outcome) in setting.trace.jobs.iter().zip(&outcome.jobs) {
            if let (URGENT, Some(start_ms)) = (job.spec.priority, outcome.first_start_ms) {
                self.urgent += 1;
                self.waited_min += (start_ms - outcome.submit_ms) as f64 / 60_000.0;
            }
        }
        for job in outcome.jobs.iter().filter(|job| job.restarts > 0) {
            let start = job.ledger[TimeClass::Startup] / u64::from(job.restarts + 1);
            self.work += job.ledger[TimeClass::Rework] as f64 / GPU_HOUR;
            self.starts += (start * u64::from(job.restarts)) as f64 / GPU_HOUR;
        }
    }
}

pub(super) fn setting(seed: u64, levels: u64) -> Setting {
    let jobs = generate(&Recipe {
        jobs: 2_000,
        seed,
        days: 4.0,
        like: Published::Philly,
        max_milligpu: 64 * MILLI,
        max_run_ms: 2 * 86_400_000,
        elastic_per_mille: 0,
    });
    let trace = Trace {
        name: format!("synthetic, like Philly, seed {seed}"),
        jobs: (0u64..)
            .zip(&jobs)
            .map(|(n, job)| traced(n, job, levels))
            .collect(),
    };
    let cluster = Cluster {
        name: "32 nodes of 8 GPUs".to_owned(),
        nodes: (0..NODES).map(node).collect(),
        ..Cluster::default()
    };
    let mut setting = Setting::new(Arc::new(cluster), Arc::new(trace));
    setting.guarantees = berth_world::workload_sim::Guarantees::Off;
    setting.overheads = Overheads {
        usual: OVERHEAD,
        ..Overheads::default()
    };
    setting
}

fn traced(number: u64, job: &GeneratedJob, levels: u64) -> TraceJob {
    let workers = (job.milligpu / MILLI).max(1);
    let group = GroupSpec {
        name: "worker".to_owned(),
        command: vec!["made-up".to_owned()],
        min_workers: workers,
        max_workers: workers,
        gang: true,
        resources: Resources {
            milligpu: job.milligpu.min(MILLI),
            ..Resources::default()
        },
        node_labels: Default::default(),
        ..GroupSpec::default()
    };
    let spec = JobSpec {
        name: format!("family-{}", job.family),
        user: format!("user-{}", job.user),
        priority: match job.family % 10 {
            0 => URGENT,
            lower => (lower % levels) as i32,
        },
        groups: vec![group],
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
        truth: Truth::Rigid(Rigid {
            run_ms: job.run_ms,
            end: job.end,
        }),
    }
}

fn node(index: usize) -> NodeSpec {
    let name = format!("n{index}");
    let gpu = |gpu: u16| GpuInfo {
        uuid: format!("{name}/{gpu}"),
        model: "v100".to_owned(),
        mem_bytes: 32 << 30,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        gpus: (0..GPUS).map(gpu).collect(),
        millicpu: 96_000,
        mem_bytes: 512 << 30,
        name,
        ..NodeSpec::default()
    }
}
