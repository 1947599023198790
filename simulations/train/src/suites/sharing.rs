//! `berth-train evaluate --suite sharing`: recorded arrivals on one pool, with kinds of jobs drawn from Gavel's table of pairs.

use std::io::Write;
use std::sync::Arc;

use berth_policy::learned::ModelArtifact;
use berth_sim::load::interference;
use berth_sim::runner::with_progress;
use berth_types::{DEFAULT_QUEUE, GpuSharing};
use berth_world::workload_sim::SimSettings;

use super::{cell, head};
use crate::recorded::{PHILLY, Recorded, VENUS, thinned};
use crate::site::under;
use berth_scaling::random::ScalingRng;

/// Jobs of a run, about.
const JOBS: f64 = 4_000.0;
/// Days that they are drawn from.
const DAYS: u64 = 28;

/// Without sharing, and with.
pub(super) fn settings(
    recorded: &Recorded,
    first_day: u64,
    load: f64,
    seed: u64,
) -> anyhow::Result<[SimSettings; 2]> {
    let jobs = recorded.days(&(first_day..first_day + DAYS));
    let mut random = ScalingRng::new(seed, 4);
    let share = JOBS / jobs.len() as f64;
    let mut setting = recorded.pooled(thinned(jobs, share, &mut random), load, true);
    interference::apply(&interference::default_file()?, &mut setting)?;
    let kinds: Vec<_> = setting.gpu_needs.0.keys().cloned().collect();
    for job in &mut Arc::make_mut(&mut setting.trace).jobs {
        let kind = kinds[random.index(kinds.len())].clone();
        Arc::make_mut(&mut job.spec).labels = [("family".to_owned(), kind)].into_iter().collect();
    }
    let share_gpus = [(DEFAULT_QUEUE.to_owned(), GpuSharing::All)].into();
    Ok([
        setting.clone(),
        SimSettings {
            share_gpus,
            ..setting
        },
    ])
}

/// Prints a row for each load: the mean time to completion with sharing, over that without.
///
/// # Errors
/// If a file is not there or not sound, or a run breaks off.
pub fn evaluate(
    artifact: &ModelArtifact,
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    let traces = [
        (VENUS.read()?, VENUS.unseen.start),
        (PHILLY.read()?, PHILLY.unseen.start),
    ];
    head(out, &["load", VENUS.name, PHILLY.name, "both"])?;
    for load in [0.6, 1.0, 1.2] {
        let ratios = with_progress(threads, 6, &|turn| {
            let (recorded, first_day) = &traces[turn / 3];
            let [without, with] = settings(recorded, *first_day, load, turn as u64)?;
            Ok(under(artifact, &with)?.mean_s() / under(artifact, &without)?.mean_s())
        })?;
        let cells = [&ratios[..3], &ratios[3..], &ratios].map(|part| cell(part.iter().copied()));
        writeln!(out, "| {load} | {} |", cells.join(" | "))?;
    }
    Ok(())
}
