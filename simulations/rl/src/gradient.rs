//! The losses and their gradients. `berth-train` implements [`Backend`] with libtorch, and a test holds the two equal.

use berth_placement::network::{self, HIDDEN, INPUTS};
use berth_placement::{Action, AgentNetwork, Observation};

use crate::critic::{self, Critic, UNITS};
use crate::rollout::{PolicySample, ValueSample};

/// Beyond about this error, the value loss grows linearly.
pub const HUBER_DELTA: f32 = 1.0;

/// The gradient of a sum of losses, in the layout of the network's parameters.
#[derive(Clone, Debug)]
pub struct Gradient {
    pub slopes: Vec<f32>,
    /// For each sample, the log probability of its action, or the difference between the values of its two states.
    pub outputs: Vec<f32>,
}

pub trait Backend {
    /// Differentiates PPO's clipped loss: the sum of `-weight * min(ratio * advantage, clip(ratio) * advantage)`.
    fn policy_gradient(
        &self,
        agent: &AgentNetwork,
        samples: &[PolicySample],
        clip_coef: f32,
    ) -> Gradient;

    /// Differentiates the cross-entropy with the rule's actions: the sum of `-weight * log p(rule_action)`. The outputs
    /// are those log probabilities.
    fn cloning_gradient(&self, agent: &AgentNetwork, samples: &[PolicySample]) -> Gradient;

    /// Differentiates the pseudo-Huber loss: the sum of `δ² * sqrt(1 + (error / δ)²)`.
    fn value_gradient(&self, critic: &Critic, samples: &[ValueSample]) -> Gradient;
}

/// Backpropagation by hand, for installations without libtorch.
#[derive(Clone, Copy, Debug)]
pub struct NativeBackend;

/// Turns the offers' scores into the log probabilities of the offers and, last, of waiting if that is allowed.
pub(crate) fn log_softmax(scores: &mut Vec<f32>, may_wait: bool) {
    if may_wait {
        scores.push(0.0);
    }
    let max = scores.iter().copied().fold(f32::MIN, f32::max);
    let log_sum = max
        + scores
            .iter()
            .map(|score| (score - max).exp())
            .sum::<f32>()
            .ln();
    for score in scores {
        *score -= log_sum;
    }
}

/// Returns an action's position in the result of [`log_softmax`].
pub(crate) fn action_index(observation: &Observation, action: Action) -> usize {
    match action {
        Action::Start(row) => row,
        Action::Wait => observation.rows.len(),
    }
}

fn add_scaled<const N: usize>(sums: &mut [f32; N], factor: f32, values: &[f32; N]) {
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum += factor * value;
    }
}

