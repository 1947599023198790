//! `berth-train evaluate --suite sites`: measures a site's gain from one night's training over the following weeks.

use std::io::Write;

use berth_policy::learned::ModelArtifact;
use berth_scaling::random::ScalingRng;
use berth_sim::runner::in_parallel;

use super::{format_mean, write_header};
use crate::rollout::run_learned;
use crate::search::SearchOptions;
use crate::site::SiteTrainer;
use crate::workloads::recorded::{
    PAI, PHILLY, TraceSource, VENUS, jitter_arrivals, subsample, with_jobs,
};

/// Each site samples up to about this many jobs. The last third arrives after training.
const JOBS: f64 = 4_500.0;

/// A trace, an optional virtual cluster, the days, the load, and whether jobs checkpoint.
type SiteScenario = (
    TraceSource,
    Option<&'static str>,
    std::ops::Range<u64>,
    f64,
    bool,
);

const SITES: [SiteScenario; 6] = [
    (VENUS, None, 112..180, 1.0, true),
    (VENUS, None, 112..180, 0.9, false),
    (PHILLY, Some("6214e9"), 66..110, 1.0, true),
    (PHILLY, Some("11cb48"), 66..110, 1.0, false),
    (PHILLY, Some("b436b2"), 66..110, 1.1, true),
    (PAI, None, PAI.test_days, 1.0, true),
];

fn yes_or_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

/// Prints a row for each site as soon as it is measured.
pub fn evaluate(
    artifact: &ModelArtifact,
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    write_header(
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
    for (seed, (source, queue, days, load, checkpoints)) in (0..).zip(SITES) {
        let recorded = source.read()?;
        let mut jobs = recorded.days(&days);
        jobs.retain(|job| queue.is_none_or(|queue| job.spec.queue == queue));
        let share = JOBS / jobs.len() as f64;
        let full_history = recorded.pooled(
            subsample(jobs, share, &mut ScalingRng::new(seed, 5)),
            load,
            checkpoints,
        );
        let (past, later) = full_history
            .trace
            .jobs
            .split_at(full_history.trace.jobs.len() * 2 / 3);
        let site = SiteTrainer {
            settings: with_jobs(&full_history, past.to_vec()),
            current: artifact.clone(),
            baseline_policy: None,
            agent: Default::default(),
        };
        let dir = tempfile::tempdir()?;
        let candidate = site.train(&SearchOptions {
            out: dir.path().to_owned(),
            seed,
            generations: 10,
            jobs: threads,
        })?;
        let test = site.test(&candidate, threads)?;
        let wins = test.rejection_reason().is_none();
        let later = with_jobs(&full_history, later.to_vec());
        let ratios = in_parallel(threads, 5, &|draw| {
            let settings = jitter_arrivals(&later, draw as u64);
            Ok(
                run_learned(if wins { &candidate } else { artifact }, &settings)?.mean_s()
                    / run_learned(artifact, &settings)?.mean_s(),
            )
        })?;
        let name = [Some(source.name), queue]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(" ");
        let test_ratio = format!("{:.3} ± {:.3}", test.ratio(), test.half_width);
        writeln!(
            out,
            "| {name} | {} | {} | {test_ratio} | {} | {} |",
            yes_or_no(checkpoints),
            past.len(),
            yes_or_no(wins),
            format_mean(ratios)
        )?;
    }
    Ok(())
}
