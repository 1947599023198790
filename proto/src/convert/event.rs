//! Protobuf conversions for cluster events.

use berth_types::{ClusterEvent, JobId, NodeId};

use super::DecodeError;
use crate::v1;

impl From<&ClusterEvent> for v1::Event {
    fn from(e: &ClusterEvent) -> Self {
        Self {
            seq: e.seq,
            at_ms: e.at_ms,
            kind: e.kind.clone(),
            job: e.job.map(|j| j.0),
            node: e.node.map(|n| n.0),
            text: e.text.clone(),
        }
    }
}

impl TryFrom<v1::Event> for ClusterEvent {
    type Error = DecodeError;

    fn try_from(e: v1::Event) -> Result<Self, DecodeError> {
        Ok(Self {
            seq: e.seq,
            at_ms: e.at_ms,
            kind: e.kind,
            job: e.job.map(JobId),
            node: e.node.map(NodeId),
            text: e.text,
        })
    }
}
