//! `berth-train evaluate --suite sites`: what a night's training brings a site in the weeks after it.

use std::io::Write;

use berth_policy::learned::ModelArtifact;
use berth_sim::runner::in_parallel;

use super::{cell, head};
use crate::recorded::{Origin, PAI, PHILLY, VENUS, shaken, thinned, with_jobs};
use crate::search::SearchOptions;
use crate::site::{Site, under};
use berth_scaling::random::ScalingRng;

/// Jobs of a site, at most and about. The last third comes after the training.
const JOBS: f64 = 4_500.0;

/// A trace, the virtual cluster if it is one, the days, the load, and whether jobs save.
type Case = (
    Origin,
    Option<&'static str>,
    std::ops::Range<u64>,
    f64,
    bool,
);

const SITES: [Case; 6] = [
    (VENUS, None, 112..180, 1.0, true),
    (VENUS, None, 112..180, 0.9, false),
    (PHILLY, Some("6214e9"), 66..110, 1.0, true),
    (PHILLY, Some("11cb48"), 66..110, 1.0, false),
    (PHILLY, Some("b436b2"), 66..110, 1.1, true),
    (PAI, None, PAI.unseen, 1.0, true),
];

/// Prints a row for each site as soon as it is measured.
///
/// # Errors
/// If a file is not there or not sound, or a run breaks off.
pub fn evaluate(
    artifact: &ModelArtifact,
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    head(
        out,
        &[
            "site",
            "checkpoints",
            "jobs",
            "candidate's test ratio",
            "taken",
            "later weeks vs shipped weights",
        ],
    )?;
    for (seed, (origin, queue, days, load, saves)) in (0..).zip(SITES) {
        let recorded = origin.read()?;
        let mut jobs = recorded.days(&days);
        jobs.retain(|job| queue.is_none_or(|queue| job.spec.queue == queue));
        let share = JOBS / jobs.len() as f64;
        let whole = recorded.pooled(
            thinned(jobs, share, &mut ScalingRng::new(seed, 5)),
            load,
            saves,
        );
        let (past, later) = whole.trace.jobs.split_at(whole.trace.jobs.len() * 2 / 3);
        let site = Site {
            setting: with_jobs(&whole, past.to_vec()),
            present: artifact.clone(),
            other: None,
            agent: Default::default(),
        };
        let folder = tempfile::tempdir()?;
        let candidate = site.train(&SearchOptions {
            out: folder.path().to_owned(),
            seed,
            generations: 10,
            jobs: threads,
        })?;
        let test = site.test(&candidate, threads)?;
        let wins = test.objection().is_none();
        let later = with_jobs(&whole, later.to_vec());
        let ratios = in_parallel(threads, 5, &|draw| {
            let setting = shaken(&later, draw as u64);
            Ok(
                under(if wins { &candidate } else { artifact }, &setting)?.mean_s()
                    / under(artifact, &setting)?.mean_s(),
            )
        })?;
        let yes = |holds: bool| if holds { "yes" } else { "no" };
        let name = [Some(origin.name), queue]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(" ");
        let tested = format!("{:.3} ± {:.3}", test.ratio(), test.plus_minus);
        writeln!(
            out,
            "| {name} | {} | {} | {tested} | {} | {} |",
            yes(saves),
            past.len(),
            yes(wins),
            cell(ratios)
        )?;
    }
    Ok(())
}
