//! The layout of the log in the storage engine, and how a batch changes it.
//!
//! ```text
//! 0x00           one value: applied record, bounds of the log, hard state, membership, snapshot position
//! 0x01 | index   entries, consecutive from floor + 1 to last
//! ```

use std::collections::BTreeMap;
use std::path::Path;

use berth_raft::{
    HardState, Membership, PeerId, RaftEntry, RaftSnapshot, RecoveredLog, SnapshotMeta,
};
use bytes::Bytes;
use prost::Message;

use crate::StoreError;
use crate::engine::{KeyChange, KeyRange, KeySpace, StorageEngine, numbered_key};
use crate::record::{
    BatchRecord, EntryRecord, HardStateRecord, MembershipRecord, SnapshotRecord, decode_value,
    encode_value,
};

const HEAD_KEY: &[u8] = &[0x00];
const ENTRY_TAG: u8 = 0x01;

/// Entries that a compaction removes at a time. sled stalls for hundreds of milliseconds on larger batches.
pub(crate) const SWEEP_ENTRIES: u64 = 2_000;

/// Entries read at a time when a store is opened.
const LOAD_ENTRIES: usize = 4_096;

/// The log's metadata, stored under one key.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LogHead {
    /// The last journal record applied to the engine.
    #[prost(uint64, tag = "1")]
    pub(crate) applied: u64,
    /// Entries up to this index are obsolete, and `sweep_batch` deletes them.
    #[prost(uint64, tag = "2")]
    pub(crate) floor: u64,
    /// Index of the last entry. Equal to `floor` if the log is empty.
    #[prost(uint64, tag = "3")]
    pub(crate) last: u64,
    #[prost(message, optional, tag = "4")]
    pub(crate) hard_state: Option<HardStateRecord>,
    #[prost(message, optional, tag = "5")]
    pub(crate) membership: Option<MembershipRecord>,
    #[prost(message, optional, tag = "6")]
    pub(crate) snapshot: Option<SnapshotRecord>,
    /// Entries up to this index are deleted. Later ones up to `floor` may still be stored.
    #[prost(uint64, tag = "7")]
    pub(crate) swept: u64,
}

fn entry_key(index: u64) -> Vec<u8> {
    numbered_key(ENTRY_TAG, index)
}

