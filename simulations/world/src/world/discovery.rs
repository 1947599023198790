//! Checks that each agent knows a current master. Connected agents must, because the leader sends them the list. An
//! agent that was disconnected while all its masters were replaced needs an operator to change its configuration.

use super::{ChaosEvent, ChaosSim};
use crate::event_log::Actor;
use crate::master_host::{ClusterKind, MasterHost};

/// An agent that has been connected this long must have received the list of masters.
const MASTER_LIST_WITHIN_MS: u64 = 5_000;
/// Time until the operator notices a missing node.
const OPERATOR_DELAY_MS: u64 = 5_000;
const AGENT_RESTART_MS: u64 = 100;

impl ChaosSim<'_> {
    /// Checks that connected agents know a master, and reconfigures disconnected agents that know none.
    pub(crate) fn check_master_discovery(&mut self) {
        let now = self.now();
        for index in 0..self.machines.len() {
            if self.machines[index].agent.is_none() || self.knows_a_master(index) {
                self.machines[index].stranded_since_ms = None;
            } else if let Some(since_ms) = self.contact_since(index) {
                self.machines[index].stranded_since_ms = None;
                if now >= since_ms + MASTER_LIST_WITHIN_MS {
                    let masters = &self.machines[index].masters;
                    let detail = format!("machine {index} knows {masters:?}");
                    self.record_violation(
                        "an agent in contact knows where the masters are",
                        detail,
                    );
                }
            } else {
                let since_ms = *self.machines[index].stranded_since_ms.get_or_insert(now);
                if now >= since_ms + OPERATOR_DELAY_MS {
                    self.reconfigure_agent(index);
                }
            }
        }
    }

    fn knows_a_master(&self, index: usize) -> bool {
        let machine = &self.machines[index];
        let masters = &self.latest.state.masters;
        // A master that lost its disk stays a member until its successor is a voter.
        let exists = |host: usize| !self.hosts[host].removed;
        let is_master = |address: &String| {
            masters.values().any(|info| {
                info.address == *address && MasterHost::number_at(info).is_some_and(exists)
            })
        };
        let hosts_master = |host: &usize| is_master(&MasterHost::address(*host).address);
        // Until the cluster is bootstrapped, there is no master to know.
        masters.is_empty()
            || machine.masters.addresses.iter().any(is_master)
            || machine.configured_hosts.iter().any(hosts_master)
    }

    /// The time since which the machine's agent has been in contact with a leader of the real cluster.
    fn contact_since(&self, machine: usize) -> Option<u64> {
        let session = self.machines[machine].session?;
        let stream = self.streams.open.get(&session)?;
        if self.hosts[stream.host].cluster != ClusterKind::Real {
            return None;
        }
        stream.registered_since_ms
    }

    /// Acts as the operator: configures the current masters and restarts the agent.
    fn reconfigure_agent(&mut self, machine: usize) {
        let masters = self.latest.state.masters.values();
        self.machines[machine].configured_hosts =
            masters.filter_map(MasterHost::number_at).collect();
        self.machines[machine].stranded_since_ms = None;
        self.log_event(
            Actor::Machine(machine),
            "is told by the operator where the masters are",
            [0; 4],
        );
        self.crash_agent(machine);
        self.calendar
            .schedule_in(AGENT_RESTART_MS, ChaosEvent::AgentStarts(machine));
    }
}
