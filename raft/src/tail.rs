//! The in-memory tail of the log, from which raft-rs reads entries, terms and snapshots.

use std::collections::VecDeque;

use raft::eraftpb as pb;
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

use crate::eraft;
use crate::status::LogSize;
use crate::{Membership, RecoveredLog, SnapshotMeta};

/// The size that raft-rs assumes per entry, besides its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 12;

/// Entries from `base_index + 1`, the newest snapshot, and the memberships in force since the base.
#[derive(Debug)]
pub(crate) struct LogTail {
    /// Index of the entry that precedes `entries`. Its term is kept for log matching.
    base_index: u64,
    base_term: u64,
    entries: VecDeque<pb::Entry>,
    /// Payload bytes of `entries`.
    bytes: u64,
    /// The latest snapshot with its payload, for peers that lag behind the tail.
    snapshot: Option<pb::Snapshot>,
    /// Payload bytes of entries up to the snapshot's index.
    bytes_covered: u64,
    initial: RaftState,
    /// Memberships with the index at which they take effect, oldest first. The first applies at the snapshot's index.
    memberships: VecDeque<(u64, Membership)>,
}

impl LogTail {
    pub(crate) fn new(recovered: &RecoveredLog) -> LogTail {
        let membership = recovered.base_membership();
        let (snapshot_index, snapshot_term) = recovered.snapshot_position();
        let mut hard_state = recovered.hard_state;
        // A snapshot covers only committed entries, even if the stored commit index is older.
        hard_state.commit = hard_state.commit.max(snapshot_index);
        let mut entries: VecDeque<pb::Entry> =
            recovered.entries.iter().map(eraft::entry_to_pb).collect();
        // The base needs a known term, so if the tail begins before the snapshot, its first entry becomes the base.
        let (base_index, base_term) =
            match entries.pop_front_if(|first| first.index <= snapshot_index) {
                Some(first) => (first.index, first.term),
                None => (snapshot_index, snapshot_term),
            };
        let bytes = entries.iter().map(payload_bytes).sum();
        let bytes_covered = bytes_through(&entries, snapshot_index);
        LogTail {
            base_index,
            base_term,
            entries,
            bytes,
            snapshot: recovered.snapshot.as_ref().map(eraft::snapshot_to_pb),
            bytes_covered,
            initial: RaftState::new(
                eraft::hard_state_to_pb(&hard_state),
                eraft::membership_to_pb(membership),
            ),
            memberships: VecDeque::from([(snapshot_index, membership.clone())]),
        }
    }

    /// Index of the first entry. One more than `last` if the tail is empty.
    pub(crate) fn first(&self) -> u64 {
        self.base_index + 1
    }

    pub(crate) fn last(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }

