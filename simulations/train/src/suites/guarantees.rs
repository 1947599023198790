//! `berth-train evaluate --suite guarantees` and `violations`: what the scheduling guarantees cost, and whether they hold.

use std::io::Write;

use anyhow::{Context, ensure};
use berth_baselines::registry;
use berth_planner::policy::Policy;
use berth_policy::FamilyPriors;
use berth_policy::learned::{LearnedPolicy, ModelArtifact};
use berth_scaling::random::ScalingRng;
use berth_sim::experiment::behaviour::JobBehaviourMix;
use berth_sim::runner::with_progress;
use berth_world::workload_sim::{self, GuaranteeMode, SimOutcome, SimSettings};

use super::head;
use crate::recorded::{PHILLY, Recorded, VENUS, thinned};

/// Loads from 0.1 to 2 times what the cluster can do.
const LOADS: usize = 20;
/// Jobs of a checked run. Some published policies search for seconds in each round with more.
const CHECKED_JOBS: f64 = 400.0;
/// Beyond the names alone, the settings under which policies preempt or keep no room.
const WITH_SETTINGS: [&str; 3] = [
    "fifo:preempt=yes",
    "fifo:backfill=greedy",
    "srtf:preempt=yes,durations=predicted",
];

fn run(setting: &SimSettings, name: &str, artifact: &ModelArtifact) -> anyhow::Result<SimOutcome> {
    let mut policy: Box<dyn Policy> = match name {
        "learned" => Box::new(LearnedPolicy::from_artifact(
            artifact,
            FamilyPriors::default(),
        )),
        "gavel" | "pollux" | "sia" | "flow" => {
            berth_baselines::by_name(&format!("{name}:interval=3600"))?
        }
        other => berth_baselines::by_name(other)?,
    };
    let outcome = workload_sim::run(setting, &mut *policy, &mut workload_sim::ignore_progress)?;
    ensure!(
        outcome.unfinished == 0,
        "{name} left {} jobs waiting",
        outcome.unfinished
    );
    Ok(outcome)
}

/// Prints `learned` with the guarantees against itself without them.
///
/// # Errors
/// If a file is missing or invalid, or a run breaks off.
pub fn cost(artifact: &ModelArtifact, threads: usize, out: &mut dyn Write) -> anyhow::Result<()> {
    head(
        out,
        &[
            "cluster",
            "load",
            "jobs",
            "mean, s",
            "vs no guarantees",
            "p99 vs no guarantees",
            "GPU-hours lost",
            "without",
        ],
    )?;
    for (origin, loads) in [(VENUS, [1.0, 1.6, 2.0]), (PHILLY, [1.0, 3.0, 6.0])] {
        let recorded = origin.read()?;
        // A job that is cancelled without the guarantees would count as quick, so all can be requeued.
        let mixed = JobBehaviourMix {
            no_requeue: 0,
            ..JobBehaviourMix::MIXED
        };
        let kinds = [
            ("save on request", true, JobBehaviourMix::default()),
            ("mixed", true, mixed),
            ("never save", false, JobBehaviourMix::default()),
        ];
        for ((jobs, saves, habits), load) in kinds
            .into_iter()
            .flat_map(|kind| loads.map(|load| (kind, load)))
        {
            let mut setting = recorded.setting(recorded.days(&origin.unseen), load, saves);
            habits.apply(&mut setting);
            let runs = with_progress(threads, 2, &|turn| {
                let setting = SimSettings {
                    guarantees: [GuaranteeMode::On, GuaranteeMode::Off][turn],
                    ..setting.clone()
                };
                Ok(run(&setting, "learned", artifact)?.metrics("learned", ""))
            })?;
            let (with, without) = (&runs[0], &runs[1]);
            writeln!(
                out,
                "| {} | {load} | {jobs} | {:.0} | {:.3} | {:.3} | {:.0} | {:.0} |",
                origin.name,
                with.avg_jct_s,
                with.avg_jct_s / without.avg_jct_s,
                with.p99_jct_s / without.p99_jct_s,
                with.lost_gpu_hours,
                without.lost_gpu_hours
            )?;
        }
    }
    Ok(())
}

/// A sample of the jobs on one pool. The traces have no priorities, so a tenth gets a higher one; their virtual clusters stand for users.
fn checked(recorded: &Recorded, days: &std::ops::Range<u64>, turn: usize) -> SimSettings {
    let jobs = recorded.days(days);
    let mut random = ScalingRng::new(turn as u64, 11);
    let share = CHECKED_JOBS / jobs.len() as f64;
    let mut jobs = thinned(jobs, share, &mut random);
    for job in &mut jobs {
        let spec = std::sync::Arc::make_mut(&mut job.spec);
        spec.user.clone_from(&spec.queue);
        spec.priority = i32::from(random.uniform() < 0.1);
        if let workload_sim::JobTruth::Rigid(rigid) = job.truth
            && random.uniform() < 0.7
        {
            spec.time_limit_ms = 2 * rigid.run_ms + 600_000;
        }
    }
    let mut setting = recorded.pooled(jobs, 0.1 * (turn + 1) as f64, true);
    JobBehaviourMix::MIXED.apply(&mut setting);
    setting.guarantees = GuaranteeMode::Checked;
    setting
}

/// Prints how many plans of each policy were checked.
///
/// # Errors
/// At the first violation, or if a run leaves jobs waiting.
pub fn violations(
    artifact: &ModelArtifact,
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    head(
        out,
        &[
            "cluster",
            "policy",
            "runs that ended",
            "plans without a violation",
            "evictions",
        ],
    )?;
    for origin in [VENUS, PHILLY] {
        let recorded = origin.read()?;
        let settings: Vec<_> = (0..LOADS)
            .map(|turn| checked(&recorded, &origin.unseen, turn))
            .collect();
        for name in registry::NAMES.into_iter().rev().chain(WITH_SETTINGS) {
            let runs = with_progress(threads, LOADS, &|turn| {
                run(&settings[turn], name, artifact).with_context(|| {
                    format!("{name} on {}, load {} of {LOADS}", origin.name, turn + 1)
                })
            })?;
            let sum = |count: fn(&SimOutcome) -> u64| runs.iter().map(count).sum::<u64>();
            writeln!(
                out,
                "| {} | {name} | {} | {} | {} |",
                origin.name,
                runs.len(),
                sum(|run| run.rounds),
                sum(|run| run.evictions)
            )?;
        }
    }
    Ok(())
}
