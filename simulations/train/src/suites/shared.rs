//! `berth-train evaluate --suite shared`: continuous runs of clusters with many users, with default settings.

use std::io::Write;

use anyhow::Context;
use berth_planner::policy::Policy;
use berth_policy::learned::{ModelArtifact, PlacementMode};
use berth_sim::runner::with_progress;
use berth_world::workload_sim::{GuaranteeMode, SimSettings};

use super::measure::{RunFigures, measure_checked};
use super::yardstick::{self, TraceCache};
use super::{head, learned};

/// Berth's policies have every plan checked. The others run as published, and none of them starves a job.
const POLICIES: [(&str, GuaranteeMode); 5] = [
    ("learned", GuaranteeMode::Checked),
    ("fifo", GuaranteeMode::Checked),
    ("easy", GuaranteeMode::Off),
    ("easy++", GuaranteeMode::Off),
    ("multifactor", GuaranteeMode::Off),
];

fn run(
    setting: &SimSettings,
    (name, guarantees): (&'static str, GuaranteeMode),
    artifact: &ModelArtifact,
) -> anyhow::Result<RunFigures> {
    let mut policy: Box<dyn Policy> = match name {
        "learned" => Box::new(learned(artifact, PlacementMode::Learned)),
        other => berth_baselines::by_name(other)?,
    };
    let setting = SimSettings {
        guarantees,
        ..setting.clone()
    };
    measure_checked(&setting, &mut *policy)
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
    let traces = TraceCache::default();
    for workload in yardstick::workloads()? {
        let name = &workload.name;
        let setting = workload.build(&traces, 0)?;
        let runs = with_progress(threads, POLICIES.len(), &|turn| {
            run(&setting, POLICIES[turn], artifact)
                .with_context(|| format!("{name}, under {}", POLICIES[turn].0))
        })?;
        let (learned, easy) = (&runs[0], &runs[2]);
        let best = (1..runs.len())
            .min_by(|a, b| runs[*a].completion_s.total_cmp(&runs[*b].completion_s))
            .unwrap_or(1);
        writeln!(
            out,
            "| {name} | {} | {:.2} | {:.2} | {:.0} | {:.2} (`{}`) |",
            Vec::from_iter(runs.iter().map(|run| format!("{:.0}", run.waits.mean_s))).join(" | "),
            learned.waits.bounded_slowdown / easy.waits.bounded_slowdown,
            learned.waits.longest_s.max(1.0) / easy.waits.longest_s.max(1.0),
            learned.completion_s,
            learned.completion_s / runs[best].completion_s,
            POLICIES[best].0,
        )?;
    }
    Ok(())
}