/// `slope` returns the derivative of a sample's loss by the log probability of its `action`.
fn agent_gradient(
    agent: &AgentNetwork,
    samples: &[PolicySample],
    action: impl Fn(&PolicySample) -> Action,
    slope: impl Fn(&PolicySample, f32) -> f32,
) -> Gradient {
    let mut hidden_weight = [[0.0; HIDDEN]; INPUTS];
    let mut hidden_bias = [0.0; HIDDEN];
    let mut output_weight = [0.0; HIDDEN];
    let mut skip_weight = [0.0; INPUTS];
    let mut add_inputs =
        |first: usize, values: &[f32], by_hidden: &[f32; HIDDEN], by_score: f32| {
            for (input, &value) in (first..).zip(values) {
                add_scaled(&mut hidden_weight[input], value, by_hidden);
                skip_weight[input] += by_score * value;
            }
        };
    let output = &agent.parameters[network::OUTPUT_WEIGHT];
    let mut outputs = Vec::with_capacity(samples.len());
    for sample in samples {
        let observation = &sample.observation;
        let context = agent.embed_context(&observation.context);
        let offers = Vec::from_iter(
            observation
                .rows
                .iter()
                .map(|row| agent.embed_offer(&context, row)),
        );
        let mut logprobs = Vec::with_capacity(offers.len() + 1);
        logprobs.extend(offers.iter().map(|offer| agent.score(offer)));
        log_softmax(&mut logprobs, observation.may_wait);
        let chosen = action_index(observation, action(sample));
        outputs.push(logprobs[chosen]);
        let by_logprob = slope(sample, logprobs[chosen]);

        let mut total_by_hidden = [0.0; HIDDEN];
        let mut total_by_score = 0.0;
        for (index, (offer, row)) in offers.iter().zip(&observation.rows).enumerate() {
            let by_score = by_logprob * (f32::from(index == chosen) - logprobs[index].exp());
            // Subnormal numbers would make this loop many times slower.
            if by_score.abs() < 1e-12 {
                continue;
            }
            let by_hidden = std::array::from_fn(|unit| {
                f32::from(offer.hidden[unit] > 0.0) * by_score * output[unit]
            });
            add_scaled(
                &mut output_weight,
                by_score,
                &offer.hidden.map(|sum| sum.max(0.0)),
            );
            add_inputs(observation.context.len(), row, &by_hidden, by_score);
            add_scaled(&mut total_by_hidden, 1.0, &by_hidden);
            total_by_score += by_score;
        }
        add_inputs(0, &observation.context, &total_by_hidden, total_by_score);
        add_scaled(&mut hidden_bias, 1.0, &total_by_hidden);
    }
    Gradient {
        slopes: [
            hidden_weight.as_flattened(),
            &hidden_bias,
            &output_weight,
            &skip_weight,
        ]
        .concat(),
        outputs,
    }
}

impl Backend for NativeBackend {
    fn policy_gradient(
        &self,
        agent: &AgentNetwork,
        samples: &[PolicySample],
        clip_coef: f32,
    ) -> Gradient {
        let slope = |sample: &PolicySample, logprob: f32| {
            let ratio = (logprob - sample.logprob).exp();
            let is_clipped = (ratio - 1.0) * sample.advantage.signum() > clip_coef;
            if is_clipped {
                0.0
            } else {
                -sample.weight * sample.advantage * ratio
            }
        };
        agent_gradient(agent, samples, |sample| sample.action, slope)
    }

    fn cloning_gradient(&self, agent: &AgentNetwork, samples: &[PolicySample]) -> Gradient {
        agent_gradient(
            agent,
            samples,
            |sample| sample.observation.rule_action,
            |sample, _| -sample.weight,
        )
    }

    fn value_gradient(&self, critic: &Critic, samples: &[ValueSample]) -> Gradient {
        let mut hidden_weight = [[0.0; 2 * UNITS]; critic::INPUTS];
        let mut output_weight = [0.0; UNITS];
        let output = &critic.parameters[critic::OUTPUT_WEIGHT];
        let mut outputs = Vec::with_capacity(samples.len());
        for sample in samples {
            let hidden = sample.inputs.each_ref().map(|input| critic.hidden(input));
            let difference = critic.output(&hidden[0]) - critic.output(&hidden[1]);
            outputs.push(difference);
            let error = difference - sample.target;
            let slope = error / (1.0 + (error / HUBER_DELTA).powi(2)).sqrt();
            for ((input, [gates, amounts]), by_value) in
                sample.inputs.iter().zip(hidden).zip([slope, -slope])
            {
                let mut by_hidden = [0.0; 2 * UNITS];
                for unit in (0..UNITS).filter(|unit| gates[*unit] > 0.0) {
                    output_weight[unit] += by_value * gates[unit] * amounts[unit];
                    by_hidden[unit] = by_value * output[unit] * amounts[unit];
                    by_hidden[UNITS + unit] = by_value * output[unit] * gates[unit];
                }
                for (row, value) in hidden_weight.iter_mut().zip(input) {
                    add_scaled(row, *value, &by_hidden);
                }
            }
        }
        Gradient {
            slopes: [hidden_weight.as_flattened(), &output_weight].concat(),
            outputs,
        }
    }
}
