//! Status reports of a Raft member.

use crate::{Membership, PeerId};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RaftRole {
    /// Follows a leader, or waits for one.
    #[default]
    Follower,
    /// Runs a pre-vote, to learn whether it could win an election.
    PreCandidate,
    Candidate,
    Leader,
}

/// How a leader sends the log to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgressKind {
    /// One message at a time, until it is known where the peer's log ends.
    Probe,
    /// Appends are pipelined.
    Replicate,
    /// Replication is paused until the peer has received a snapshot.
    Snapshot,
}

/// The leader's view of a peer's replication progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    pub id: PeerId,
    /// Highest index up to which the peer's durable log matches the leader's.
    pub matched: u64,
    pub state: ProgressKind,
    /// Whether the peer sent a message within the last election timeout.
    pub recent_active: bool,
    /// Entries between the leader's last index and `matched`.
    pub lag: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftStatus {
    pub id: PeerId,
    pub role: RaftRole,
    pub term: u64,
    /// The leader of `term`, if known.
    pub leader: Option<PeerId>,
    /// Highest index known to be committed.
    pub commit: u64,
    /// Highest index reported by `on_applied`.
    pub applied: u64,
    pub last_index: u64,
    /// First index that is still in the log.
    pub first_index: u64,
    /// The membership as of the last applied entry.
    pub membership: Membership,
    /// The other members, sorted by id. Empty unless this member leads.
    pub peers: Vec<PeerProgress>,
    /// This member leads and has committed an entry of its own term.
    pub ready_to_lead: bool,
    /// The target of a leadership transfer in progress.
    pub transferring_to: Option<PeerId>,
    /// The fatal error that stopped this member, if any.
    pub failure: Option<String>,
}

/// Size of the in-memory log, which decides when to take a snapshot. Byte counts are of payloads only.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogSize {
    pub entries: u64,
    pub bytes: u64,
    pub entries_since_snapshot: u64,
    pub bytes_since_snapshot: u64,
    /// The size of the latest snapshot.
    pub snapshot_bytes: u64,
}
