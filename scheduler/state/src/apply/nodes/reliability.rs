//! What is counted of nodes, so that it is known how often they fail.

use berth_types::NodeId;

use crate::apply::transition::Transition;
use crate::checkpoint::failures::Service;

/// Nodes are counted from this version of the cluster on.
const COUNTED_SINCE: u32 = 3;
/// How long they are away is counted from this one on.
const ABSENCES_SINCE: u32 = 5;

impl Transition<'_> {
    /// A node is in contact from now on.
    pub(in crate::apply) fn begin_service(&mut self, node: NodeId) {
        let now = self.now();
        self.count(node, |service| service.begin(now));
    }

    /// Contact is lost: what ran there is gone, which is a failure unless somebody emptied the node before.
    pub(in crate::apply) fn end_service(&mut self, node: NodeId) {
        let now = self.now();
        self.note_breakdown(node);
        self.count(node, |service| service.end(now));
    }

    /// Something happened that ends what runs on a node.
    pub(in crate::apply) fn note_breakdown(&mut self, node: NodeId) {
        let known = self.state.nodes.get(&node);
        let is_planned = known.is_some_and(|known| known.drain_reason().is_some());
        if !is_planned {
            self.count(node, |service| {
                service.failures = service.failures.saturating_add(1);
            });
        }
    }

    /// A lost node is not expected back soon.
    pub(in crate::apply) fn note_gone(&mut self, node: NodeId) {
        if self.state.cluster_version >= ABSENCES_SINCE {
            self.state.away.went(node);
        }
    }

    /// A node is back from being lost since `lost_ms`. `fenced` if it was given up meanwhile; `survived` if what it ran still runs.
    pub(in crate::apply) fn note_return(
        &mut self,
        node: NodeId,
        lost_ms: u64,
        fenced: bool,
        survived: bool,
    ) {
        if self.state.cluster_version < ABSENCES_SINCE {
            return;
        }
        let away_ms = self.now().saturating_sub(lost_ms);
        match (survived, fenced) {
            (true, _) => self.state.away.came_back(node, away_ms, fenced),
            (false, false) => self.state.away.went(node),
            (false, true) => {}
        }
    }

    /// Masters that do not know of this must not apply less than the others.
    fn count(&mut self, node: NodeId, change: impl FnOnce(&mut Service)) {
        if self.state.cluster_version >= COUNTED_SINCE {
            change(self.state.services.entry(node).or_default());
        }
    }
}