/// Stages batches for the engine, so that values that a later batch overwrites are never written.
#[derive(Debug)]
pub(crate) struct LogTable {
    head: LogHead,
    changes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl LogTable {
    /// Reads the head. Returns `None` if the database was never initialised as a store.
    pub(crate) fn load(
        engine: &dyn StorageEngine,
        path: &Path,
        member: PeerId,
    ) -> Result<Option<LogTable>, StoreError> {
        let Some(value) = engine.get(KeySpace::Log, HEAD_KEY)? else {
            return Ok(None);
        };
        let head = decode_value(HEAD_KEY, Bytes::from(value)).ok_or_else(|| {
            StoreError::corrupt("vote and log bounds are unreadable", path, member)
        })?;
        Ok(Some(LogTable {
            head,
            changes: BTreeMap::new(),
        }))
    }

    pub(crate) fn empty() -> LogTable {
        LogTable {
            head: LogHead::default(),
            changes: BTreeMap::new(),
        }
    }

    pub(crate) fn head(&self) -> &LogHead {
        &self.head
    }

    /// Reads the whole log from the engine. The snapshot's payload is left empty.
    pub(crate) fn recover(
        &self,
        engine: &dyn StorageEngine,
        path: &Path,
        member: PeerId,
    ) -> Result<RecoveredLog, StoreError> {
        let head = &self.head;
        let membership = head
            .membership
            .clone()
            .map_or_else(Membership::default, Membership::from);
        let snapshot = head.snapshot.clone().map(SnapshotMeta::from);
        Ok(RecoveredLog {
            hard_state: head
                .hard_state
                .map_or_else(HardState::default, HardState::from),
            snapshot: snapshot.map(|meta| RaftSnapshot {
                meta,
                data: Bytes::new(),
            }),
            membership,
            entries: self.load_entries(engine, path, member)?,
        })
    }

    fn load_entries(
        &self,
        engine: &dyn StorageEngine,
        path: &Path,
        member: PeerId,
    ) -> Result<Vec<RaftEntry>, StoreError> {
        let corrupt = |reason: String| StoreError::corrupt(reason, path, member);
        let head = &self.head;
        let mut entries = Vec::new();
        let mut next = head.floor + 1;
        while next <= head.last {
            let from = entry_key(next);
            let to = entry_key(head.last + 1);
            let pairs =
                engine.range(KeySpace::Log, KeyRange::forwards(&from, &to, LOAD_ENTRIES))?;
            if pairs.is_empty() {
                let reason = format!("log entries {next} to {} are missing", head.last);
                return Err(corrupt(reason));
            }
            for (key, value) in pairs {
                if key != entry_key(next) {
                    return Err(corrupt(format!("log entry {next} is missing")));
                }
                let record = decode_value::<EntryRecord>(&key, Bytes::from(value))
                    .filter(|entry| entry.index == next)
                    .ok_or_else(|| corrupt(format!("log entry {next} is unreadable")))?;
                entries.push(RaftEntry::from(record));
                next += 1;
            }
        }
        Ok(entries)
    }

    /// Stages a batch, handling its parts in the same order as `RecoveredLog::apply`.
    pub(crate) fn stage(&mut self, batch: &BatchRecord) {
        let head = &mut self.head;
        if batch.reset_log {
            let new_floor = batch.snapshot.as_ref().map_or(head.last, |s| s.index);
            // Older entries are swept later. Newer ones must go now, or they would be mistaken for part of the new log.
            for index in new_floor.max(head.floor) + 1..=head.last {
                self.changes.insert(entry_key(index), None);
            }
            head.floor = new_floor;
            head.last = new_floor;
        }

        if let (Some(first), Some(last)) = (batch.entries.first(), batch.entries.last()) {
            // An append replaces the rest of the log.
            for index in last.index + 1..=head.last {
                self.changes.insert(entry_key(index), None);
            }
            for entry in &batch.entries {
                let key = entry_key(entry.index);
                let value = encode_value(&key, entry);
                self.changes.insert(key, Some(value));
            }
            // An empty log, as after a restore or a join by snapshot, starts at its first appended entry.
            if head.last == head.floor {
                head.floor = first.index - 1;
            }
            head.last = last.index;
        }

        head.hard_state = batch.hard_state.or(head.hard_state);
        head.membership = batch.membership.clone().or(head.membership.take());
        head.snapshot = batch.snapshot.clone().or(head.snapshot.take());
        if let Some(to) = batch.compact_to {
            head.floor = head.floor.max(to);
            head.last = head.last.max(head.floor);
        }
    }

    /// Writes what is staged, as of journal record `applied`.
    pub(crate) fn write(
        &mut self,
        engine: &dyn StorageEngine,
        applied: u64,
    ) -> Result<(), StoreError> {
        self.head.applied = applied;
        let staged = std::mem::take(&mut self.changes);
        let mut changes: Vec<KeyChange> = staged.into_iter().collect();
        changes.push((HEAD_KEY.to_vec(), Some(encode_value(HEAD_KEY, &self.head))));
        engine.apply(KeySpace::Log, changes)
    }

    /// Deletes one batch of obsolete entries, and returns whether more remain.
    pub(crate) fn sweep_batch(&mut self, engine: &dyn StorageEngine) -> Result<bool, StoreError> {
        let from = self.head.swept;
        let to = self.head.floor.min(from + SWEEP_ENTRIES);
        if from >= to {
            return Ok(false);
        }
        let mut changes: Vec<KeyChange> = (from + 1..=to)
            .map(|index| (entry_key(index), None))
            .collect();
        self.head.swept = to;
        changes.push((HEAD_KEY.to_vec(), Some(encode_value(HEAD_KEY, &self.head))));
        engine.apply(KeySpace::Log, changes)?;
        Ok(to < self.head.floor)
    }
}
