//! Plays an episode twice, and turns the differences between the two rollouts into advantages.
//!
//! Which jobs arrive matters far more to the cost than any decision. Comparing two rollouts at equal simulated times
//! removes that (Mao et al., "Variance Reduction for Reinforcement Learning in Input-Driven Environments", ICLR 2019).
//! Time is cut into slots, and the decisions of a slot share one advantage.

use berth_placement::{Action, AgentNetwork, Observation};
use berth_scaling::random::ScalingRng;

use crate::critic::features::CriticFeatures;
use crate::critic::{Critic, CriticInput};
use crate::gradient::{action_index, log_softmax};
use crate::ppo::Hyperparameters;
use crate::{DAY_S, Episode, HOUR_S, LeanCluster, LeanConfig};

/// A slot ends after this many submissions, within these bounds.
const SLOT_JOBS: usize = 5;
const MIN_SLOT_S: f64 = 60.0;
const MAX_SLOT_S: f64 = 1_800.0;
/// Beyond about this many slots, they get longer instead of more numerous.
const MAX_TIMED_SLOTS: f64 = 4_000.0;
/// Slots continue for this long after the last submission.
const DRAIN_S: f64 = DAY_S;
/// Costs are measured in this share of the episode's total runtime.
const COST_UNIT: f64 = 0.015;
/// Neighbouring slots are much alike, so the critic learns from only one in this many.
const VALUE_STRIDE: usize = 2;
/// Departing from the rule's order rarely gains much, and surprises users, so it costs this multiple of `rule_coef`.
const ORDER_DEPARTURE_COST: f32 = 10.0;
/// Below this size, departures cost more in proportion, since each decision is a larger part of the whole.
const SMALL_CLUSTER_GPUS: f64 = 128.0;
/// An action that was less surprising than this is kept only by chance, and then weighs more. Its gradient is tiny.
const MIN_SURPRISE: f32 = 0.2;

#[derive(Clone, Debug)]
pub struct PolicySample {
    pub observation: Observation,
    pub action: Action,
    /// Under the policy that acted.
    pub logprob: f32,
    pub advantage: f32,
    /// The number of decisions that the sample stands for.
    pub weight: f32,
}

/// The states of both rollouts at one time.
#[derive(Clone, Debug)]
pub struct ValueSample {
    pub inputs: [CriticInput; 2],
    /// How much more cost was still to come in the first.
    pub target: f32,
}

/// The samples of one episode, which form one minibatch.
#[derive(Clone, Debug, Default)]
pub struct Rollouts {
    pub policy: Vec<PolicySample>,
    pub value: Vec<ValueSample>,
    pub decisions: u64,
    /// Summed over the decisions.
    pub entropy: f64,
    /// Minus the cost, as a multiple of the jobs' weighted runtime at speed 1.
    pub episodic_return: f64,
}

/// What both rollouts did in one slot.
struct Slot {
    /// The states at the beginning.
    inputs: [CriticInput; 2],
    value_difference: f32,
    /// The temporal-difference error of the first rollout, less that of the second.
    td_error: f32,
    /// The index of the first sample of each rollout, and the end of the second's.
    bounds: [usize; 3],
    length_s: f64,
    /// True if the second rollout continues from a copy of the first after this slot.
    is_last_of_pair: bool,
}

/// Collects samples under one policy.
pub(crate) struct Sampler<'t> {
    pub(crate) agent: &'t AgentNetwork,
    pub(crate) critic: &'t Critic,
    pub(crate) parameters: &'t Hyperparameters,
    pub(crate) config: LeanConfig,
    pub(crate) rng: ScalingRng,
    pub(crate) rollouts: Rollouts,
}

