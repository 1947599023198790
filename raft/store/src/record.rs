//! The encoding of journal records and engine values. Every engine value carries a checksum over its key and itself.

use berth_raft::{
    EntryKind, HardState, Membership, PersistBatch, RaftEntry, RaftSnapshot, SnapshotMeta,
};
use bytes::Bytes;
use prost::Message;

const CHECKSUM_BYTES: usize = 4;
// Rough allowances for everything but the payloads, in `BatchRecord::estimated_bytes`.
const ENTRY_OVERHEAD_BYTES: usize = 32;
const BATCH_OVERHEAD_BYTES: usize = 64;

/// All batches of one `persist` call.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct JournalRecord {
    #[prost(message, repeated, tag = "1")]
    pub(crate) batches: Vec<BatchRecord>,
}

/// The stored form of a `PersistBatch`. Snapshot payloads are in separate files.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct BatchRecord {
    #[prost(bool, tag = "1")]
    pub(crate) reset_log: bool,
    #[prost(message, repeated, tag = "2")]
    pub(crate) entries: Vec<EntryRecord>,
    #[prost(message, optional, tag = "3")]
    pub(crate) hard_state: Option<HardStateRecord>,
    #[prost(message, optional, tag = "4")]
    pub(crate) membership: Option<MembershipRecord>,
    #[prost(message, optional, tag = "5")]
    pub(crate) snapshot: Option<SnapshotRecord>,
    #[prost(uint64, optional, tag = "6")]
    pub(crate) compact_to: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct EntryRecord {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(bool, tag = "3")]
    pub(crate) is_membership: bool,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) data: Bytes,
    /// The encoded membership change. Empty in normal entries.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) change: Bytes,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct HardStateRecord {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) vote: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) commit: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MembershipRecord {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) learners: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(message, optional, tag = "3")]
    pub(crate) membership: Option<MembershipRecord>,
}

impl From<&RaftEntry> for EntryRecord {
    fn from(entry: &RaftEntry) -> EntryRecord {
        EntryRecord {
            index: entry.index,
            term: entry.term,
            is_membership: entry.kind == EntryKind::Membership,
            data: entry.data.clone(),
            change: entry.change.clone(),
        }
    }
}

impl From<EntryRecord> for RaftEntry {
    fn from(entry: EntryRecord) -> RaftEntry {
        let kind = if entry.is_membership {
            EntryKind::Membership
        } else {
            EntryKind::Normal
        };
        RaftEntry {
            index: entry.index,
            term: entry.term,
            kind,
            data: entry.data,
            change: entry.change,
        }
    }
}

impl From<HardState> for HardStateRecord {
    fn from(state: HardState) -> HardStateRecord {
        HardStateRecord {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
        }
    }
}

impl From<HardStateRecord> for HardState {
    fn from(state: HardStateRecord) -> HardState {
        HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
        }
    }
}

impl From<&Membership> for MembershipRecord {
    fn from(membership: &Membership) -> MembershipRecord {
        MembershipRecord {
            voters: membership.voters.clone(),
            learners: membership.learners.clone(),
        }
    }
}

impl From<MembershipRecord> for Membership {
    fn from(record: MembershipRecord) -> Membership {
        Membership::new(record.voters, record.learners)
    }
}

impl From<&SnapshotMeta> for SnapshotRecord {
    fn from(meta: &SnapshotMeta) -> SnapshotRecord {
        SnapshotRecord {
            index: meta.index,
            term: meta.term,
            membership: Some((&meta.membership).into()),
        }
    }
}

impl From<SnapshotRecord> for SnapshotMeta {
    fn from(record: SnapshotRecord) -> SnapshotMeta {
        SnapshotMeta {
            index: record.index,
            term: record.term,
            membership: record.membership.unwrap_or_default().into(),
        }
    }
}

impl From<&PersistBatch> for BatchRecord {
    fn from(batch: &PersistBatch) -> BatchRecord {
        BatchRecord {
            reset_log: batch.reset_log,
            entries: batch.entries.iter().map(EntryRecord::from).collect(),
            hard_state: batch.hard_state.map(HardStateRecord::from),
            membership: batch.membership.as_ref().map(MembershipRecord::from),
            snapshot: batch
                .snapshot
                .as_ref()
                .map(|s| SnapshotRecord::from(&s.meta)),
            compact_to: batch.compact_to,
        }
    }
}

impl BatchRecord {
    /// Converts back to a batch for replay. Its number, `must_sync` and snapshot payload are not stored, and get
    /// placeholders.
    pub(crate) fn into_persist(self) -> PersistBatch {
        PersistBatch {
            number: 0,
            reset_log: self.reset_log,
            entries: self.entries.into_iter().map(RaftEntry::from).collect(),
            hard_state: self.hard_state.map(HardState::from),
            membership: self.membership.map(Membership::from),
            snapshot: self.snapshot.map(|s| RaftSnapshot {
                meta: s.into(),
                data: Bytes::new(),
            }),
            compact_to: self.compact_to,
            must_sync: true,
        }
    }

    /// Decides when a group of batches is large enough to apply.
    pub(crate) fn estimated_bytes(&self) -> usize {
        let size =
            |entry: &EntryRecord| ENTRY_OVERHEAD_BYTES + entry.data.len() + entry.change.len();
        BATCH_OVERHEAD_BYTES + self.entries.iter().map(size).sum::<usize>()
    }
}

/// Encodes a value, prefixed by a checksum over key and value.
pub(crate) fn encode_value(key: &[u8], value: &impl Message) -> Vec<u8> {
    let mut out = vec![0; CHECKSUM_BYTES];
    out.reserve(value.encoded_len());
    value.encode_raw(&mut out);
    let crc = checksum(key, &out[CHECKSUM_BYTES..]);
    out[..CHECKSUM_BYTES].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Decodes the output of `encode_value`. Returns `None` if it is corrupt.
pub(crate) fn decode_value<M: Message + Default>(key: &[u8], stored: Bytes) -> Option<M> {
    let crc = stored.get(..CHECKSUM_BYTES)?;
    let value = stored.slice(CHECKSUM_BYTES..);
    if checksum(key, &value).to_le_bytes() != crc {
        return None;
    }
    M::decode(value).ok()
}

fn checksum(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}
