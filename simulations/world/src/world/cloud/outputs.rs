//! Answers the orders to save a drained node's results.
//!
//! A store that refuses them does so even after healing, if a permanent node could take them. The instance then leaks
//! unless a leader turns to that node.

use berth_agent_core::AgentInput;
use berth_types::outputs::{OutputOrder, OutputProgress};

use crate::machine::AgentInstance;
use crate::report::CloudCase;
use crate::world::ChaosSim;

const REFUSAL_PER_MILLE: u32 = 500;

impl ChaosSim<'_> {
    pub(in crate::world) fn save_outputs(&mut self, agent: AgentInstance, order: OutputOrder) {
        let mut progress = OutputProgress {
            node: order.node.clone(),
            drained_ms: order.drained_ms,
            ..OutputProgress::default()
        };
        let has_store = self.replica_config.site_store.is_some();
        let is_refused = has_store && self.store_refuses_outputs(&order);
        if order.holder.is_empty() {
            progress.has_results = Some(is_refused || !has_store);
            progress.jobs_left = has_store.then_some(u64::from(is_refused));
            if is_refused {
                "the key has expired".clone_into(&mut progress.error);
            }
        } else if self.machines[agent.machine].spec.name == order.holder {
            progress.jobs_left = Some(0);
            if is_refused {
                self.count_case(CloudCase::ResultsMoved);
            }
        } else {
            return;
        }
        self.schedule_agent_input(agent, 0, AgentInput::OutputProgress(progress));
    }

    fn store_refuses_outputs(&mut self, order: &OutputOrder) -> bool {
        let state = &self.latest.state;
        let has_holder = state.nodes.values().any(|node| {
            !node.lost
                && node.spec.admission.capabilities.object_store
                && !state.operations.instances.contains_key(node.name())
        });
        let rng = &mut self.cloud.rng;
        let drain = (order.node.clone(), order.drained_ms);
        let drawn = self.cloud.refused_outputs.entry(drain);
        *drawn.or_insert_with(|| rng.chance(REFUSAL_PER_MILLE))
            && (has_holder || self.healing.is_none())
    }
}
