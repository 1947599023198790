//! Peer messages on the wire.
//!
//! A copy of raft-rs' `eraftpb` in prost, wire-compatible, so that protobuf 2 (whose parser can be driven into a stack
//! overflow by nested unknown groups, RUSTSEC-2024-0437) never sees bytes from the network.

use bytes::Bytes;
use prost::Message as _;

use crate::{PeerId, RaftError};

/// A message between two members, opaque except for its addresses. The receiver passes it to `step`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RaftMessage {
    #[prost(enumeration = "RaftMessageKind", tag = "1")]
    pub(crate) msg_type: i32,
    #[prost(uint64, tag = "2")]
    pub to: PeerId,
    #[prost(uint64, tag = "3")]
    pub from: PeerId,
    #[prost(uint64, tag = "4")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) log_term: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) index: u64,
    #[prost(message, repeated, tag = "7")]
    pub(crate) entries: Vec<WireEntry>,
    #[prost(uint64, tag = "8")]
    pub(crate) commit: u64,
    #[prost(message, optional, tag = "9")]
    pub(crate) snapshot: Option<WireSnapshot>,
    #[prost(bool, tag = "10")]
    pub(crate) reject: bool,
    #[prost(uint64, tag = "11")]
    pub(crate) reject_hint: u64,
    #[prost(bytes = "bytes", tag = "12")]
    pub(crate) context: Bytes,
    #[prost(uint64, tag = "13")]
    pub(crate) request_snapshot: u64,
    #[prost(uint64, tag = "15")]
    pub(crate) commit_term: u64,
    #[prost(int64, tag = "16")]
    pub(crate) priority: i64,
}

/// Message types, numbered as in `eraftpb`. Local and forwarded types are omitted because they are never sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
pub enum RaftMessageKind {
    /// 0 is a local event in `eraftpb`; a message without a kind is refused.
    Unspecified = 0,
    /// Leader to follower: entries.
    Append = 3,
    /// Follower to leader: how far its log agrees and is durable.
    AppendResponse = 4,
    RequestVote = 5,
    RequestVoteResponse = 6,
    /// Leader to follower: the whole state.
    Snapshot = 7,
    Heartbeat = 8,
    HeartbeatResponse = 9,
    /// Leader to follower: campaign now, to complete a leadership transfer.
    TimeoutNow = 14,
    RequestPreVote = 17,
    RequestPreVoteResponse = 18,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WireEntry {
    #[prost(int32, tag = "1")]
    pub(crate) entry_type: i32,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) data: Bytes,
    #[prost(bytes = "bytes", tag = "6")]
    pub(crate) context: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WireSnapshot {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) data: Bytes,
    #[prost(message, optional, tag = "2")]
    pub(crate) metadata: Option<WireSnapshotMetadata>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WireSnapshotMetadata {
    #[prost(message, optional, tag = "1")]
    pub(crate) conf_state: Option<WireConfState>,
    #[prost(uint64, tag = "2")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) term: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WireConfState {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) learners: Vec<u64>,
    /// Joint consensus is never used; a peer that claims it is refused.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) voters_outgoing: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) learners_next: Vec<u64>,
}

impl RaftMessage {
    pub fn encode(&self) -> Bytes {
        Bytes::from(self.encode_to_vec())
    }

    /// Decodes the wire form. Payloads are slices of `bytes`, not copies. The content is validated later, by `step`.
    pub fn decode(bytes: Bytes) -> Result<RaftMessage, RaftError> {
        Ok(<RaftMessage as prost::Message>::decode(bytes)?)
    }

    pub fn encoded_len(&self) -> usize {
        <RaftMessage as prost::Message>::encoded_len(self)
    }

    /// Returns `Unspecified` for kinds that this version does not know.
    pub fn kind(&self) -> RaftMessageKind {
        RaftMessageKind::try_from(self.msg_type).unwrap_or(RaftMessageKind::Unspecified)
    }

    /// The sender's term.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// The payload of a snapshot message. It is large, so send it in chunks (see `take_snapshot_data`) and then call
    /// `report_snapshot`.
    pub fn snapshot_data(&self) -> Option<&Bytes> {
        self.snapshot.as_ref().map(|s| &s.data)
    }

    /// Detaches the snapshot payload, so that it can be sent separately from the small remainder.
    pub fn take_snapshot_data(&mut self) -> Option<Bytes> {
        self.snapshot.as_mut().map(|s| std::mem::take(&mut s.data))
    }

    /// Reattaches a payload that was sent separately. Does nothing if the message has no snapshot.
    pub fn put_snapshot_data(&mut self, data: Bytes) {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.data = data;
        }
    }
}
