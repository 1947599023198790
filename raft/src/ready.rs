//! The work that a Raft member hands to its caller.

use crate::{HardState, Membership, PeerId, RaftEntry, RaftMessage, RaftRole, RaftSnapshot};

/// A member's pending outputs. The parts may be executed in any order, except that `install` comes before `committed`
/// and that batches are made durable in the order of their numbers.
#[derive(Debug, Default, PartialEq)]
pub struct RaftReady {
    /// Messages that may be sent now. Excludes those that still wait for the disk.
    pub messages: Vec<RaftMessage>,
    /// A batch to make durable and then confirm with `on_persisted(number)`.
    pub persist: Option<PersistBatch>,
    /// Committed entries, to be applied in order.
    pub committed: Vec<RaftEntry>,
    /// A snapshot from the leader, durable already: it replaces the application's state before `committed`.
    pub install: Option<RaftSnapshot>,
    /// Reads that may be served once the state has applied their index.
    pub reads: Vec<ReadReady>,
    /// The new role, term and leader, when one of them changed. Reads and proposals of an earlier role are void.
    pub role_changed: Option<(RaftRole, u64, Option<PeerId>)>,
}

impl RaftReady {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.persist.is_none()
            && self.committed.is_empty()
            && self.install.is_none()
            && self.reads.is_empty()
            && self.role_changed.is_none()
    }
}

/// A read that the group has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadReady {
    /// The context that was passed to `read_index`.
    pub context: u64,
    /// The read is current once this index has been applied.
    pub index: u64,
}

/// One atomic batch for the log store. [`crate::RecoveredLog::apply`] says exactly what it does to a log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PersistBatch {
    /// Sequence number, which grows by one per batch.
    pub number: u64,
    /// Whether to drop all stored entries first, because a snapshot replaces the log.
    pub reset_log: bool,
    /// Consecutive entries, which replace any stored at or after `entries[0].index`.
    pub entries: Vec<RaftEntry>,
    /// The new hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// The membership at the start of the log, if it changed. Later changes are entries of the log.
    pub membership: Option<Membership>,
    /// The newest snapshot, if it changed.
    pub snapshot: Option<RaftSnapshot>,
    /// Entries up to and including this index are no longer needed.
    pub compact_to: Option<u64>,
    /// False when losing the batch in a crash would do no harm.
    pub must_sync: bool,
}
