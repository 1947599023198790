//! Handles nodes' reports about themselves: task isolation, health checks, failed hooks and reboots.
//!
//! A failing health check drains the node with a reason that starts with [`HEALTH_CHECK_PREFIX`], so that any leader
//! can end the drain when the check passes again. A drain by an operator or a failed hook stays until an operator ends
//! it.

use berth_types::host::SHUTTING_DOWN;
use berth_types::{HostReport, NodeChange, NodeDrain, NodeHook, NodeId, TaskKey};

use super::AgentTracker;
use crate::leader::Leader;
use berth_state::command::{Command, NodeCommand, REQUESTS_SINCE};
use berth_state::health::INFINIBAND;
use berth_state::reboot;

const REBOOT_POLL_MS: u64 = 1_000;

/// Marks the reason of a drain by a node's health check. No other drain may use it.
pub(crate) const HEALTH_CHECK_PREFIX: &str = "health check: ";

pub(crate) fn is_health_check_drain(drain: &NodeDrain) -> bool {
    drain.reason.starts_with(HEALTH_CHECK_PREFIX)
}

/// Rewrites an operator's drain so that it cannot be mistaken for an automatic one.
pub(crate) fn operator_drain(drain: &NodeDrain) -> NodeDrain {
    let reason = match drain.reason.strip_prefix(HEALTH_CHECK_PREFIX) {
        Some(rest) => format!("operator: {rest}"),
        None if reboot::is_reboot_drain(drain) => format!("operator: {}", drain.reason),
        None => drain.reason.clone(),
    };
    NodeDrain {
        reason,
        evict: drain.evict,
    }
}

/// The node's new drain, given the health check's `failure`, if any. `None` means no change, and `Some(None)` ends the
/// drain.
fn drain_update(drain: Option<&NodeDrain>, failure: Option<&str>) -> Option<Option<NodeDrain>> {
    let check_drain = |reason: &str| NodeDrain {
        reason: format!("{HEALTH_CHECK_PREFIX}{reason}"),
        evict: false,
    };
    // A reboot or shutdown drain is out of date once the node reports another failure.
    let is_superseded = |drain: &NodeDrain, reason: &str| {
        let is_transient = reboot::is_reboot_drain(drain) || *drain == check_drain(SHUTTING_DOWN);
        is_transient && !drain.evict && reason != SHUTTING_DOWN
    };
    match (drain, failure) {
        (None, Some(reason)) => Some(Some(check_drain(reason))),
        (Some(drain), Some(reason)) if is_superseded(drain, reason) => {
            Some(Some(check_drain(reason)))
        }
        (Some(drain), None) if is_health_check_drain(drain) => Some(None),
        (None, None) | (Some(_), _) => None,
    }
}

impl AgentTracker {
    pub(crate) fn host_report(&self, node: NodeId) -> Option<&HostReport> {
        self.sessions
            .get(self.session_by_node.get(&node)?)?
            .host
            .as_ref()
    }

    pub(super) fn record_isolation(&mut self, node: NodeId) {
        if let Some(id) = self.session_by_node.get(&node) {
            let host = self
                .sessions
                .get(id)
                .and_then(|session| session.host.as_ref());
            let isolation = host.map(|host| host.isolation.clone());
            self.connected
                .insert(node, isolation.unwrap_or_default().into());
        }
    }
}

