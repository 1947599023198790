//! What nodes say of themselves: isolation is shown, and a node that says it is unfit takes no new work.
//!
//! A drain for a failing health check carries [`CHECK`] in front of its reason, so that any leader knows it for the node's
//! own and ends it when the check passes again. What an operator said, and what a failed hook said, stays until an
//! operator says otherwise.

use berth_types::{Drain, Hook, HostReport, NodeId, TaskKey};

use super::Agents;
use crate::leader::Leader;
use berth_state::command::Command;

/// Begins the reason of a drain that a node's health check asked for, and of no other.
pub(crate) const CHECK: &str = "health check: ";

/// True if the node's own health check asked for this drain, and not an operator.
pub(crate) fn is_by_check(drain: &Drain) -> bool {
    drain.reason.starts_with(CHECK)
}

/// An operator's drain, which must not look like a node's own.
pub(crate) fn by_operator(drain: &Drain) -> Drain {
    let reason = match drain.reason.strip_prefix(CHECK) {
        Some(rest) => format!("operator: {rest}"),
        None => drain.reason.clone(),
    };
    Drain {
        reason,
        evict: drain.evict,
    }
}

/// What is to become of a node's drain, if anything, now that it says this of its fitness.
fn wanted(drain: Option<&Drain>, unfit: Option<&str>) -> Option<Option<Drain>> {
    let own = |why: &str| Drain {
        reason: format!("{CHECK}{why}"),
        evict: false,
    };
    match (drain, unfit) {
        (None, Some(why)) => Some(Some(own(why))),
        (Some(drain), None) if is_by_check(drain) => Some(None),
        (None, None) | (Some(_), _) => None,
    }
}

impl Agents {
    /// Records how a connected node isolates tasks, as far as it has said so.
    pub(super) fn note_isolation(&mut self, node: NodeId) {
        if let Some(id) = self.by_node.get(&node) {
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
                self.agents.note_isolation(node);
            }
        }
    }

    /// Drains a node that says it is unfit, and ends such a drain. Called on every report, so that nothing that was lost on
    /// its way into the log stays lost; a repeated command changes nothing.
    pub(super) fn heed_fitness(&mut self, id: u64) {
        let session = self.agents.sessions.get(&id);
        let Some((node, host)) = session.and_then(|s| Some((s.node?, s.host.as_ref()?))) else {
            return;
        };
        let Some(known) = self.state.nodes.get(&node) else {
            return;
        };
        if let Some(drain) = wanted(known.drain.as_ref(), host.unfit.as_deref()) {
            self.proposals.push(Command::SetDrain { node, drain }, None);
        }
    }

    /// Proposed before the end of the task, which comes later in the same report or in a later one.
    pub(super) fn on_hook_failed(&mut self, id: u64, key: TaskKey, hook: Hook, reason: &str) {
        let Some(node) = self.agents.node_of(id) else {
            return;
        };
        let known = self.state.nodes.get(&node);
        let taken = known.and_then(|node| node.drain.as_ref());
        // A recovering check must not end what a failed hook began.
        if taken.is_some_and(|drain| !is_by_check(drain)) {
            return;
        }
        let reason = format!("{} of job {}: {reason}", hook.name(), key.job);
        let evict = false;
        let drain = Some(Drain { reason, evict });
        self.proposals.push(Command::SetDrain { node, drain }, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_nodes_own_drain_ends_with_its_cause() {
        let drain = |reason: &str| Drain {
            reason: reason.into(),
            evict: false,
        };
        let (own, other) = (drain("health check: no link"), drain("new fan"));
        for (now, unfit, expected) in [
            (None, None, None),
            (None, Some("no link"), Some(Some(&own))),
            (Some(&own), Some("no link"), None),
            (Some(&own), Some("no disk"), None),
            (Some(&own), None, Some(None)),
            (Some(&other), Some("no link"), None),
            (Some(&other), None, None),
        ] {
            assert_eq!(
                wanted(now, unfit),
                expected.map(|d| d.cloned()),
                "{now:?} {unfit:?}"
            );
        }
        assert_eq!(by_operator(&own), drain("operator: no link"));
        assert_eq!(by_operator(&other), other);
    }
}
