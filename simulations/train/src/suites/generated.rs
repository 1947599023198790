//! `berth-train evaluate --suite built-in` and `lean`: generated workloads that no agent was trained or validated on.

use std::io::Write;
use std::time::Instant;

use anyhow::Context;
use berth_policy::learned::{ModelArtifact, PlacementMode, shipped};
use berth_rl::workloads::{FIRST_TEST, generated};
use berth_rl::{Episode, EpisodeResult, LeanCluster, LeanConfig};
use berth_sim::runner::with_progress;
use berth_world::workload_sim::SimSettings;

use super::{format_ratio, learned, without_agent, write_header};
use crate::rollout::rollout;

/// Workloads of `built-in`. The full simulator takes seconds for each, and `make train` waits for it.
const FULL_WORKLOADS: usize = 16;
const LEAN_WORKLOADS: usize = 200;
/// Workloads that `lean` runs in both modes.
const COMPARED_WORKLOADS: usize = 24;

fn test_workload(index: usize) -> SimSettings {
    generated(FIRST_TEST + index as u64)
}

fn full_mean_s(settings: &SimSettings, artifact: &ModelArtifact) -> anyhow::Result<f64> {
    let times = rollout(settings, &mut learned(artifact, PlacementMode::Learned))
        .with_context(|| settings.trace.name.clone())?;
    Ok(times.mean_s())
}

fn play_lean(episode: &Episode, artifact: &ModelArtifact) -> EpisodeResult {
    LeanCluster::new(episode, LeanConfig::default()).play(artifact.agent.as_ref())
}

/// Prints agent / rule for the given weights, which take turns, and in the lean mode also for the shipped ones.
pub fn built_in(
    artifacts: &[ModelArtifact],
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    writeln!(
        out,
        "Mean completion time on generated workloads, with paired 95 % intervals:\n"
    )?;
    write_header(out, &["weights", "simulator", "workloads", "agent / rule"])?;
    let shipped = shipped();
    let lean_ratios = with_progress(threads, LEAN_WORKLOADS, &|index| {
        let given = &artifacts[index % artifacts.len()];
        let episode = Episode::new(&test_workload(index))?;
        let rule_s = play_lean(&episode, &without_agent(given)).mean_completion_s();
        Ok([&shipped, given].map(|agent| play_lean(&episode, agent).mean_completion_s() / rule_s))
    })?;
    for (column, weights) in ["shipped", "given"].into_iter().enumerate() {
        let cell = format_ratio(lean_ratios.iter().map(|ratios| ratios[column]));
        writeln!(out, "| {weights} | lean | {LEAN_WORKLOADS} | {cell} |")?;
    }
    let full_ratios = with_progress(threads, FULL_WORKLOADS, &|index| {
        let given = &artifacts[index % artifacts.len()];
        let settings = test_workload(index);
        Ok(full_mean_s(&settings, given)? / full_mean_s(&settings, &without_agent(given))?)
    })?;
    let cell = format_ratio(full_ratios.into_iter());
    Ok(writeln!(
        out,
        "| given | full | {FULL_WORKLOADS} | {cell} |"
    )?)
}

/// One workload in both modes, each on one thread.
struct ModeComparison {
    /// The lean mode's mean completion time divided by the full simulator's.
    completion_ratio: f64,
    decisions: u64,
    lean_elapsed_s: f64,
    full_elapsed_s: f64,
}

fn compare_modes(
    settings: &SimSettings,
    artifact: &ModelArtifact,
) -> anyhow::Result<ModeComparison> {
    let episode = Episode::new(settings)?;
    let started = Instant::now();
    let lean = play_lean(&episode, artifact);
    let lean_elapsed_s = started.elapsed().as_secs_f64();
    let started = Instant::now();
    let full_s = full_mean_s(settings, artifact)?;
    Ok(ModeComparison {
        completion_ratio: lean.mean_completion_s() / full_s,
        decisions: lean.decisions,
        lean_elapsed_s,
        full_elapsed_s: started.elapsed().as_secs_f64(),
    })
}

/// Prints how far the lean mode is from the full simulator, and how much faster it is.
pub fn lean(artifact: &ModelArtifact, threads: usize, out: &mut dyn Write) -> anyhow::Result<()> {
    writeln!(
        out,
        "The lean mode on {COMPARED_WORKLOADS} generated workloads:\n"
    )?;
    write_header(
        out,
        &[
            "policy",
            "mean completion time, lean / full",
            "decisions a second on one core",
            "speed, lean / full",
        ],
    )?;
    let rule = without_agent(artifact);
    let mut policies = vec![("rule", &rule)];
    if artifact.agent.is_some() {
        policies.push(("agent", artifact));
    }
    for (name, artifact) in policies {
        let runs = with_progress(threads, COMPARED_WORKLOADS, &|index| {
            compare_modes(&test_workload(index), artifact)
        })?;
        let decisions: u64 = runs.iter().map(|run| run.decisions).sum();
        let lean_s: f64 = runs.iter().map(|run| run.lean_elapsed_s).sum();
        let full_s: f64 = runs.iter().map(|run| run.full_elapsed_s).sum();
        writeln!(
            out,
            "| {name} | {} | {:.0} | {:.0} |",
            format_ratio(runs.iter().map(|run| run.completion_ratio)),
            decisions as f64 / lean_s,
            full_s / lean_s,
        )?;
    }
    Ok(())
}
