//! Two machines with one node name. They would take turns, and each turn would end the other's tasks, so the one in contact stays.

use std::collections::BTreeMap;

use berth_agent_protocol::NAME_TAKEN;
use berth_types::NodeId;

use super::Hello;
use crate::leader::Leader;

/// A node that was silent for so long may have rebooted, however long masters wait before it is lost.
const SILENT_MS: u64 = 5_000;

/// What a leader remembers of the machines behind node names.
#[derive(Default)]
pub(super) struct Namesakes {
    /// Of the agent that was taken last.
    machines: BTreeMap<NodeId, u64>,
    /// When another one was first refused since then.
    refused_ms: BTreeMap<NodeId, u64>,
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
        let node = self.state.nodes.get(&id).filter(|node| !node.lost)?;
        let (heard_ms, namesakes) = (*self.agents.heard_ms.get(&id)?, &mut self.agents.namesakes);
        if hello.machine == 0
            || hello.incarnation == node.incarnation
            || namesakes.machines.get(&id) == Some(&hello.machine)
            || self.now_ms >= heard_ms + SILENT_MS
        {
            return None;
        }
        let (name, address) = (node.name(), &node.spec.address);
        let reason = format!(
            "{NAME_TAKEN}: the machine at {address} is node {name}; set another `name` in agent.toml, or stop that agent first"
        );
        // After a fast reboot the first one is not heard any more, and nobody needs to be told.
        if heard_ms > *namesakes.refused_ms.entry(id).or_insert(self.now_ms) {
            let other = &hello.spec.address;
            let text = format!("a second machine, at {other}, has the same name and is refused");
            self.warn_of_node(id, "namesake", text);
        }
        Some(reason)
    }
}
