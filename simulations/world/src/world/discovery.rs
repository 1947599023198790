//! Checks that each agent knows a current master. Connected agents must, because the leader sends them the list. An
//! agent that was disconnected while all its masters were replaced needs an operator to change its configuration.

use super::{ChaosEvent, ChaosSim};
use crate::event_log::Actor;
use crate::master_host::{ClusterKind, MasterHost};
use crate::report::ChaosViolation;

/// An agent that has been connected this long must have received the list of masters.
const MASTER_LIST_WITHIN_MS: u64 = 5_000;
/// Time until the operator notices a missing node.
const OPERATOR_DELAY_MS: u64 = 5_000;

impl ChaosSim<'_> {
    /// Checks that connected agents know a master, and reconfigures disconnected agents that know none.
    pub(crate) fn check_master_discovery(&mut self) {
        let now = self.now();
        for machine in 0..self.machines.len() {
            if self.machines[machine].agent.is_none() || self.knows_a_master(machine) {
                self.machines[machine].stranded_since_ms = None;
                continue;
            }
            let contact = self.contact_since(machine);
            let is_in_time = contact.is_none_or(|since| now < since + MASTER_LIST_WITHIN_MS);
            self.record_verdict(ChaosViolation::ensure(
                is_in_time,
                "an agent in contact knows where the masters are",
                || {
                    format!(
                        "machine {machine} knows {:?}",
                        self.machines[machine].masters
                    )
                },
            ));
            if contact.is_some() {
                self.machines[machine].stranded_since_ms = None;
                continue;
            }
            let since = &mut self.machines[machine].stranded_since_ms;
            if *since.get_or_insert(now) + OPERATOR_DELAY_MS <= now {
                self.reconfigure_agent(machine);
            }
        }
    }

    fn knows_a_master(&self, machine: usize) -> bool {
        let machine = &self.machines[machine];
        let masters = &self.latest.state.masters;
        // A master that lost its disk stays a member until its successor is a voter.
        let exists =
            |info: &&_| MasterHost::number_at(info).is_some_and(|host| !self.hosts[host].removed);
        let existing = || masters.values().filter(exists);
        let is_master = |address: &String| existing().any(|info| info.address == *address);
        let hosts_master = |host: &usize| is_master(&MasterHost::address(*host).address);
        masters.is_empty()
            || machine.masters.addresses.iter().any(is_master)
            || machine.configured_hosts.iter().any(hosts_master)
    }

    /// The time since which the machine's agent has been in contact with a leader of the real cluster.
    fn contact_since(&self, machine: usize) -> Option<u64> {
        let session = self.machines[machine].session?;
        let stream = self.streams.open.get(&session)?;
        let is_real = self.hosts[stream.host].cluster == ClusterKind::Real;
        stream.registered_since_ms.filter(|_| is_real)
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
            .schedule_in(100, ChaosEvent::AgentStarts(machine));
    }
}
