//! `berth-train evaluate --suite placement`: what each layer of learned placement adds, on weeks and speed tables that no weight has seen.

use std::io::Write;
use std::sync::Arc;

use berth_planner::policy::Policy;
use berth_policy::learned::{ModelArtifact, PlacementMode};
use berth_rl::workloads::gpu_node;
use berth_sim::load::outages::OutageTrace;
use berth_sim::runner::with_progress;
use berth_world::workload_sim::{self, SimCluster, SimSettings};

use super::weeks::{self, Hardware, WEEKS};
use super::{geometric_mean, head, learned, ratio, without_agent};
use crate::evaluate::Blind;
use crate::mixed;
use crate::recorded::DAY_MS;
use crate::rollout::{Times, rollout};
use crate::workloads::traces;

const LOADS: [f64; 2] = [0.4, 0.7];
/// InfiniteHBD's later half.
const OUTAGE_DAYS: std::ops::Range<u64> = 174..348;
/// Gangs that run at a time, and the nodes of each: half of 400.
const GANGS: (usize, u32) = (4, 50);

type PolicyMaker<'m> = dyn Fn() -> Box<dyn Policy> + Sync + 'm;

fn p99_s(times: &Times) -> f64 {
    let mut all = times.jct_s.clone();
    all.sort_by(f64::total_cmp);
    all.get(all.len() * 99 / 100).copied().unwrap_or(0.0)
}

const HEADINGS: [&str; 6] = [
    "fastest free model",
    "rule",
    "agent",
    "its 99th percentile",
    "agent / fastest",
    "agent / rule",
];

/// The cells of [`HEADINGS`]. With several artifacts, a week counts with their geometric mean, and the last cell has their range.
fn compare(
    settings: &[SimSettings],
    artifacts: &[ModelArtifact],
    threads: usize,
) -> anyhow::Result<String> {
    let rule = without_agent(&artifacts[0]);
    let baselines = [
        (&rule, PlacementMode::Tightest),
        (&rule, PlacementMode::Fastest),
        (&rule, PlacementMode::Learned),
    ];
    let policies: Vec<_> = baselines
        .into_iter()
        .chain(
            artifacts
                .iter()
                .map(|artifact| (artifact, PlacementMode::Learned)),
        )
        .collect();
    let runs = with_progress(threads, settings.len() * policies.len(), &|turn| {
        let (artifact, placement) = policies[turn % policies.len()];
        let times = rollout(
            &settings[turn / policies.len()],
            &mut learned(artifact, placement),
        )?;
        Ok([times.mean_s(), p99_s(&times)])
    })?;
    let weeks = || runs.chunks(policies.len());
    let agent = |week: &[[f64; 2]], figure: usize| {
        geometric_mean(week[baselines.len()..].iter().map(|run| run[figure]))
    };
    let mut cells: Vec<_> = (1..baselines.len())
        .map(|at| ratio(weeks().map(|week| week[at][0] / week[0][0])))
        .collect();
    cells.extend(
        [(0, 0), (0, 1), (1, 0), (2, 0)]
            .map(|(of, figure)| ratio(weeks().map(|week| agent(week, figure) / week[of][figure]))),
    );
    let mut text = cells.join(" | ");
    if artifacts.len() > 1 {
        let seeds = (baselines.len()..policies.len())
            .map(|at| geometric_mean(weeks().map(|week| week[at][0] / week[2][0])));
        text += &format!(
            " (seeds: {})",
            Vec::from_iter(seeds.map(|ratio| format!("{ratio:.3}"))).join(", ")
        );
    }
    Ok(text)
}

