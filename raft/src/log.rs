//! Log entries, hard state and snapshots.

use bytes::Bytes;

use crate::Membership;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// An application command, or the empty entry with which a leader opens its term.
    Normal,
    /// A membership change; `data` is the context given to `propose_membership`.
    Membership,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftEntry {
    /// Position in the log, from 1.
    pub index: u64,
    /// Term of the leader that appended it.
    pub term: u64,
    pub kind: EntryKind,
    /// The application's payload.
    pub data: Bytes,
    /// The encoded membership change; empty in normal entries. Stores treat it as opaque.
    pub change: Bytes,
}

impl RaftEntry {
    pub fn normal(index: u64, term: u64, data: Bytes) -> RaftEntry {
        RaftEntry {
            index,
            term,
            kind: EntryKind::Normal,
            data,
            change: Bytes::new(),
        }
    }

    /// Payload bytes that this entry holds in memory.
    pub fn size_bytes(&self) -> u64 {
        (self.data.len() + self.change.len()) as u64
    }
}

/// The state that a member must keep across restarts, besides its log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HardState {
    /// Newest term seen.
    pub term: u64,
    /// Member voted for in that term; 0 if none.
    pub vote: u64,
    /// Highest index known to be committed. May lag on disk without harm.
    pub commit: u64,
}

/// A snapshot's position in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// Last index whose effect the snapshot contains.
    pub index: u64,
    /// Term of the entry at `index`.
    pub term: u64,
    /// Membership in effect at `index`.
    pub membership: Membership,
}

/// The application's state at one index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftSnapshot {
    pub meta: SnapshotMeta,
    pub data: Bytes,
}
