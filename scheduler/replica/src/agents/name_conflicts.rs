//! Handles two machines that claim the same node name. The one in contact keeps it, since otherwise they would
//! alternate and end each other's tasks.

use std::collections::BTreeMap;

use berth_agent_protocol::NAME_TAKEN;
use berth_types::NodeId;

use super::SessionHello;
use crate::leader::Leader;

/// After this much silence a node may have rebooted, whatever the node timeout is.
const REBOOT_SILENCE_MS: u64 = 5_000;

/// A confirmed duplicate stays refused until the node has been silent for this long.
const TAKEOVER_SILENCE_MS: u64 = 600_000;

#[derive(Default)]
pub(super) struct NameConflicts {
    /// The machine id of each node's last accepted agent.
    machines: BTreeMap<NodeId, u64>,
    /// When a different machine was first refused, since the node's agent was accepted.
    first_refused_ms: BTreeMap<NodeId, u64>,
    /// The last confirmed duplicate: the node still reported after this machine was refused.
    duplicates: BTreeMap<NodeId, u64>,
}

impl NameConflicts {
    pub(super) fn on_accepted(&mut self, node: NodeId, machine: u64) {
        self.machines.insert(node, machine);
        self.first_refused_ms.remove(&node);
    }
}

impl Leader<'_> {
    /// The reason to refuse an agent, if another machine has its node name. Also remembers the refusal, and proposes a
    /// warning once the duplicate is confirmed.
    pub(super) fn name_conflict(&mut self, id: NodeId, hello: &SessionHello) -> Option<String> {
        let node = self.state.nodes.get(&id)?;
        let last_seen_ms = *self.agents.last_seen_ms.get(&id)?;
        let conflicts = &mut self.agents.name_conflicts;
        // A machine id of 0 is unknown.
        let may_be_same_machine = hello.machine == 0
            || hello.incarnation == node.incarnation
            || conflicts.machines.get(&id) == Some(&hello.machine);
        let may_take_over = if conflicts.duplicates.get(&id) == Some(&hello.machine) {
            self.now_ms >= last_seen_ms + TAKEOVER_SILENCE_MS
        } else {
            node.lost || self.now_ms >= last_seen_ms + REBOOT_SILENCE_MS
        };
        // A master that has rebooted with its node has not heard from it. Without jobs, a mistake ends nothing.
        let is_unclaimed = !conflicts.machines.contains_key(&id)
            && node.spec.address == hello.spec.address
            && node.jobs.is_empty();
        if may_be_same_machine || is_unclaimed || may_take_over {
            return None;
        }

        let name = node.name().to_owned();
        let address = &node.spec.address;
        let taken = format!("{NAME_TAKEN}: the machine at {address} is node {name}");
        let mut hint = "if that is this machine before a reboot, it is accepted within seconds; otherwise set another `name` in agent.toml".to_owned();
        let first_refused_ms = *conflicts.first_refused_ms.entry(id).or_insert(self.now_ms);
        // Warn only if the first machine still reports. After a fast reboot it does not.
        if last_seen_ms > first_refused_ms {
            conflicts.duplicates.insert(id, hello.machine);
            let other = &hello.spec.address;
            let text = format!("a second machine, at {other}, has the same name and is refused");
            self.propose_node_warning(id, "namesake", text);
            hint = format!(
                "set another `name` in agent.toml, or stop that agent and run `berth node remove {name}`"
            );
        }
        Some(format!("{taken}; {hint}"))
    }
}