/// Prints each row as soon as it is measured. `artifacts` are the same training with different seeds.
///
/// # Errors
/// If a file is not there or not sound, or a run breaks off.
pub fn evaluate(
    artifacts: &[ModelArtifact],
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    let weeks = weeks::unseen()?;
    let gavel = Hardware::gavel()?;
    writeln!(
        out,
        "Mean job completion time, relative to the tightest fit unless a column says otherwise:\n"
    )?;
    let columns = ["speeds", "load", "`change_gpu_type`"];
    head(out, &[&columns, &HEADINGS[..]].concat())?;
    for hardware in [&gavel, &Hardware::zeus()?] {
        for (load, moves) in LOADS.iter().flat_map(|load| [(load, false), (load, true)]) {
            let mut settings = hardware.settings(&weeks, *load)?;
            let weeks = settings
                .iter_mut()
                .map(|week| Arc::make_mut(&mut week.trace));
            for job in weeks.flat_map(|week| &mut week.jobs) {
                Arc::make_mut(&mut job.spec).restart.change_gpu_type = moves;
            }
            let cells = compare(&settings, artifacts, threads)?;
            writeln!(out, "| {} | {load} | {moves} | {cells} |", hardware.name)?;
        }
    }
    writeln!(out)?;
    head(out, &["what", "ratio"])?;
    let artifact = &artifacts[0];
    let against = |settings: &[SimSettings], other: &PolicyMaker<'_>| {
        against(artifact, settings, other, threads)
    };
    let uniform = against(&Hardware::uniform().settings(&weeks, LOADS[1])?, &|| {
        Box::new(learned(artifact, PlacementMode::Tightest))
    })?;
    writeln!(
        out,
        "| one model and no faults: agent / tightest fit | {uniform} |"
    )?;
    for percent in [mixed::THROTTLED_PERCENT, mixed::SUSPECT_PERCENT] {
        for hardware in [&Hardware::uniform(), &gavel] {
            let name = hardware.name;
            let ailing = hardware.faulty_settings(&weeks, LOADS[0], percent)?;
            let nvml = against(&ailing, &|| {
                Box::new(Blind(Box::new(learned(artifact, PlacementMode::Learned))))
            })?;
            writeln!(
                out,
                "| GPUs throttle to {percent} % and fail, {name}: with NVML's readings / without | {nvml} |"
            )?;
        }
    }
    Ok(writeln!(
        out,
        "| interruptions of gangs under InfiniteHBD's faults: agent / tightest fit | {} |",
        interruptions(artifact, threads)?
    )?)
}

/// The mean completion time under the artifact, relative to another policy.
fn against(
    artifact: &ModelArtifact,
    settings: &[SimSettings],
    other: &PolicyMaker<'_>,
    threads: usize,
) -> anyhow::Result<String> {
    let ratios = with_progress(threads, settings.len(), &|week| {
        let own = rollout(
            &settings[week],
            &mut learned(artifact, PlacementMode::Learned),
        )?;
        Ok(own.mean_s() / rollout(&settings[week], &mut *other())?.mean_s())
    })?;
    Ok(ratio(ratios.into_iter()))
}

/// Gangs of about a day keep half of the nodes busy. Each draw deals the trace's nodes out anew.
fn interruptions(artifact: &ModelArtifact, threads: usize) -> anyhow::Result<String> {
    let outages = OutageTrace::read(&traces()?.join("infinitehbd-2025/fault_trace.json.gz"))?
        .since(OUTAGE_DAYS.start * DAY_MS);
    let ratios = with_progress(threads, WEEKS as usize, &|draw| {
        let cluster = SimCluster {
            nodes: (0..400).map(|number| gpu_node(number, "h100", 8)).collect(),
            ..SimCluster::default()
        };
        let count = GANGS.0 * (OUTAGE_DAYS.end - OUTAGE_DAYS.start) as usize;
        let jobs = (0..count).map(|number| {
            mixed::job(
                number,
                number as u64 * DAY_MS / GANGS.0 as u64,
                8 * GANGS.1,
                DAY_MS - DAY_MS / 24,
            )
        });
        let mut setting = mixed::plain(cluster, jobs.collect(), draw as u64);
        outages.apply(&mut setting);
        let restarts = |placement| -> anyhow::Result<f64> {
            let outcome = workload_sim::run(
                &setting,
                &mut learned(artifact, placement),
                &mut workload_sim::ignore_progress,
            )?;
            Ok((outcome.starts - outcome.evictions) as f64 - count as f64)
        };
        Ok(restarts(PlacementMode::Learned)? / restarts(PlacementMode::Tightest)?)
    })?;
    Ok(ratio(ratios.into_iter()))
}