impl Sampler<'_> {
    pub(crate) fn play_pair(mut self, episode: &Episode) -> Rollouts {
        let objective = self.config.objective;
        let runtime_s: f64 = episode
            .jobs
            .iter()
            .map(|job| objective.weight(job.work_s) * job.work_s)
            .sum();
        let unit_s = COST_UNIT * runtime_s;
        let times = slot_times(episode);
        let mut features = CriticFeatures::new(episode, objective, &times, unit_s);
        let mut clusters = [(); 2].map(|()| LeanCluster::new(episode, self.config));
        let mut inputs = [features.describe(&clusters[0], 0, times[0]); 2];
        let mut value_difference = 0.0;
        let mut cost_difference = 0.0;
        let mut slots = Vec::with_capacity(times.len());
        for (index, &until_s) in times.iter().enumerate().skip(1) {
            let first_sample = self.rollouts.policy.len();
            let [middle, end] = clusters
                .each_mut()
                .map(|cluster| self.play_until(cluster, until_s));
            let next_inputs = clusters
                .each_ref()
                .map(|cluster| features.describe(cluster, index, until_s));
            let next_value =
                self.critic.value(&next_inputs[0]) - self.critic.value(&next_inputs[1]);
            let [first_cost, second_cost] = clusters.each_ref().map(|cluster| {
                cluster.committed_cost(until_s)
                    + self.parameters.information_coef
                        * runtime_s
                        * features.speed_uncertainty(cluster)
            });
            let next_cost = ((first_cost - second_cost) / unit_s) as f32;
            let is_last_of_pair = self.rng.uniform() * self.parameters.pair_slots < 1.0;
            slots.push(Slot {
                inputs,
                value_difference,
                td_error: next_cost - cost_difference + next_value - value_difference,
                bounds: [first_sample, middle, end],
                length_s: until_s - times[index - 1],
                is_last_of_pair,
            });
            (inputs, value_difference, cost_difference) = (next_inputs, next_value, next_cost);
            if is_last_of_pair {
                clusters[1] = clusters[0].clone();
                (inputs[1], value_difference, cost_difference) = (inputs[0], 0.0, 0.0);
            }
        }
        self.rollouts.episodic_return =
            -clusters[0].committed_cost(clusters[0].now_s()) / runtime_s;
        self.assign_advantages(&slots);
        self.rollouts
    }

    /// Returns the number of samples so far.
    fn play_until(&mut self, cluster: &mut LeanCluster<'_>, until_s: f64) -> usize {
        let mut logprobs = Vec::new();
        while let Some(observation) = cluster.next_decision(until_s) {
            logprobs.clear();
            logprobs.extend(self.agent.scores(&observation));
            log_softmax(&mut logprobs, observation.may_wait);
            let mut action = observation.rule_action;
            let mut entropy = 0.0;
            let mut left = self.rng.uniform() as f32;
            for (index, logprob) in logprobs.iter().enumerate() {
                let probability = logprob.exp();
                entropy -= probability * logprob;
                if (0.0..probability).contains(&left) {
                    action = if index < observation.rows.len() {
                        Action::Start(index)
                    } else {
                        Action::Wait
                    };
                }
                left -= probability;
            }
            let departure_cost = if cluster.decides_only_order() {
                ORDER_DEPARTURE_COST
            } else {
                (SMALL_CLUSTER_GPUS / cluster.episode.gpus).max(1.0) as f32
            };
            cluster.act(&observation, action);
            self.rollouts.decisions += 1;
            self.rollouts.entropy += f64::from(entropy);

            let logprob = logprobs[action_index(&observation, action)];
            let kept_share = (-logprob / MIN_SURPRISE).min(1.0);
            if (self.rng.uniform() as f32) < kept_share {
                let Hyperparameters {
                    ent_coef,
                    rule_coef,
                    ..
                } = *self.parameters;
                // As a reward, surprise has the same expected gradient as the usual entropy bonus.
                let advantage = ent_coef * (-logprob - entropy)
                    - rule_coef * departure_cost * f32::from(action != observation.rule_action);
                self.rollouts.policy.push(PolicySample {
                    observation,
                    action,
                    logprob,
                    advantage,
                    weight: 1.0 / kept_share,
                });
            }
        }
        self.rollouts.policy.len()
    }

    /// Generalised advantage estimation (Schulman et al., 2016), undiscounted, with a lambda that decays with simulated
    /// time.
    fn assign_advantages(&mut self, slots: &[Slot]) {
        let Hyperparameters {
            gae_hours,
            value_hours,
            max_advantage,
            ..
        } = *self.parameters;
        let mut excess_cost = 0.0;
        let mut value_error = 0.0;
        for (index, slot) in slots.iter().enumerate().rev() {
            let lambda = |hours: f64| {
                if slot.is_last_of_pair {
                    0.0
                } else {
                    (1.0 / (1.0 + slot.length_s / (hours * HOUR_S))) as f32
                }
            };
            excess_cost = slot.td_error + lambda(gae_hours) * excess_cost;
            value_error = slot.td_error + lambda(value_hours) * value_error;
            let bounded = excess_cost / (1.0 + (excess_cost / max_advantage).powi(2)).sqrt();
            for (bounds, advantage) in slot.bounds.windows(2).zip([-bounded, bounded]) {
                for sample in &mut self.rollouts.policy[bounds[0]..bounds[1]] {
                    sample.advantage += advantage;
                }
            }
            if index.is_multiple_of(VALUE_STRIDE) && slot.inputs[0] != slot.inputs[1] {
                self.rollouts.value.push(ValueSample {
                    inputs: slot.inputs,
                    target: slot.value_difference + value_error,
                });
            }
        }
    }
}

fn slot_times(episode: &Episode) -> Vec<f64> {
    let jobs = &episode.jobs;
    let mut at_s = jobs[0].submit_s;
    let end_s = jobs[jobs.len() - 1].submit_s + DRAIN_S;
    let max_slot_s = MAX_SLOT_S.max((end_s - at_s) / MAX_TIMED_SLOTS);
    let mut times = vec![at_s];
    while at_s < end_s {
        let next = jobs.partition_point(|job| job.submit_s < at_s);
        let full_s = jobs
            .get(next + SLOT_JOBS)
            .map_or(f64::INFINITY, |job| job.submit_s);
        at_s = full_s.clamp(at_s + MIN_SLOT_S, at_s + max_slot_s);
        times.push(at_s);
    }
    times
}

/// Plays an episode under the rule, and returns at most about `max_samples` of its decisions for behaviour cloning.
pub fn demonstrations(
    episode: &Episode,
    config: LeanConfig,
    max_samples: usize,
) -> Vec<PolicySample> {
    let mut cluster = LeanCluster::new(episode, config);
    let mut samples = Vec::new();
    while let Some(observation) = cluster.next_decision(f64::INFINITY) {
        let action = observation.rule_action;
        cluster.act(&observation, action);
        samples.push(PolicySample {
            observation,
            action,
            logprob: 0.0,
            advantage: 0.0,
            weight: 1.0,
        });
    }
    let stride = samples.len().div_ceil(max_samples).max(1);
    samples.into_iter().step_by(stride).collect()
}