    /// 0 if there is no snapshot.
    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |s| s.get_metadata().index)
    }

    pub(crate) fn size(&self) -> LogSize {
        let entries = self.entries.len() as u64;
        let covered = self.snapshot_index().saturating_sub(self.base_index);
        LogSize {
            entries,
            bytes: self.bytes,
            entries_since_snapshot: entries.saturating_sub(covered),
            bytes_since_snapshot: self.bytes.saturating_sub(self.bytes_covered),
            snapshot_bytes: self
                .snapshot
                .as_ref()
                .map_or(0, |snapshot| snapshot.data.len() as u64),
        }
    }

    /// Appends consecutive entries, first truncating the log at the index where they begin.
    pub(crate) fn append(&mut self, entries: Vec<pb::Entry>) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.base_index && first.index <= self.last() + 1,
            "entries must follow the log"
        );
        while let Some(removed) = self.entries.pop_back_if(|last| last.index >= first.index) {
            self.bytes -= payload_bytes(&removed);
        }
        self.bytes += entries.iter().map(payload_bytes).sum::<u64>();
        self.entries.extend(entries);
    }

    /// Replaces the whole log with a snapshot from the leader.
    pub(crate) fn reset_to(&mut self, snapshot: pb::Snapshot) {
        let meta = snapshot.get_metadata();
        self.base_index = meta.index;
        self.base_term = meta.term;
        self.memberships =
            VecDeque::from([(meta.index, eraft::membership_from_pb(meta.get_conf_state()))]);
        self.entries.clear();
        self.bytes = 0;
        self.bytes_covered = 0;
        self.snapshot = Some(snapshot);
    }

    /// Takes a newer local snapshot and drops entries that it covers: all but `keep_entries`, and more of them while
    /// they hold more than `max_bytes`. Returns the new base.
    pub(crate) fn compact(
        &mut self,
        snapshot: pb::Snapshot,
        keep_entries: u64,
        max_bytes: u64,
    ) -> u64 {
        let meta = snapshot.get_metadata();
        let index = meta.index;
        let membership = eraft::membership_from_pb(meta.get_conf_state());
        self.memberships.retain(|(from, _)| *from > index);
        self.memberships.push_front((index, membership));
        self.snapshot = Some(snapshot);
        self.bytes_covered = bytes_through(&self.entries, index);

        let target = index.saturating_sub(keep_entries);
        while self.base_index < index
            && (self.base_index < target || self.bytes_covered > max_bytes)
        {
            let Some(removed) = self.entries.pop_front() else {
                break;
            };
            self.base_index = removed.index;
            self.base_term = removed.term;
            self.bytes -= payload_bytes(&removed);
            self.bytes_covered -= payload_bytes(&removed);
        }
        self.base_index
    }

    /// Records that `membership` holds from `index` on.
    pub(crate) fn record_membership(&mut self, index: u64, membership: Membership) {
        self.memberships.push_back((index, membership));
    }

    /// Index of the newest membership change that was applied.
    pub(crate) fn membership_index(&self) -> u64 {
        self.memberships.back().map_or(0, |(from, _)| *from)
    }

    /// Position and membership of a snapshot taken at `index`. `None` if there is no such entry, or it precedes the
    /// current snapshot.
    pub(crate) fn meta_at(&self, index: u64) -> Option<SnapshotMeta> {
        if index == 0 {
            return None;
        }
        let term = self.term_at(index)?;
        let (_, membership) = self.memberships.iter().rfind(|(from, _)| *from <= index)?;
        Some(SnapshotMeta {
            index,
            term,
            membership: membership.clone(),
        })
    }

    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base_index {
            return Some(self.base_term);
        }
        if index == self.snapshot_index() {
            return self.snapshot.as_ref().map(|s| s.get_metadata().term);
        }
        let offset = usize::try_from(index.checked_sub(self.first())?).ok()?;
        self.entries.get(offset).map(|entry| entry.term)
    }
}

fn payload_bytes(entry: &pb::Entry) -> u64 {
    (entry.data.len() + entry.context.len()) as u64
}

/// Payload bytes of the entries up to and including `index`.
fn bytes_through(entries: &VecDeque<pb::Entry>, index: u64) -> u64 {
    let covered = entries.iter().take_while(|entry| entry.index <= index);
    covered.map(payload_bytes).sum()
}

impl Storage for LogTail {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<pb::Entry>> {
        if low < self.first() {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let max_size = max_size.into().unwrap_or(u64::MAX);
        let from = (low - self.first()) as usize;
        let mut size = 0;
        let mut entries = Vec::new();
        for entry in self.entries.range(from..from + (high - low) as usize) {
            size += payload_bytes(entry) + ENTRY_OVERHEAD_BYTES;
            // The first entry is returned whatever its size.
            if size > max_size && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_at(index) {
            Some(term) => Ok(term),
            None if index < self.base_index => Err(Error::Store(StorageError::Compacted)),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<pb::Snapshot> {
        self.snapshot
            .clone()
            .filter(|s| s.get_metadata().index >= request_index)
            .ok_or(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
