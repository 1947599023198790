//! Asks the agent's network for a decision, and keeps what the guard needs to check and explain it.

use berth_placement::features::{CONTEXT_NAMES, OFFER_NAMES};
use berth_placement::{Action, AgentNetwork, Decision, Observation, OfferKind, PlacementRule};
use berth_types::PolicyFeature;

use crate::learned::explain::contributions;
use crate::learned::ranking::is_short;

/// A start is a blunder if its log cost exceeds that of the rule's choice by this much, and the job loses
/// `BLUNDER_LOSS_S`.
const BLUNDER_LOG_COST: f64 = 1.5;
const BLUNDER_LOSS_S: f64 = 3_600.0;

#[derive(Clone, Debug)]
pub(crate) struct AgentChoice {
    /// Refers to the decision's offers.
    pub(super) action: Action,
    /// True if the rule considers the action far worse than its own.
    pub(crate) is_blunder: bool,
    observation: Observation,
}

impl AgentChoice {
    /// Returns `None` if only one action is possible.
    pub(super) fn new(
        network: &AgentNetwork,
        rule: &PlacementRule,
        decision: &Decision,
    ) -> Option<Self> {
        if decision.offers.len() + usize::from(decision.may_wait()) < 2 {
            return None;
        }
        let observation = Observation::new(decision, rule);
        let action = observation.resolve(network.greedy_action(&observation));
        let job = &decision.job;
        let is_blunder = match (action, observation.resolve(observation.rule_action)) {
            (Action::Start(chosen), Action::Start(by_rule)) if chosen != by_rule => {
                let [chosen, by_rule] =
                    [chosen, by_rule].map(|index| rule.cost(decision, &decision.offers[index]));
                chosen.cost > by_rule.cost + BLUNDER_LOG_COST
                    && chosen.expected_s > by_rule.expected_s + BLUNDER_LOSS_S
            }
            // A short job that declines the best GPUs gains nothing, and saves others little.
            (Action::Wait, Action::Start(by_rule)) => {
                let offer = &decision.offers[by_rule];
                offer.kind == OfferKind::Free
                    && offer.speed_factor == 1.0
                    && decision.awaited_models().is_empty()
                    && is_short(job.gpus, job.remaining_s)
            }
            _ => false,
        };
        Some(Self {
            action,
            is_blunder,
            observation,
        })
    }

    /// Returns the score of the best offer, and each feature's part in it.
    pub(crate) fn explain(&self, network: &AgentNetwork) -> (f64, Vec<PolicyFeature>) {
        let Observation { context, rows, .. } = &self.observation;
        let scored = network.scores(&self.observation).zip(rows);
        let Some((score, row)) = scored.max_by(|(a, _), (b, _)| a.total_cmp(b)) else {
            return (0.0, Vec::new());
        };
        let names = [&CONTEXT_NAMES[..], &OFFER_NAMES].concat();
        let values = [&context[..], row].concat();
        (
            f64::from(score),
            contributions(&names, &network.input_gradient(context, row), &values, None),
        )
    }
}