impl Leader<'_> {
    pub(super) fn on_host_report(&mut self, id: u64, report: HostReport) {
        if let Some(session) = self.agents.sessions.get_mut(&id) {
            session.host = Some(report);
            if let Some(node) = session.node {
                self.agents.record_isolation(node);
            }
        }
    }

    /// Drains a node whose health check fails, and undrains it on recovery. Runs on every report, so that a lost
    /// proposal is retried; the commands are idempotent.
    pub(super) fn sync_health_drain(&mut self, id: u64) {
        let session = self.agents.sessions.get(&id);
        let Some((node, host)) =
            session.and_then(|session| Some((session.node?, session.host.as_ref()?)))
        else {
            return;
        };
        let Some(record) = self.state.nodes.get(&node) else {
            return;
        };
        let rules = &self.config.health;
        let ports = (!host.ports_down.is_empty() && !rules.ignore.contains(INFINIBAND))
            .then(|| format!("InfiniBand ports have gone down: {}", host.ports_down));
        let drains = rules.quarantine_on.contains(INFINIBAND);
        let failure = host
            .unhealthy_reason
            .as_deref()
            .or(ports.as_deref().filter(|_| drains));
        if let Some(drain) = drain_update(record.drain.as_ref(), failure)
            && (drain.is_some() || !host.is_checking)
        {
            self.proposals.push(Command::SetDrain { node, drain }, None);
        }
        if host.is_shutting_down
            && self.state.cluster_version >= REQUESTS_SINCE
            && self.state.jobs_to_vacate(record).next().is_some()
        {
            self.proposals
                .push(Command::OrderNode(node, NodeCommand::Vacate), None);
        }
        if let Some(text) = ports
            && !drains
        {
            self.propose_node_warning(node, INFINIBAND, text);
        }
    }

    /// The command for an operator's undrain. An unhealthy node stays drained, since a round would fill it before its
    /// next report.
    pub(crate) fn undrain(&self, node: NodeId) -> Command {
        let host = self.agents.host_report(node);
        let drain =
            drain_update(None, host.and_then(|host| host.unhealthy_reason.as_deref())).flatten();
        let is_drained = self
            .state
            .nodes
            .get(&node)
            .is_some_and(|record| record.drain.is_some());
        // A reboot that is still queued has no drain to end.
        if !is_drained && self.state.reboots.contains_key(&node) {
            Command::OrderNode(node, NodeCommand::Change(NodeChange::CancelReboot))
        } else {
            Command::SetDrain { node, drain }
        }
    }

    /// Proposes the next steps of requested reboots.
    pub(crate) fn poll_reboots(&mut self) {
        if self.state.reboots.is_empty()
            || self.now_ms < self.agents.reboots_polled_ms + REBOOT_POLL_MS
        {
            return;
        }
        self.agents.reboots_polled_ms = self.now_ms;
        let is_healthy = |node| {
            let session = self.agents.session_by_node.get(&node);
            let session = session.and_then(|id| self.agents.sessions.get(id));
            let host = session
                .filter(|session| session.gpus_responsive)
                .and_then(|session| session.host.as_ref());
            host.is_some_and(|host| host.unhealthy_reason.is_none() && !host.is_checking)
        };
        for (node, order) in reboot::due_steps(self.state, is_healthy) {
            self.proposals.push(Command::OrderNode(node, order), None);
        }
    }

    /// Drains the node. The drain is proposed before the task's end, which follows in the same report or a later one.
    pub(super) fn on_hook_failed(&mut self, id: u64, key: TaskKey, hook: NodeHook, reason: &str) {
        let Some(node) = self.agents.node_of(id) else {
            return;
        };
        let record = self.state.nodes.get(&node);
        let current = record.and_then(|node| node.drain.as_ref());
        // Replace an automatic drain, so that neither a recovered check nor a finished reboot undrains the node.
        if current
            .is_some_and(|drain| !is_health_check_drain(drain) && !reboot::is_reboot_drain(drain))
        {
            return;
        }
        let reason = format!("{} of job {}: {reason}", hook.name(), key.job);
        let evict = current.is_some_and(|drain| drain.evict);
        let drain = Some(NodeDrain { reason, evict });
        self.proposals.push(Command::SetDrain { node, drain }, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_health_check_drains_end_automatically() {
        let drain = |reason: &str| NodeDrain {
            reason: reason.into(),
            evict: false,
        };
        let check_drain = drain("health check: no link");
        let manual = drain("new fan");
        for (current, failure, expected) in [
            (None, None, None),
            (None, Some("no link"), Some(Some(&check_drain))),
            (Some(&check_drain), Some("no link"), None),
            (Some(&check_drain), Some("no disk"), None),
            (Some(&check_drain), None, Some(None)),
            (Some(&manual), Some("no link"), None),
            (Some(&manual), None, None),
        ] {
            assert_eq!(
                drain_update(current, failure),
                expected.map(|drain| drain.cloned()),
                "{current:?} {failure:?}"
            );
        }
        assert_eq!(operator_drain(&check_drain), drain("operator: no link"));
        assert_eq!(operator_drain(&manual), manual);
    }
}
