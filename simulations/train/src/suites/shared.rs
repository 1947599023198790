//! `berth-train evaluate --suite shared`: continuous runs of clusters with many users, with default settings.

use std::io::Write;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, ensure};
use berth_planner::policy::Policy;
use berth_policy::FamilyPriors;
use berth_policy::learned::{LearnedPolicy, ModelArtifact};
use berth_scaling::random::ScalingRng;
use berth_sim::experiment::behaviour::{JobBehaviourMix, TimeLimitMode};
use berth_sim::experiment::waits::{WaitReport, WaitSummary};
use berth_sim::runner::with_progress;
use berth_world::workload_sim::{self, GuaranteeMode, JobTruth, SimSettings, TraceJob};

use super::head;
use super::weeks::{self, Hardware};
use crate::mixed;
use crate::recorded::{KTH, PAI, PHILLY, VENUS, thinned};

/// Berth's policies have every plan checked. The others run as published, and none of them starves a job.
const POLICIES: [(&str, GuaranteeMode); 5] = [
    ("learned", GuaranteeMode::Checked),
    ("fifo", GuaranteeMode::Checked),
    ("easy", GuaranteeMode::Off),
    ("easy++", GuaranteeMode::Off),
    ("multifactor", GuaranteeMode::Off),
];
/// For the traces that have no users.
const USERS: u32 = 60;
/// The busiest month of Venus, and its last eight weeks.
const VENUS_MONTH: Range<u64> = 120..150;
const VENUS_WEEKS: Range<u64> = 112..168;
/// Jobs that are drawn from a trace for a pooled cluster, and the share of its GPU time that they ask for.
const POOLED_JOBS: f64 = 10_000.0;
const POOLED_LOAD: f64 = 0.7;
/// KTH's wide jobs span all models and run at the speed of the slowest, so the recorded arrival rate would overload any policy.
const KTH_MIXED_RATE: f64 = 0.6;

/// Assumed, since no trace has them: only a fifth of the jobs checkpoint on request.
fn habits(users: Option<u32>) -> JobBehaviourMix {
    JobBehaviourMix {
        no_checkpoints: 60,
        own_schedule: 20,
        users,
        ..JobBehaviourMix::default()
    }
}

/// Assumed likewise: two jobs in five have a generous time limit, one has a rough estimate, and two state nothing.
fn state_runtimes(jobs: &mut [TraceJob], random: &mut ScalingRng) {
    for job in jobs {
        let JobTruth::Rigid(rigid) = job.truth else {
            continue;
        };
        let spec = Arc::make_mut(&mut job.spec);
        let run_ms = rigid.run_ms as f64;
        match random.index(5) {
            0 | 1 => {
                let hours = (run_ms * random.log_uniform(1.2, 10.0) / 3_600_000.0).ceil() as u64;
                spec.time_limit_ms = hours.next_power_of_two() * 3_600_000;
            }
            2 => spec.expected_ms = (run_ms * random.normal().exp()).max(1_000.0) as u64,
            _ => {}
        }
    }
}

fn with(habits: JobBehaviourMix, mut setting: SimSettings) -> SimSettings {
    habits.apply(&mut setting);
    setting
}

/// Workloads in which no job can be preempted, each with its name.
fn without_checkpoints() -> anyhow::Result<Vec<(String, SimSettings)>> {
    let kth = KTH.read()?;
    let venus = VENUS.read()?;
    let usual = JobBehaviourMix::default();
    let mut workloads = Vec::new();
    for (stated, time_limits) in [
        ("time limits", TimeLimitMode::Enforced),
        ("only `expected`", TimeLimitMode::Expected),
        ("nothing stated", TimeLimitMode::None),
    ] {
        let setting = kth.setting(kth.days(&KTH.unseen), 1.0, false);
        workloads.push((
            format!("KTH, {stated}"),
            with(
                JobBehaviourMix {
                    time_limits,
                    ..usual
                },
                setting,
            ),
        ));
    }
    for (name, users) in [("one user", None), ("60 users", Some(USERS))] {
        let setting = venus.setting(venus.days(&VENUS_MONTH), 1.6, false);
        workloads.push((
            format!("a month of Venus, {name}"),
            with(JobBehaviourMix { users, ..usual }, setting),
        ));
    }
    let arrivals = mixed::arrivals(&venus.days(&VENUS_WEEKS));
    let mut setting = mixed::setting(
        mixed::cluster(&[""; 3]),
        arrivals,
        8 * weeks::JOBS,
        POOLED_LOAD,
        0,
    );
    Hardware::gavel()?.install(&mut setting)?;
    workloads.push((
        "eight weeks of Venus, Gavel's speeds".to_owned(),
        with(
            JobBehaviourMix {
                no_checkpoints: 100,
                ..usual
            },
            setting,
        ),
    ));
    Ok(workloads)
}

