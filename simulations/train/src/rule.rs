//! `berth-train rule`: tunes the placement rule on the agent's training workloads, so that it is a fair baseline.
//!
//! The method is simultaneous perturbation stochastic approximation (Spall, 1992), on the parameters' logarithms.

use std::io::Write;

use berth_placement::PlacementRule;
use berth_rl::{Episode, LeanCluster, LeanConfig, workloads};
use berth_scaling::random::ScalingRng;
use berth_sim::output::ProgressReporter;
use berth_sim::runner::in_parallel;
use clap::Args;

use crate::agent::{ObjectiveName, positive};

const RNG_STREAM: u64 = 5;
/// Bounds the difference between two log costs, so that one unlucky episode cannot decide the result.
const MAX_DIFFERENCE: f64 = 0.1;

#[derive(Clone, Debug, Args)]
pub struct RuleOptions {
    /// Number of steps. Each plays a new episode twice.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub steps: u64,
    /// How far each step probes the parameters' logarithms, in both directions.
    #[arg(long, default_value_t = 0.5, value_parser = positive::<f64>)]
    pub perturbation: f64,
    /// Initial step size, which falls linearly to 0.
    #[arg(long, default_value_t = 0.6, value_parser = positive::<f64>)]
    pub learning_rate: f64,
    /// What to minimise.
    #[arg(long, value_enum, default_value_t)]
    pub objective: ObjectiveName,
    /// Random seed.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Number of threads, of which two are used at most; 0 means one per core. Does not affect the result.
    #[arg(short, long, default_value_t = 0)]
    pub jobs: usize,
}

fn moved(mut rule: PlacementRule, direction: &[f64], distance: f64) -> PlacementRule {
    for ((_, value), sign) in rule.parameters_mut().into_iter().zip(direction) {
        *value *= (distance * sign).exp();
    }
    rule
}

/// Starts from the built-in parameters, and prints the tuned ones.
///
/// # Errors
/// If an episode cannot be built.
pub fn run(options: &RuleOptions) -> anyhow::Result<()> {
    let mut rule = PlacementRule::default();
    let mut rng = ScalingRng::new(options.seed, RNG_STREAM);
    let mut bar = ProgressReporter::new(options.steps, "steps");
    let distances = [options.perturbation, -options.perturbation];
    for step in 0..options.steps {
        let settings = workloads::generated(workloads::training_number(options.seed, step));
        let direction = rule
            .parameters_mut()
            .map(|_| if rng.uniform() < 0.5 { -1.0 } else { 1.0 });
        let log_costs: Vec<f64> = in_parallel(options.jobs, distances.len(), &|side| {
            let config = LeanConfig {
                objective: options.objective.into(),
                rule: moved(rule, &direction, distances[side]),
                ..LeanConfig::default()
            };
            let episode = Episode::new(&settings)?;
            Ok(LeanCluster::new(&episode, config).play(None).cost.ln())
        })?;
        let difference = (log_costs[0] - log_costs[1]).clamp(-MAX_DIFFERENCE, MAX_DIFFERENCE);
        let rate = options.learning_rate * (1.0 - step as f64 / options.steps as f64);
        rule = moved(rule, &direction, -rate * difference);
        bar.set_done(step + 1);
    }
    drop(bar);
    for (name, value) in rule.parameters_mut() {
        writeln!(std::io::stdout(), "{name} = {value:.3}")?;
    }
    Ok(())
}
