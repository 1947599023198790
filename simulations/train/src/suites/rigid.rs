//! `berth-train evaluate --suite rigid`: recorded jobs of a fixed size, from the recorded load to overload.

use std::io::Write;

use berth_planner::policy::Policy;
use berth_policy::Priors;
use berth_policy::learned::{Artifact, Learned};
use berth_world::twin::{self, Figures, Setting};

use super::head;
use crate::parallel::measured;
use crate::recorded::{PHILLY, VENUS};

/// None of them knows the future.
const FOR_SAVING: [&str; 5] = [
    "learned",
    "fifo",
    "fifo:backfill=greedy",
    "soft+las",
    "srtf:preempt=yes,durations=predicted",
];
/// None of them evicts a job that never saves.
const FOR_UNSAVED: [&str; 4] = ["learned", "fifo", "fifo:backfill=greedy", "qssf"];

/// Its figures, and the longest wait for a first start in seconds.
fn run(setting: &Setting, name: &str, artifact: &Artifact) -> anyhow::Result<(Figures, f64)> {
    let mut policy: Box<dyn Policy> = match name {
        "learned" => Box::new(Learned::of(artifact, Priors::default())),
        other => berth_baselines::by_name(other)?,
    };
    let outcome = twin::run(setting, &mut *policy, &mut twin::unwatched)?;
    anyhow::ensure!(
        outcome.unfinished == 0,
        "{name} left {} jobs waiting",
        outcome.unfinished
    );
    let waits = outcome
        .jobs
        .iter()
        .filter_map(|job| Some(job.first_start_ms? - job.submit_ms));
    Ok((
        outcome.figures(name, ""),
        waits.max().unwrap_or(0) as f64 / 1000.0,
    ))
}

/// Prints a row for each workload as soon as it is measured.
///
/// # Errors
/// If a file is not there or not sound, or a run breaks off.
pub fn evaluate(artifact: &Artifact, threads: usize, out: &mut dyn Write) -> anyhow::Result<()> {
    let of = [
        "mean, s",
        "vs fifo",
        "best baseline",
        "vs best baseline",
        "p99 vs best p99",
        "longest wait vs fifo",
        "GPU-hours lost",
    ];
    head(
        out,
        &[&["cluster", "load", "checkpoints"], &of[..]].concat(),
    )?;
    for (origin, loads) in [(VENUS, [1.0, 1.6, 2.0]), (PHILLY, [1.0, 3.0, 6.0])] {
        let recorded = origin.read()?;
        let cases = [("yes", &FOR_SAVING[..]), ("no", &FOR_UNSAVED)].into_iter();
        for ((saves, names), load) in cases.flat_map(|case| loads.map(|load| (case, load))) {
            let setting = recorded.setting(recorded.days(&origin.unseen), load, saves == "yes");
            let runs = measured(threads, names.len(), &|turn| {
                run(&setting, names[turn], artifact)
            })?;
            let ((own, own_wait_s), (fifo, fifo_wait_s)) = (&runs[0], &runs[1]);
            let others = || runs[1..].iter().map(|(figures, _)| figures);
            let best = others()
                .min_by(|a, b| a.avg_jct_s.total_cmp(&b.avg_jct_s))
                .unwrap_or(fifo);
            let best_p99_s = others()
                .map(|other| other.p99_jct_s)
                .fold(f64::INFINITY, f64::min);
            writeln!(
                out,
                "| {} | {load} | {saves} | {:.0} | {:.3} | {} | {:.3} | {:.3} | {:.2} | {:.0} |",
                origin.name,
                own.avg_jct_s,
                own.avg_jct_s / fifo.avg_jct_s,
                best.policy,
                own.avg_jct_s / best.avg_jct_s,
                own.p99_jct_s / best_p99_s,
                own_wait_s.max(1.0) / fifo_wait_s.max(1.0),
                own.lost_gpu_hours,
            )?;
        }
    }
    Ok(())
}
