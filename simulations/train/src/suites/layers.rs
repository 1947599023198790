//! `berth-train evaluate --suite layers`: an ablation that adds the learned policy's layers one by one, on held-out
//! weeks.

use std::io::Write;

use berth_planner::LearnedState;
use berth_planner::policy::Policy;
use berth_policy::FamilyPriors;
use berth_policy::learned::{LearnedPolicy, ModelArtifact};
use berth_sim::experiment::workload::policy_by_name;
use berth_sim::runner::with_progress;
use berth_world::workload_sim::SimSettings;

use super::weeks::{self, HardwareProfile};
use super::{format_ratio, geometric_mean, without_agent, write_header};
use crate::evaluate::WithoutTelemetry;
use crate::rollout::rollout;
use crate::workloads::mixed_gpus;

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

/// Returns the learned state after a run. GPU conditions are left out, since the next run samples new faults.
fn learned_state_after(
    artifact: &ModelArtifact,
    settings: &SimSettings,
) -> anyhow::Result<LearnedState> {
    let mut learned = learned(artifact);
    let mut state = LearnedState::default();
    rollout(settings, &mut learned)?;
    loop {
        let mut updates = Vec::new();
        learned.export_state(&mut updates);
        if updates.is_empty() {
            return Ok(state);
        }
        updates.retain(|(key, _)| !key.starts_with("conditions/"));
        updates
            .iter()
            .for_each(|(key, bytes)| state.write(key, bytes));
    }
}

/// Returns one week's ratios of mean completion time: with each of the [`LAYERS`] to without it, then each artifact's
/// agent to the rule.
fn layer_ratios(
    artifacts: &[ModelArtifact],
    week: &SimSettings,
    preceding: &SimSettings,
) -> anyhow::Result<Vec<f64>> {
    let mean_s = |policy: &mut dyn Policy| rollout(week, policy).map(|times| times.mean_s());
    let rule = without_agent(&artifacts[0]);
    let fifo = mean_s(&mut *policy_by_name("fifo")?)?;
    let without_telemetry = mean_s(&mut WithoutTelemetry(Box::new(learned(&rule))))?;
    let with_telemetry = mean_s(&mut learned(&rule))?;
    let agent_ratios = artifacts
        .iter()
        .map(|artifact| Ok(mean_s(&mut learned(artifact))? / with_telemetry));
    let agent_ratios = agent_ratios.collect::<anyhow::Result<Vec<f64>>>()?;
    let mut with_history = learned(&artifacts[0]);
    with_history.restore_state(&learned_state_after(&artifacts[0], preceding)?);
    let layers = [
        without_telemetry / fifo,
        with_telemetry / without_telemetry,
        geometric_mean(agent_ratios.iter().copied()),
        mean_s(&mut with_history)? / (agent_ratios[0] * with_telemetry),
    ];
    Ok([&layers[..], &agent_ratios].concat())
}

/// Prints a row for each kind of cluster. `artifacts` are the same training with different seeds.
pub fn evaluate(
    artifacts: &[ModelArtifact],
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    let test_weeks = weeks::test_weeks()?;
    let preceding = weeks::preceding_weeks()?;
    write_header(
        out,
        &[&["cluster"], &LAYERS[..], &["agent, by seed"]].concat(),
    )?;
    for hardware in [HardwareProfile::uniform(), HardwareProfile::gavel()?] {
        let test_weeks =
            hardware.faulty_settings(&test_weeks, LOAD, mixed_gpus::THROTTLED_PERCENT)?;
        let preceding =
            hardware.faulty_settings(&preceding, LOAD, mixed_gpus::THROTTLED_PERCENT)?;
        let runs = with_progress(threads, test_weeks.len(), &|week| {
            layer_ratios(artifacts, &test_weeks[week], &preceding[week])
        })?;
        let column = |index: usize| runs.iter().map(move |ratios| ratios[index]);
        let layers: Vec<_> = (0..LAYERS.len())
            .map(|index| format_ratio(column(index)))
            .collect();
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
