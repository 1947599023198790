//! The agent's and the critic's losses in libtorch, which differentiates them.

use std::ops::Range;

use anyhow::ensure;
use berth_placement::{Action, AgentNetwork, network};
use berth_rl::critic::{self, Critic};
use berth_rl::gradient::{Backend, Gradient, HUBER_DELTA};
use berth_rl::rollout::{PolicySample, ValueSample};
use tch::{Device, Kind, Tensor};

use crate::ppo::DeviceName;

pub(crate) struct TorchBackend {
    device: Device,
}

impl TorchBackend {
    pub(crate) fn new(name: DeviceName) -> anyhow::Result<Self> {
        let device = match name {
            DeviceName::Cpu => Device::Cpu,
            DeviceName::Cuda => Device::cuda_if_available(),
        };
        ensure!(
            name == DeviceName::Cpu || device.is_cuda(),
            "--device cuda: libtorch finds none; hint: LIBTORCH must name one that was built with CUDA"
        );
        // One thread sums in one order, so the same seed gives the same weights.
        tch::set_num_threads(1);
        Ok(Self { device })
    }

    fn tensor<T: tch::kind::Element>(&self, values: &[T]) -> Tensor {
        Tensor::from_slice(values).to_device(self.device)
    }

    fn variable(&self, parameters: &[f32]) -> Tensor {
        self.tensor(parameters).set_requires_grad(true)
    }

    fn column<S>(&self, samples: &[S], field: impl Fn(&S) -> f32) -> Tensor {
        self.tensor(&Vec::from_iter(samples.iter().map(field)))
    }

    /// Returns the log probability of each sample's `action`.
    ///
    /// Only real offers pass through the network. Their scores are then scattered into a table of logits with one column
    /// for each sample, whose first row is for waiting. Actions that a sample lacks stay at minus infinity.
    fn logprobs(
        &self,
        parameters: &Tensor,
        samples: &[PolicySample],
        action: fn(&PolicySample) -> Action,
    ) -> Tensor {
        let count = samples.len();
        let offer_counts = || samples.iter().map(|sample| sample.observation.rows.len());
        let offers: usize = offer_counts().sum();
        let actions = 1 + offer_counts().max().unwrap_or(0);
        let mut inputs: Vec<f32> = Vec::with_capacity(offers * network::INPUTS);
        let mut offer_cells: Vec<i64> = Vec::with_capacity(offers);
        let mut action_cells: Vec<i64> = Vec::with_capacity(count);
        let mut logits = vec![f32::NEG_INFINITY; actions * count];
        for (column, sample) in samples.iter().enumerate() {
            let cell = |action: Action| match action {
                Action::Wait => column as i64,
                Action::Start(offer) => ((1 + offer) * count + column) as i64,
            };
            let observation = &sample.observation;
            if observation.may_wait {
                logits[column] = 0.0;
            }
            for (offer, row) in observation.rows.iter().enumerate() {
                inputs.extend_from_slice(&observation.context);
                inputs.extend_from_slice(row);
                offer_cells.push(cell(Action::Start(offer)));
            }
            action_cells.push(cell(action(sample)));
        }

        let inputs = self
            .tensor(&inputs)
            .reshape([offers as i64, network::INPUTS as i64]);
        let hidden_weight =
            part(parameters, network::HIDDEN_WEIGHT).reshape([-1, network::HIDDEN as i64]);
        let hidden = part(parameters, network::HIDDEN_BIAS)
            .addmm(&inputs, &hidden_weight)
            .relu();
        let scores = hidden.mv(&part(parameters, network::OUTPUT_WEIGHT))
            + inputs.mv(&part(parameters, network::SKIP_WEIGHT));
        self.tensor(&logits)
            .index_copy(0, &self.tensor(&offer_cells), &scores)
            .reshape([actions as i64, count as i64])
            .log_softmax(0, Kind::Float)
            .reshape([-1])
            .index_select(0, &self.tensor(&action_cells))
    }
}

fn part(parameters: &Tensor, range: Range<usize>) -> Tensor {
    parameters.narrow(0, range.start as i64, range.len() as i64)
}

fn differentiate(losses: &Tensor, parameters: &Tensor, outputs: &Tensor) -> Gradient {
    losses.sum(Kind::Float).backward();
    let values = |tensor: Tensor| {
        Vec::<f32>::try_from(&tensor.to_device(Device::Cpu)).expect("the tensor has one dimension")
    };
    Gradient {
        slopes: values(parameters.grad()),
        outputs: values(outputs.detach()),
    }
}

impl Backend for TorchBackend {
    fn policy_gradient(
        &self,
        agent: &AgentNetwork,
        samples: &[PolicySample],
        clip_coef: f32,
    ) -> Gradient {
        let parameters = self.variable(agent.parameters.as_slice());
        let logprobs = self.logprobs(&parameters, samples, |sample| sample.action);
        let ratio = (&logprobs - self.column(samples, |sample| sample.logprob)).exp();
        let advantages = self.column(samples, |sample| sample.advantage);
        let clip = f64::from(clip_coef);
        let clipped = ratio.clamp(1.0 - clip, 1.0 + clip) * &advantages;
        let losses =
            (ratio * &advantages).minimum(&clipped) * self.column(samples, |sample| -sample.weight);
        differentiate(&losses, &parameters, &logprobs)
    }

