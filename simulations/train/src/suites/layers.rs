//! `berth-train evaluate --suite layers`: what each layer of the learned policy adds to those before it, on weeks that no weight has seen.

use std::io::Write;

use berth_planner::LearnedState;
use berth_planner::policy::Policy;
use berth_policy::FamilyPriors;
use berth_policy::learned::{LearnedPolicy, ModelArtifact};
use berth_sim::experiment::workload::policy_by_name;
use berth_sim::runner::with_progress;
use berth_world::workload_sim::SimSettings;

use super::weeks::{self, Hardware};
use super::{geometric_mean, head, ratio, without_agent};
use crate::evaluate::Blind;
use crate::mixed;
use crate::rollout::rollout;

const LOAD: f64 = 0.7;
const LAYERS: [&str; 4] = [
    "rule / fifo",
    "+ NVML's readings",
    "+ agent",
    "+ own history",
];

fn learned(artifact: &ModelArtifact) -> LearnedPolicy {
    LearnedPolicy::from_artifact(artifact, FamilyPriors::default())
}

/// What a cluster has learned of its jobs after a run. The condition of GPUs is left out, since the next run draws its faults anew.
fn notes_after(artifact: &ModelArtifact, setting: &SimSettings) -> anyhow::Result<LearnedState> {
    let mut learned = learned(artifact);
    let mut notes = LearnedState::default();
    rollout(setting, &mut learned)?;
    loop {
        let mut news = Vec::new();
        learned.export_state(&mut news);
        if news.is_empty() {
            return Ok(notes);
        }
        news.retain(|(key, _)| !key.starts_with("conditions/"));
        news.iter().for_each(|(key, bytes)| notes.write(key, bytes));
    }
}

/// Of one week: the mean completion time with each of the [`LAYERS`] over that without it, then that of the agent for each artifact.
fn gains(
    artifacts: &[ModelArtifact],
    week: &SimSettings,
    before: &SimSettings,
) -> anyhow::Result<Vec<f64>> {
    let mean_s = |policy: &mut dyn Policy| rollout(week, policy).map(|times| times.mean_s());
    let rule = without_agent(&artifacts[0]);
    let fifo = mean_s(&mut *policy_by_name("fifo")?)?;
    let blind = mean_s(&mut Blind(Box::new(learned(&rule))))?;
    let read = mean_s(&mut learned(&rule))?;
    let trained = artifacts
        .iter()
        .map(|artifact| Ok(mean_s(&mut learned(artifact))? / read));
    let trained = trained.collect::<anyhow::Result<Vec<f64>>>()?;
    let mut taught = learned(&artifacts[0]);
    taught.restore_state(&notes_after(&artifacts[0], before)?);
    let layers = [
        blind / fifo,
        read / blind,
        geometric_mean(trained.iter().copied()),
        mean_s(&mut taught)? / (trained[0] * read),
    ];
    Ok([&layers[..], &trained].concat())
}

/// Prints a row for each kind of cluster. `artifacts` are the same training with different seeds.
///
/// # Errors
/// If a file is not there or not sound, or a run breaks off.
pub fn evaluate(
    artifacts: &[ModelArtifact],
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    let unseen = weeks::unseen()?;
    let before = weeks::before_unseen()?;
    head(
        out,
        &[&["cluster"], &LAYERS[..], &["agent, by seed"]].concat(),
    )?;
    for hardware in [Hardware::uniform(), Hardware::gavel()?] {
        let unseen = hardware.faulty_settings(&unseen, LOAD, mixed::THROTTLED_PERCENT)?;
        let before = hardware.faulty_settings(&before, LOAD, mixed::THROTTLED_PERCENT)?;
        let runs = with_progress(threads, unseen.len(), &|week| {
            gains(artifacts, &unseen[week], &before[week])
        })?;
        let column = |at: usize| runs.iter().map(move |gains| gains[at]);
        let layers: Vec<_> = (0..LAYERS.len()).map(|at| ratio(column(at))).collect();
        let seeds = (0..artifacts.len())
            .map(|seed| format!("{:.3}", geometric_mean(column(LAYERS.len() + seed))));
        writeln!(
            out,
            "| {} | {} | {} |",
            hardware.name,
            layers.join(" | "),
            Vec::from_iter(seeds).join(", ")
        )?;
    }
    Ok(())
}
