//! Detects when an attempt immediately follows the previous one. The simulator models every resize or move as a new
//! attempt with its own restart cost.

use std::collections::BTreeSet;

use berth_types::NodeId;

use crate::workload_sim::behaviour::{AllocatedNode, SimAllocation, SimStopReason};
use crate::workload_sim::{AttemptHandover, RestartMechanism};

/// What is remembered of an attempt to price the next one's start.
#[derive(Debug)]
pub(super) struct PreviousAttempt {
    mechanism: RestartMechanism,
    nodes: BTreeSet<NodeId>,
    workers: u32,
    ended_ms: Option<u64>,
    /// See [`AttemptHandover::can_overlap`].
    pub(super) can_overlap: bool,
}

impl PreviousAttempt {
    /// Returns `None` if all restarts are cold, since nothing needs remembering then.
    pub(super) fn new(
        allocation: &SimAllocation,
        mechanism: RestartMechanism,
    ) -> Option<Box<Self>> {
        if mechanism == RestartMechanism::Cold {
            return None;
        }
        Some(Box::new(Self {
            mechanism,
            nodes: allocation.nodes.iter().map(|node| node.node).collect(),
            workers: allocation.workers.iter().sum(),
            ended_ms: None,
            can_overlap: false,
        }))
    }

    /// Records the attempt's end and returns the effective stop reason. A multi-node job that regroups in place loses
    /// no state with a node.
    pub(super) fn end(&mut self, reason: SimStopReason, now_ms: u64) -> SimStopReason {
        self.ended_ms = Some(now_ms);
        let can_regroup = self.mechanism == RestartMechanism::InPlace && self.nodes.len() > 1;
        match reason {
            SimStopReason::NodeLost if can_regroup => SimStopReason::Evicted,
            _ => reason,
        }
    }

    /// Describes the transition to `allocation`. `None` unless this attempt ended at `now_ms`.
    pub(super) fn handover_to(
        &self,
        allocation: &SimAllocation,
        now_ms: u64,
    ) -> Option<AttemptHandover> {
        if self.ended_ms != Some(now_ms) {
            return None;
        }
        let is_reused = |node: &AllocatedNode| self.nodes.contains(&node.node);
        Some(AttemptHandover {
            mechanism: self.mechanism,
            workers: (self.workers, allocation.workers.iter().sum()),
            keeps_nodes: allocation.nodes.iter().any(is_reused),
            adds_nodes: !allocation.nodes.iter().all(is_reused),
            can_overlap: self.can_overlap,
        })
    }
}