/// Each trace on one GPU model and on three.
fn with_mixed_habits() -> anyhow::Result<Vec<(String, SimSettings)>> {
    let mut workloads = Vec::new();
    let mut add = |trace: &str, hardware: Hardware, mut setting: SimSettings| {
        hardware.install(&mut setting)?;
        workloads.push((format!("{trace}, mixed habits, {}", hardware.name), setting));
        anyhow::Ok(())
    };
    let kth = KTH.read()?;
    for (hardware, rate) in [
        (Hardware::uniform(), 1.0),
        (Hardware::zeus()?, KTH_MIXED_RATE),
    ] {
        add(
            KTH.name,
            hardware,
            with(habits(None), kth.setting(kth.days(&KTH.unseen), rate, true)),
        )?;
    }
    for origin in [VENUS, PHILLY, PAI] {
        let recorded = origin.read()?;
        let mut random = ScalingRng::new(0, 16);
        let jobs = recorded.days(&(origin.trained.end..origin.trained.end + 42));
        let share = POOLED_JOBS / jobs.len() as f64;
        let mut jobs = thinned(jobs, share, &mut random);
        state_runtimes(&mut jobs, &mut random);
        let setting = with(
            habits(Some(USERS)),
            recorded.pooled(jobs, POOLED_LOAD, true),
        );
        add(origin.name, Hardware::uniform(), setting.clone())?;
        add(origin.name, Hardware::gavel()?, setting)?;
    }
    Ok(workloads)
}

struct Run {
    policy: &'static str,
    completion_s: f64,
    waits: WaitSummary,
}

fn run(
    setting: &SimSettings,
    (name, guarantees): (&'static str, GuaranteeMode),
    artifact: &ModelArtifact,
) -> anyhow::Result<Run> {
    let mut policy: Box<dyn Policy> = match name {
        "learned" => Box::new(LearnedPolicy::from_artifact(
            artifact,
            FamilyPriors::default(),
        )),
        other => berth_baselines::by_name(other)?,
    };
    let outcome = workload_sim::run(
        &SimSettings {
            guarantees,
            ..setting.clone()
        },
        &mut *policy,
        &mut workload_sim::ignore_progress,
    )?;
    let figures = outcome.metrics(name, "");
    ensure!(
        outcome.unfinished == 0,
        "{} jobs are left waiting",
        outcome.unfinished
    );
    for (job, ran) in setting.trace.jobs.iter().zip(&outcome.jobs) {
        // A job that saves only on its own schedule is stopped just after a save, and repeats those seconds.
        let stops = if job
            .spec
            .labels
            .contains_key(workload_sim::OWN_SCHEDULE_LABEL)
        {
            ran.restarts
        } else {
            0
        };
        let allowed =
            u64::from(stops) * berth_planner::CHECKPOINT_FRESH_MS * job.spec.min_milligpu();
        ensure!(
            ran.ledger[berth_types::TimeClass::Rework] <= allowed,
            "job {} has lost work",
            job.key
        );
    }
    ensure!(
        outcome
            .jobs
            .iter()
            .all(|job| job.outcome != Some(berth_types::FinalOutcome::TimedOut)),
        "a job has reached its time limit"
    );
    Ok(Run {
        policy: name,
        completion_s: figures.avg_jct_s,
        waits: WaitReport::simulated(&setting.trace, &outcome).all,
    })
}

/// Prints a row for each workload as soon as it is measured.
///
/// # Errors
/// If a trace is missing or invalid, a plan breaks a guarantee, or work is lost.
pub fn evaluate(
    artifact: &ModelArtifact,
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    writeln!(
        out,
        "Each policy's mean wait in seconds, and then more on `learned`:\n"
    )?;
    let of_learned = [
        "bounded slowdown / `easy`",
        "longest wait / `easy`",
        "completion time, s",
        "/ best other",
    ];
    head(
        out,
        &[
            &["workload"],
            &POLICIES.map(|(name, _)| name)[..],
            &of_learned,
        ]
        .concat(),
    )?;
    for (name, setting) in without_checkpoints()?
        .into_iter()
        .chain(with_mixed_habits()?)
    {
        let runs = with_progress(threads, POLICIES.len(), &|turn| {
            run(&setting, POLICIES[turn], artifact)
                .with_context(|| format!("{name}, under {}", POLICIES[turn].0))
        })?;
        let (learned, easy) = (&runs[0], &runs[2]);
        let best = runs[1..]
            .iter()
            .min_by(|a, b| a.completion_s.total_cmp(&b.completion_s))
            .unwrap_or(easy);
        writeln!(
            out,
            "| {name} | {} | {:.2} | {:.2} | {:.0} | {:.2} (`{}`) |",
            Vec::from_iter(runs.iter().map(|run| format!("{:.0}", run.waits.mean_s))).join(" | "),
            learned.waits.bounded_slowdown / easy.waits.bounded_slowdown,
            learned.waits.longest_s.max(1.0) / easy.waits.longest_s.max(1.0),
            learned.completion_s,
            learned.completion_s / best.completion_s,
            best.policy,
        )?;
    }
    Ok(())
}
