//! Measures the gain from caching datasets on nodes, and from placing jobs near their data.
//!
//! The workload is that of [`preemption`], with one of 20 datasets for each job family. A fetch takes ten minutes.

use std::sync::Arc;

use berth_baselines::by_name;
use berth_types::{JobEnvironment, MILLI, TimeClass};
use berth_world::workload_sim::{self, FamilyOverheads, SimDatasetCache, SimSettings};

use super::preemption;
use super::table::{ReportRow, Tolerance};
use crate::output::until_interrupted;

const DATASETS: u64 = 20;
const FETCH_MS: u64 = 600_000;
/// Label, datasets cached per node, and whether the planner sees the caches.
const VARIANTS: [(&str, usize, bool); 3] = [
    ("no store", 0, false),
    ("4 kept on each node", 4, false),
    ("4 kept, and jobs placed by them", 4, true),
];

/// Runs all variants on the same workloads, one per seed. Each variant must fetch less than the previous one.
pub fn rows(seeds: &std::ops::Range<u64>) -> anyhow::Result<Vec<ReportRow>> {
    let mut rows = Vec::new();
    let mut max_fetches = None;
    for (variant, cache_size, planner_aware) in VARIANTS {
        let mut fetches = 0.0;
        let mut jobs = Vec::new();
        for seed in seeds.clone() {
            let setting = setting(
                seed,
                SimDatasetCache {
                    fetch_ms: FETCH_MS,
                    capacity: cache_size,
                    is_reported: planner_aware,
                },
            );
            let outcome =
                workload_sim::run(&setting, by_name("fifo")?.as_mut(), &mut until_interrupted)?;
            fetches += outcome.fetches as f64;
            jobs.extend(outcome.jobs);
        }
        let waits = jobs
            .iter()
            .map(|job| job.ledger[TimeClass::Startup] as f64 / f64::from(MILLI) / 3_600_000.0);
        let minutes = jobs
            .iter()
            .filter_map(|job| Some((job.end_ms? - job.submit_ms) as f64 / 60_000.0));
        rows.push(ReportRow::new(
            "datasets",
            format!("{variant}: fetches"),
            fetches,
            max_fetches,
            max_fetches.map_or(Tolerance::Unchecked, |_| Tolerance::AtMost),
        ));
        rows.extend(
            [
                (
                    "% of jobs that start without a fetch",
                    100.0 * waits.clone().filter(|hours| *hours == 0.0).count() as f64
                        / jobs.len() as f64,
                ),
                ("GPU-hours that wait for data", waits.sum()),
                (
                    "minutes from submission to end",
                    minutes.sum::<f64>() / jobs.len() as f64,
                ),
            ]
            .map(|(label, value)| {
                ReportRow::new(
                    "datasets",
                    format!("{variant}: {label}"),
                    value,
                    None,
                    Tolerance::Unchecked,
                )
            }),
        );
        max_fetches = Some(fetches - 1.0);
    }
    Ok(rows)
}

fn setting(seed: u64, datasets: SimDatasetCache) -> SimSettings {
    let mut setting = preemption::setting(seed, 1);
    setting.overheads = FamilyOverheads::default();
    setting.datasets = Some(datasets);
    for job in &mut Arc::make_mut(&mut setting.trace).jobs {
        let spec = Arc::make_mut(&mut job.spec);
        let family: u64 = spec.name.trim_start_matches("family-").parse().unwrap_or(0);
        let datasets = [("data".to_owned(), format!("/data/{}", family % DATASETS))].into();
        spec.setup = Some(Arc::new(JobEnvironment {
            datasets,
            ..JobEnvironment::default()
        }));
    }
    for node in &mut Arc::make_mut(&mut setting.cluster).nodes {
        node.admission.abilities.files = true;
        node.admission.abilities.datasets = true;
    }
    setting
}

#[cfg(test)]
mod tests {
    use super::super::table::RowVerdict;

    #[test]
    fn caching_saves_fetches_and_cache_aware_placement_saves_more() {
        let rows = super::rows(&(1..2)).unwrap();
        assert_eq!(
            rows.iter()
                .filter(|row| row.verdict == RowVerdict::Pass)
                .count(),
            2,
            "{rows:#?}"
        );
    }
}
