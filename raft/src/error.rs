//! Errors of the Raft facade.

use crate::PeerId;

/// A failure to start a replica or to process an input.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    #[error("invalid raft configuration: {0}")]
    Config(String),
    /// The state read from disk is inconsistent.
    #[error("the recovered log cannot be used: {0}")]
    Recovered(String),
    #[error("malformed peer message")]
    Decode(#[from] prost::DecodeError),
    /// A peer sent an invalid message. The replica is unchanged.
    #[error("message from member {from} refused: {reason}")]
    Refused {
        /// The sender that the message claims.
        from: PeerId,
        reason: &'static str,
    },
    /// The leader holds an acknowledgement for entries that this member no longer has. This member must not vote again.
    #[error(
        "this member lost acknowledged entries: leader {leader} knows it to hold index {acknowledged}, \
         but its log ends at {last_index}"
    )]
    LostLog {
        leader: PeerId,
        /// Highest index that this member had acknowledged.
        acknowledged: u64,
        last_index: u64,
    },
    /// `on_persisted` was called with a batch number that was never issued.
    #[error("batch {0} was never handed out")]
    UnknownBatch(u64),
    /// The replica has stopped permanently and rejects all further input.
    #[error("the replica has stopped: {0}")]
    Fatal(String),
}

/// Why a proposal or a read was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this member is not the leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<PeerId>,
    },
    /// Too much is in flight, leadership is being transferred, or another membership change is pending. Try again.
    #[error("the leader is busy")]
    Busy,
    /// The leader has not committed an entry of its own term yet. Try again.
    #[error("the leader has not taken over yet")]
    NotReady,
    /// The change is invalid for the current membership.
    #[error("{0}")]
    Invalid(String),
    /// The replica has stopped permanently.
    #[error("the replica has stopped: {0}")]
    Stopped(String),
}
