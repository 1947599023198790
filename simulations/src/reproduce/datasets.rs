//! What it saves to keep datasets on nodes, and to place jobs where theirs are.
//!
//! The workload is that of [`preemption`], with one of 20 datasets for each family of jobs. A node takes ten minutes to fetch one.

use std::sync::Arc;

use berth_baselines::by_name;
use berth_types::{MILLI, Setup, TimeClass};
use berth_world::workload_sim::{self, Datasets, Overheads, Setting};

use super::preemption;
use super::table::{Band, Row};
use crate::output::until_interrupted;

const DATASETS: u64 = 20;
const FETCH_MS: u64 = 600_000;
/// What it is called, how many datasets a node keeps, and whether the planner knows.
const WAYS: [(&str, usize, bool); 3] = [
    ("no store", 0, false),
    ("4 kept on each node", 4, false),
    ("4 kept, and jobs placed by them", 4, true),
];

/// All ways on the same workloads, one for each seed. Each must fetch less than the one before.
///
/// # Errors
/// If a run cannot be carried out.
pub fn rows(seeds: &std::ops::Range<u64>) -> anyhow::Result<Vec<Row>> {
    let (mut rows, mut before) = (Vec::new(), None);
    for (way, kept, told) in WAYS {
        let (mut fetches, mut jobs) = (0.0, Vec::new());
        for seed in seeds.clone() {
            let setting = setting(
                seed,
                Datasets {
                    fetch_ms: FETCH_MS,
                    kept,
                    told,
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
        rows.push(Row::new(
            "datasets",
            format!("{way}: fetches"),
            fetches,
            before,
            before.map_or(Band::Told, |_| Band::AtMost),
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
            .map(|(what, figure)| {
                Row::new(
                    "datasets",
                    format!("{way}: {what}"),
                    figure,
                    None,
                    Band::Told,
                )
            }),
        );
        before = Some(fetches - 1.0);
    }
    Ok(rows)
}

fn setting(seed: u64, datasets: Datasets) -> Setting {
    let mut setting = preemption::setting(seed, 1);
    (setting.overheads, setting.datasets) = (Overheads::default(), Some(datasets));
    for job in &mut Arc::make_mut(&mut setting.trace).jobs {
        let spec = Arc::make_mut(&mut job.spec);
        let family: u64 = spec.name.trim_start_matches("family-").parse().unwrap_or(0);
        let datasets = [("data".to_owned(), format!("/data/{}", family % DATASETS))].into();
        spec.setup = Some(Arc::new(Setup {
            datasets,
            ..Setup::default()
        }));
    }
    for node in &mut Arc::make_mut(&mut setting.cluster).nodes {
        (
            node.admission.abilities.files,
            node.admission.abilities.datasets,
        ) = (true, true);
    }
    setting
}

#[cfg(test)]
mod tests {
    use super::super::table::Comparison;

    #[test]
    fn stores_save_fetches_and_the_planner_saves_more() {
        let rows = super::rows(&(1..2)).unwrap();
        assert_eq!(
            rows.iter()
                .filter(|row| row.verdict == Comparison::Pass)
                .count(),
            2,
            "{rows:#?}"
        );
    }
}
