//! `berth-train evaluate --suite shared`: continuous runs of clusters with many users, with default settings.

use std::io::Write;

use anyhow::Context;
use berth_planner::policy::Policy;
use berth_policy::learned::{ModelArtifact, PlacementMode};
use berth_sim::runner::with_progress;
use berth_world::workload_sim::{GuaranteeMode, SimSettings};

use super::benchmark::{self, TraceCache};
use super::measure::{RunSummary, measure_checked};
use super::{learned, without_agent, write_header};

/// Berth's policies have every plan checked. The others run as published, and none of them starves a job.
/// `rule` is `learned` without its placement agent.
const POLICIES: [(&str, GuaranteeMode); 6] = [
    ("learned", GuaranteeMode::Checked),
    ("rule", GuaranteeMode::Checked),
    ("fifo", GuaranteeMode::Checked),
    ("easy", GuaranteeMode::Off),
    ("easy++", GuaranteeMode::Off),
    ("multifactor", GuaranteeMode::Off),
];

fn run(
    settings: &SimSettings,
    (name, guarantees): (&'static str, GuaranteeMode),
    artifact: &ModelArtifact,
) -> anyhow::Result<RunSummary> {
    let mut policy: Box<dyn Policy> = match name {
        "learned" => Box::new(learned(artifact, PlacementMode::Learned)),
        "rule" => Box::new(learned(&without_agent(artifact), PlacementMode::Learned)),
        other => berth_baselines::by_name(other)?,
    };
    let settings = SimSettings {
        guarantees,
        ..settings.clone()
    };
    measure_checked(&settings, &mut *policy)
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
    let learned_headings = [
        "bounded slowdown / `easy`",
        "longest wait / `easy`",
        "completion time, s",
        "/ best other",
        "completion time, `rule` / `easy`",
    ];
    write_header(
        out,
        &[
            &["workload"],
            &POLICIES.map(|(name, _)| name)[..],
            &learned_headings,
        ]
        .concat(),
    )?;
    let traces = TraceCache::default();
    for workload in benchmark::workloads()? {
        let name = &workload.name;
        let settings = workload.build(&traces, 0)?;
        let runs = with_progress(threads, POLICIES.len(), &|index| {
            run(&settings, POLICIES[index], artifact)
                .with_context(|| format!("{name}, under {}", POLICIES[index].0))
        })?;
        let (learned, rule, easy) = (&runs[0], &runs[1], &runs[3]);
        let best = (2..runs.len())
            .min_by(|a, b| runs[*a].completion_s.total_cmp(&runs[*b].completion_s))
            .unwrap_or(2);
        writeln!(
            out,
            "| {name} | {} | {:.2} | {:.2} | {:.0} | {:.2} (`{}`) | {:.2} |",
            Vec::from_iter(runs.iter().map(|run| format!("{:.0}", run.waits.mean_s))).join(" | "),
            learned.waits.bounded_slowdown / easy.waits.bounded_slowdown,
            learned.waits.longest_s.max(1.0) / easy.waits.longest_s.max(1.0),
            learned.completion_s,
            learned.completion_s / runs[best].completion_s,
            POLICIES[best].0,
            rule.completion_s / easy.completion_s,
        )?;
    }
    Ok(())
}
