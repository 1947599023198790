//! Holds the native gradients to finite differences of the documented losses.

use std::ops::Range;

use berth_placement::network::TENSORS;
use berth_placement::{Action, AgentNetwork, Observation};
use berth_rl::critic::{self, Critic};
use berth_rl::gradient::{Backend, HUBER_DELTA, NativeBackend};
use berth_rl::rollout::{PolicySample, ValueSample};
use berth_scaling::random::ScalingRng;

use crate::agents::random_agent;

const STEP: f32 = 5e-4;
/// Relative to a tensor's norm. It allows for rounding, and for the few steps that cross the kink of a ReLU.
const TOLERANCE: f64 = 0.05;
const CLIP_COEF: f64 = 0.2;

/// `loss` returns the loss after a step is added to one parameter.
fn assert_slopes(slopes: &[f32], tensor: Range<usize>, loss: impl Fn(usize, f32) -> f64) {
    let mut squared_error = 0.0;
    let mut squared_norm = 0.0;
    // An odd stride reaches every unit of a large tensor.
    for index in tensor.clone().step_by((tensor.len() / 400) | 1) {
        let expected = (loss(index, STEP) - loss(index, -STEP)) / f64::from(2.0 * STEP);
        squared_error += (f64::from(slopes[index]) - expected).powi(2);
        squared_norm += expected.powi(2);
    }
    let error = f64::sqrt(squared_error / squared_norm);
    assert!(
        error < TOLERANCE,
        "parameters {tensor:?} are off by {error}"
    );
}

fn assert_agent_slopes(
    agent: &AgentNetwork,
    samples: &[PolicySample],
    slopes: &[f32],
    loss: impl Fn(&AgentNetwork, &PolicySample) -> f64,
) {
    for (_, _, tensor) in TENSORS {
        assert_slopes(slopes, tensor, |index, step| {
            let mut moved = agent.clone();
            moved.parameters[index] += step;
            samples
                .iter()
                .map(|sample| f64::from(sample.weight) * loss(&moved, sample))
                .sum()
        });
    }
}

fn random_row<const N: usize>(rng: &mut ScalingRng) -> [f32; N] {
    std::array::from_fn(|_| rng.normal() as f32)
}

fn logprob(agent: &AgentNetwork, observation: &Observation, action: Action) -> f64 {
    let scores = Vec::from_iter(agent.scores(observation).map(f64::from));
    let total =
        scores.iter().map(|score| score.exp()).sum::<f64>() + f64::from(observation.may_wait);
    match action {
        Action::Start(row) => scores[row] - total.ln(),
        Action::Wait => -total.ln(),
    }
}

/// Returns samples whose probability ratios lie below, within and above the clipping range.
fn policy_samples(agent: &AgentNetwork) -> Vec<PolicySample> {
    let rng = &mut ScalingRng::new(1, 1);
    let mut samples = Vec::new();
    for log_ratio in [-0.6, -0.1, 0.1, 0.6].repeat(12) {
        let may_wait = rng.index(2) == 0;
        let actions = [Action::Start(0), Action::Start(1), Action::Wait];
        let allowed = 2 + usize::from(may_wait);
        let observation = Observation {
            context: random_row(rng),
            rows: vec![random_row(rng), random_row(rng)],
            offers: vec![0, 1],
            may_wait,
            rule_action: actions[rng.index(allowed)],
        };
        let action = actions[rng.index(allowed)];
        samples.push(PolicySample {
            logprob: (logprob(agent, &observation, action) - log_ratio) as f32,
            observation,
            action,
            advantage: rng.normal() as f32,
            weight: 1.0 + rng.uniform() as f32,
        });
    }
    samples
}

#[test]
fn policy_gradient_is_that_of_the_clipped_loss() {
    let agent = random_agent(1);
    let samples = policy_samples(&agent);
    let gradient = NativeBackend.policy_gradient(&agent, &samples, CLIP_COEF as f32);
    assert_agent_slopes(&agent, &samples, &gradient.slopes, |agent, sample| {
        let ratio =
            (logprob(agent, &sample.observation, sample.action) - f64::from(sample.logprob)).exp();
        let clipped = ratio.clamp(1.0 - CLIP_COEF, 1.0 + CLIP_COEF);
        let advantage = f64::from(sample.advantage);
        -f64::min(ratio * advantage, clipped * advantage)
    });
}

#[test]
fn cloning_gradient_is_that_of_the_cross_entropy() {
    let agent = random_agent(2);
    let samples = policy_samples(&agent);
    let gradient = NativeBackend.cloning_gradient(&agent, &samples);
    assert_agent_slopes(&agent, &samples, &gradient.slopes, |agent, sample| {
        -logprob(agent, &sample.observation, sample.observation.rule_action)
    });
}

#[test]
fn value_gradient_is_that_of_the_pseudo_huber_loss() {
    let rng = &mut ScalingRng::new(3, 1);
    let mut critic = Critic::new(rng);
    critic.parameters[critic::OUTPUT_WEIGHT].fill_with(|| (0.2 * rng.normal()) as f32);
    let samples = Vec::from_iter((0..16).map(|_| ValueSample {
        inputs: [random_row(rng), random_row(rng)],
        target: HUBER_DELTA * rng.normal() as f32,
    }));
    let slopes = NativeBackend.value_gradient(&critic, &samples).slopes;
    for tensor in [critic::HIDDEN_WEIGHT, critic::OUTPUT_WEIGHT] {
        assert_slopes(&slopes, tensor, |index, step| {
            let mut moved = critic.clone();
            moved.parameters[index] += step;
            let delta = f64::from(HUBER_DELTA);
            let loss = |sample: &ValueSample| {
                let error =
                    moved.value(&sample.inputs[0]) - moved.value(&sample.inputs[1]) - sample.target;
                delta * delta.hypot(f64::from(error))
            };
            samples.iter().map(loss).sum()
        });
    }
}
