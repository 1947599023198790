//! Snapshots: one checksummed file each, holding a header, the position (index, term and membership) and the payload.

use std::path::{Path, PathBuf};

use berth_raft::{PeerId, RaftSnapshot, SnapshotMeta};
use bytes::{Buf, Bytes};
use prost::Message;

use crate::record::SnapshotRecord;
use crate::{StoreError, file};

const PREFIX: &str = "snapshot-";
const MAGIC: &[u8; 8] = b"brthsnp1";

/// Magic, length of the position, checksum of the position, length of the payload, checksum of the payload.
const HEADER_BYTES: usize = 8 + 4 + 4 + 8 + 4;

fn path(dir: &Path, meta: &SnapshotMeta) -> PathBuf {
    dir.join(format!("{PREFIX}{:020}-{}", meta.index, meta.term))
}

/// Writes a snapshot; it is durable on return.
pub(crate) fn write(dir: &Path, snapshot: &RaftSnapshot) -> Result<(), StoreError> {
    let path = path(dir, &snapshot.meta);
    let position = SnapshotRecord::from(&snapshot.meta).encode_to_vec();
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend_from_slice(MAGIC);
    header.extend_from_slice(&(position.len() as u32).to_le_bytes());
    header.extend_from_slice(&crc32fast::hash(&position).to_le_bytes());
    header.extend_from_slice(&(snapshot.data.len() as u64).to_le_bytes());
    header.extend_from_slice(&crc32fast::hash(&snapshot.data).to_le_bytes());
    file::write_atomically(&path, &[&header, &position, &snapshot.data])
}

/// Reads the snapshot at `meta`. A missing, torn or different snapshot counts as corruption.
pub(crate) fn read(
    dir: &Path,
    meta: &SnapshotMeta,
    member: PeerId,
) -> Result<RaftSnapshot, StoreError> {
    let path = path(dir, meta);
    let corrupt = |reason: &str| StoreError::corrupt(reason, &path, member);
    let bytes = file::read_if_exists(&path)?.ok_or_else(|| corrupt("the snapshot is missing"))?;
    let bytes = Bytes::from(bytes);
    let snapshot = decode(&bytes).ok_or_else(|| corrupt("the snapshot is torn or damaged"))?;
    if snapshot.meta != *meta {
        return Err(corrupt("the snapshot has the wrong position"));
    }
    Ok(snapshot)
}

fn decode(bytes: &Bytes) -> Option<RaftSnapshot> {
    let mut header = bytes.get(..HEADER_BYTES)?.strip_prefix(MAGIC)?;
    let position_bytes = header.get_u32_le() as usize;
    let position_crc = header.get_u32_le();
    let data_bytes = usize::try_from(header.get_u64_le()).ok()?;
    let data_crc = header.get_u32_le();

    let data_offset = HEADER_BYTES.checked_add(position_bytes)?;
    if bytes.len() != data_offset.checked_add(data_bytes)? {
        return None;
    }
    let position = bytes.slice(HEADER_BYTES..data_offset);
    let data = bytes.slice(data_offset..);
    if crc32fast::hash(&position) != position_crc || crc32fast::hash(&data) != data_crc {
        return None;
    }
    Some(RaftSnapshot {
        meta: SnapshotRecord::decode(position).ok()?.into(),
        data,
    })
}

/// Removes every snapshot except `keep`. Must not run while a snapshot is being written.
pub(crate) fn remove_others(dir: &Path, keep: Option<&SnapshotMeta>) -> Result<(), StoreError> {
    let kept = keep.map(|meta| path(dir, meta));
    remove_where(dir, |path, _| Some(path) != kept.as_deref())
}

/// Removes the snapshots before `keep`. Safe while a newer one is being written.
pub(crate) fn remove_older(dir: &Path, keep: &SnapshotMeta) -> Result<(), StoreError> {
    remove_where(dir, |_, index| {
        index.is_some_and(|index| index < keep.index)
    })
}

/// Removes the snapshots that `should_remove` selects by their path and the index in their name.
fn remove_where(
    dir: &Path,
    should_remove: impl Fn(&Path, Option<u64>) -> bool,
) -> Result<(), StoreError> {
    for name in file::list_dir(dir)? {
        let Some(position) = name.strip_prefix(PREFIX) else {
            continue;
        };
        let index = position.split('-').next().and_then(|n| n.parse().ok());
        let path = dir.join(&name);
        if should_remove(&path, index) {
            file::remove_if_exists(&path)?;
        }
    }
    Ok(())
}
