//! Asks the agent's network for a decision, and keeps what the guard needs to check and explain it.

use berth_placement::features::{CONTEXT_NAMES, OFFER_NAMES};
use berth_placement::{Action, AgentNetwork, Decision, Observation, PlacementRule};
use berth_types::PolicyFeature;

use crate::learned::explain::contributions;

/// A start is a blunder if its log cost exceeds that of another offer by this much, and the job loses `BLUNDER_LOSS_S`.
const BLUNDER_LOG_COST: f64 = 1.5;
const BLUNDER_LOSS_S: f64 = 3_600.0;

#[derive(Clone, Debug)]
pub(crate) struct AgentChoice {
    /// Refers to the decision's offers.
    pub(super) action: Action,
    /// True if the action is so bad that it points to broken weights, rather than to a trade-off.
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
        let is_blunder = match action {
            Action::Start(chosen) => has_far_better_offer(rule, decision, &observation, chosen),
            Action::Wait => false,
        };
        Some(Self {
            action,
            is_blunder,
            observation,
        })
    }

    pub(in crate::learned) fn waits(&self) -> bool {
        self.action == Action::Wait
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

/// Compares only with the offers that the agent could take. Whether to wait instead is for the agent to weigh.
fn has_far_better_offer(
    rule: &PlacementRule,
    decision: &Decision,
    observation: &Observation,
    chosen: usize,
) -> bool {
    let chosen = rule.cost(decision, &decision.offers[chosen]);
    observation.offers.iter().any(|index| {
        let other = rule.cost(decision, &decision.offers[*index]);
        // A probe's cost is understated on purpose.
        !other.is_probe
            && chosen.cost > other.cost + BLUNDER_LOG_COST
            && chosen.expected_s > other.expected_s + BLUNDER_LOSS_S
    })
}
