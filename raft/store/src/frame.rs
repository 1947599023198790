//! Framing for append-only files: each record is preceded by magic, length, sequence number and checksum.

use bytes::Bytes;

use crate::StoreError;

/// The first bytes of every record.
pub(crate) const MAGIC: &[u8; 4] = b"brec";

/// Magic, length, sequence number and checksum.
pub(crate) const HEADER_BYTES: usize = 4 + 4 + 8 + 4;

/// A record read from disk, with its checksum verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecordFrame {
    pub(crate) seq: u64,
    pub(crate) payload: Bytes,
}

impl RecordFrame {
    /// Size on disk, including the header.
    pub(crate) fn size_bytes(&self) -> usize {
        HEADER_BYTES + self.payload.len()
    }
}

fn checksum(seq: u64, payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&seq.to_le_bytes());
    hasher.update(payload);
    hasher.finalize()
}

/// Reads the record at `offset`. Returns `None` if there is no complete, valid one.
pub(crate) fn read(bytes: &Bytes, offset: usize) -> Option<RecordFrame> {
    let header = bytes.get(offset..offset.checked_add(HEADER_BYTES)?)?;
    if &header[..4] != MAGIC {
        return None;
    }
    let length = u32::from_le_bytes(header[4..8].try_into().ok()?) as usize;
    let seq = u64::from_le_bytes(header[8..16].try_into().ok()?);
    let start = offset + HEADER_BYTES;
    let end = start
        .checked_add(length)
        .filter(|end| *end <= bytes.len())?;
    let payload = bytes.slice(start..end);
    (checksum(seq, &payload).to_le_bytes() == header[16..20])
        .then_some(RecordFrame { seq, payload })
}

/// Appends a record to a buffer.
pub(crate) fn write(
    buffer: &mut Vec<u8>,
    seq: u64,
    payload: &impl prost::Message,
) -> Result<(), StoreError> {
    let start = buffer.len();
    buffer.extend_from_slice(&[0; HEADER_BYTES]);
    payload.encode_raw(buffer);
    let (header, body) = buffer[start..].split_at_mut(HEADER_BYTES);
    let length = u32::try_from(body.len())
        .map_err(|_| StoreError::Invalid("one record never holds 4 GiB".to_owned()))?;
    header[..4].copy_from_slice(MAGIC);
    header[4..8].copy_from_slice(&length.to_le_bytes());
    header[8..16].copy_from_slice(&seq.to_le_bytes());
    header[16..20].copy_from_slice(&checksum(seq, body).to_le_bytes());
    Ok(())
}
