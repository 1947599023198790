//! Hand-made agents. The tests of `berth-policy` and `berth-rl` include this file too.

use berth_placement::AgentNetwork;
use berth_placement::features::{CONTEXT_NAMES, OFFER_NAMES};
use berth_placement::network::{HIDDEN_BIAS, OUTPUT_WEIGHT, SKIP_WEIGHT};
use berth_scaling::random::ScalingRng;

/// The bias of an agent that starts a job whenever it may.
pub(crate) const EAGER: f32 = 100.0;
/// The bias of an agent that waits whenever it may.
pub(crate) const RELUCTANT: f32 = -EAGER;

/// Scores an offer as `bias` plus the weighted sum of the named features. Waiting scores 0.
pub(crate) fn linear_agent(bias: f32, weights: &[(&str, f32)]) -> AgentNetwork {
    let mut agent = AgentNetwork::zeros();
    agent.parameters[HIDDEN_BIAS.start] = 1.0;
    agent.parameters[OUTPUT_WEIGHT.start] = bias;
    for (name, weight) in weights {
        let mut names = CONTEXT_NAMES.iter().chain(&OFFER_NAMES);
        let input = names
            .position(|other| other == name)
            .expect("the feature exists");
        agent.parameters[SKIP_WEIGHT.start + input] = *weight;
    }
    agent
}

pub(crate) fn random_agent(seed: u64) -> AgentNetwork {
    let mut rng = ScalingRng::new(seed, 0);
    let mut agent = AgentNetwork::zeros();
    agent.parameters.fill_with(|| (0.15 * rng.normal()) as f32);
    agent
}
