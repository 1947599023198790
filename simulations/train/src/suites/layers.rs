//! `berth-train evaluate --suite layers`: what each layer of the learned policy adds to those before it, over five seeds.

use std::io::Write;

use berth_planner::Notes;
use berth_planner::policy::Policy;
use berth_policy::Priors;
use berth_policy::learned::{Artifact, Learned};
use berth_sim::load::sia::Reading;
use berth_world::twin::Setting;

use super::{cell, head, mix::WORKLOADS, sharing};
use crate::mix;
use crate::parallel::measured;
use crate::recorded::{PHILLY, VENUS};
use crate::rollout::rollout;
use crate::workloads::{Case, Library, TRAINING};

const SEEDS: usize = 5;

/// A workload without sharing and with, and an earlier one of the same cluster.
type Draw = [Setting; 3];

/// What a cluster has in its notes after a run.
fn notes_after(artifact: &Artifact, setting: &Setting) -> anyhow::Result<Notes> {
    let (mut learned, mut notes) = (Learned::of(artifact, Priors::default()), Notes::default());
    rollout(setting, &mut learned)?;
    loop {
        let mut news = Vec::new();
        learned.note(&mut news);
        if news.is_empty() {
            return Ok(notes);
        }
        news.iter().for_each(|(key, bytes)| notes.write(key, bytes));
    }
}

/// The mean time to completion with each layer, over that without it.
fn gains(artifact: &Artifact, [plain, sharing, earlier]: &Draw) -> anyhow::Result<[f64; 4]> {
    let mean_s = |artifact: &Artifact, setting: &Setting, notes: &Notes| {
        let mut learned = Learned::of(artifact, Priors::default());
        learned.recall(notes);
        rollout(setting, &mut learned).map(|times| times.mean_s())
    };
    let none = Notes::default();
    let (rules, trained) = (
        mean_s(&Artifact::untrained(), plain, &none)?,
        mean_s(artifact, plain, &none)?,
    );
    let (read, taught) = (
        mean_s(artifact, sharing, &none)?,
        mean_s(artifact, sharing, &notes_after(artifact, earlier)?)?,
    );
    Ok([rules, trained / rules, read / trained, taught / read])
}

/// Prints a row for each kind of workload.
///
/// # Errors
/// If a file is not there or not sound, or a run breaks off.
pub fn evaluate(artifact: &Artifact, threads: usize, out: &mut dyn Write) -> anyhow::Result<()> {
    let (library, venus, philly) = (Library::open()?, VENUS.read()?, PHILLY.read()?);
    let (unseen, trained) = (philly.days(&PHILLY.unseen), philly.days(&PHILLY.trained));
    let draw = |kind: usize, seed: usize| -> anyhow::Result<Draw> {
        let (workload, before) = (WORKLOADS[seed], TRAINING[seed % TRAINING.len()]);
        let (reading, seed) = (Reading::default(), seed as u64);
        let elastic = |workload| {
            library.setting(
                &Case {
                    workload,
                    load: 1.0,
                    copies: 1,
                    hot: false,
                    on_event: false,
                },
                &reading,
            )
        };
        let mixed = |workload, jobs| mix::setting(&library, workload, &reading, jobs, seed);
        Ok(match kind {
            0 | 1 => {
                let (recorded, origin) = [(&venus, VENUS), (&philly, PHILLY)][kind].clone();
                let [plain, sharing] =
                    sharing::settings(recorded, origin.unseen.start, 1.0, 10 + seed)?;
                let [_, earlier] =
                    sharing::settings(recorded, origin.trained.end - 28, 1.0, 20 + seed)?;
                [plain, sharing, earlier]
            }
            2 => [elastic(workload)?, elastic(workload)?, elastic(before)?],
            _ => [
                mixed(workload, &unseen)?,
                mixed(workload, &unseen)?,
                mixed(before, &trained)?,
            ],
        })
    };
    head(
        out,
        &[
            "workload",
            "heuristics alone, s",
            "trained weights",
            "telemetry",
            "own history",
        ],
    )?;
    for (kind, name) in [VENUS.name, PHILLY.name, "elastic", "mix"]
        .into_iter()
        .enumerate()
    {
        let runs = measured(threads, SEEDS, &|seed| gains(artifact, &draw(kind, seed)?))?;
        let layer = |layer: usize| runs.iter().map(move |gains| gains[layer]);
        let cells = [1, 2, 3].map(|at| cell(layer(at)));
        writeln!(
            out,
            "| {name} | {:.0} | {} |",
            layer(0).sum::<f64>() / SEEDS as f64,
            cells.join(" | ")
        )?;
    }
    Ok(())
}