    fn cloning_gradient(&self, agent: &AgentNetwork, samples: &[PolicySample]) -> Gradient {
        let parameters = self.variable(agent.parameters.as_slice());
        let logprobs = self.logprobs(&parameters, samples, |sample| {
            sample.observation.rule_action
        });
        let losses = &logprobs * self.column(samples, |sample| -sample.weight);
        differentiate(&losses, &parameters, &logprobs)
    }

    fn value_gradient(&self, critic: &Critic, samples: &[ValueSample]) -> Gradient {
        let parameters = self.variable(&critic.parameters);
        let mut inputs: Vec<f32> = Vec::with_capacity(2 * samples.len() * critic::INPUTS);
        for sample in samples {
            inputs.extend_from_slice(sample.inputs.as_flattened());
        }
        let inputs = self.tensor(&inputs).reshape([-1, critic::INPUTS as i64]);
        let units = critic::UNITS as i64;
        let hidden =
            inputs.matmul(&part(&parameters, critic::HIDDEN_WEIGHT).reshape([-1, 2 * units]));
        let gated = hidden.narrow(1, 0, units).relu() * hidden.narrow(1, units, units);
        let values = gated
            .mv(&part(&parameters, critic::OUTPUT_WEIGHT))
            .reshape([-1, 2]);
        let differences = values.select(1, 0) - values.select(1, 1);
        let delta = f64::from(HUBER_DELTA);
        let errors = (&differences - self.column(samples, |sample| sample.target)) / delta;
        let losses = (errors.square() + 1.0_f64).sqrt() * delta.powi(2);
        differentiate(&losses, &parameters, &differences)
    }
}

#[cfg(test)]
mod tests {
    use berth_placement::Observation;
    use berth_rl::gradient::NativeBackend;
    use berth_scaling::random::ScalingRng;

    use super::*;

    fn noise<const N: usize>(rng: &mut ScalingRng) -> [f32; N] {
        std::array::from_fn(|_| rng.normal() as f32)
    }

    /// The old log probability is arbitrary, so ratios fall inside the clipping range and on both sides of it.
    fn policy_sample(rng: &mut ScalingRng) -> PolicySample {
        let offers = 1 + rng.index(5);
        let may_wait = rng.uniform() < 0.5;
        let [action, rule_action] =
            [(); 2].map(|()| match rng.index(offers + usize::from(may_wait)) {
                index if index < offers => Action::Start(index),
                _ => Action::Wait,
            });
        PolicySample {
            observation: Observation {
                context: noise(rng),
                rows: (0..offers).map(|_| noise(rng)).collect(),
                offers: (0..offers).collect(),
                may_wait,
                rule_action,
            },
            action,
            logprob: -2.5 * rng.uniform() as f32,
            advantage: rng.normal() as f32,
            weight: 1.0 + rng.uniform() as f32,
        }
    }

    #[track_caller]
    fn assert_close(torch: &Gradient, native: &Gradient) {
        for (torch, native) in [
            (&torch.slopes, &native.slopes),
            (&torch.outputs, &native.outputs),
        ] {
            assert_eq!(torch.len(), native.len());
            let largest = native.iter().map(|value| value.abs()).fold(0.0, f32::max);
            assert!(largest > 0.0);
            for (index, (torch, native)) in torch.iter().zip(native).enumerate() {
                assert!(
                    (torch - native).abs() <= 1e-4 * largest,
                    "at {index}: {torch} against {native}"
                );
            }
        }
    }

    #[test]
    fn all_gradients_and_outputs_equal_the_native_ones() {
        let torch = TorchBackend::new(DeviceName::Cpu).unwrap();
        let rng = &mut ScalingRng::new(1, 0);
        let mut agent = AgentNetwork::zeros();
        agent.parameters.fill_with(|| 0.15 * rng.normal() as f32);
        let samples = Vec::from_iter((0..200).map(|_| policy_sample(rng)));
        assert_close(
            &torch.policy_gradient(&agent, &samples, 0.3),
            &NativeBackend.policy_gradient(&agent, &samples, 0.3),
        );
        assert_close(
            &torch.cloning_gradient(&agent, &samples),
            &NativeBackend.cloning_gradient(&agent, &samples),
        );

        let mut critic = Critic::new(rng);
        critic.parameters.fill_with(|| 0.15 * rng.normal() as f32);
        let samples = Vec::from_iter((0..200).map(|_| ValueSample {
            inputs: [noise(rng), noise(rng)],
            target: HUBER_DELTA * rng.normal() as f32,
        }));
        assert_close(
            &torch.value_gradient(&critic, &samples),
            &NativeBackend.value_gradient(&critic, &samples),
        );
    }
}
