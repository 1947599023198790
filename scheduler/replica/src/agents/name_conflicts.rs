//! Two machines with one node name. They would take turns, and each turn would end the other's tasks, so the one in contact stays.

use std::collections::BTreeMap;

use berth_agent_protocol::NAME_TAKEN;
use berth_types::NodeId;

use super::Hello;
use crate::leader::Leader;

/// A node that was silent for so long may have rebooted, however long masters wait before it is lost.
const SILENT_MS: u64 = 5_000;

/// A machine that was seen beside the node stays refused until the node has been silent for so long.
const REPLACED_MS: u64 = 600_000;

/// What a leader remembers of the machines behind node names.
#[derive(Default)]
pub(super) struct Namesakes {
    /// Of the agent that was taken last.
    machines: BTreeMap<NodeId, u64>,
    /// When another one was first refused since then.
    refused_ms: BTreeMap<NodeId, u64>,
    /// The last machine that certainly is another one: the node was heard after its refusal.
    rivals: BTreeMap<NodeId, u64>,
}

impl Namesakes {
    pub(super) fn on_taken(&mut self, node: NodeId, machine: u64) {
        self.machines.insert(node, machine);
        self.refused_ms.remove(&node);
    }
}

impl Leader<'_> {
    /// Why an agent may not speak for the node that it names, if it may not.
    pub(super) fn refuse_namesake(&mut self, id: NodeId, hello: &Hello) -> Option<String> {
        let node = self.state.nodes.get(&id)?;
        let (heard_ms, namesakes) = (*self.agents.heard_ms.get(&id)?, &mut self.agents.namesakes);
        if hello.machine == 0
            || hello.incarnation == node.incarnation
            || namesakes.machines.get(&id) == Some(&hello.machine)
            || match namesakes.rivals.get(&id) == Some(&hello.machine) {
                true => self.now_ms >= heard_ms + REPLACED_MS,
                false => node.lost || self.now_ms >= heard_ms + SILENT_MS,
            }
        {
            return None;
        }
        let (name, address) = (node.name(), &node.spec.address);
        let reason = format!(
            "{NAME_TAKEN}: the machine at {address} is node {name}; set another `name` in agent.toml, or stop that agent and run `berth node remove {name}`"
        );
        // After a fast reboot the first one is not heard any more, and nobody needs to be told.
        if heard_ms > *namesakes.refused_ms.entry(id).or_insert(self.now_ms) {
            namesakes.rivals.insert(id, hello.machine);
            let other = &hello.spec.address;
            let text = format!("a second machine, at {other}, has the same name and is refused");
            self.warn_of_node(id, "namesake", text);
        }
        Some(reason)
    }
}
