//! Framing for append-only files: each record is preceded by magic, length, sequence number and checksum.

use bytes::{Buf, BufMut, Bytes};

use crate::StoreError;

/// The first bytes of every record.
pub(crate) const MAGIC: &[u8; 4] = b"brec";

/// Magic, length, sequence number and checksum.
pub(crate) const HEADER_BYTES: usize = 4 + 4 + 8 + 4;

/// Capacity that a write buffer keeps between records, so that one huge record does not hold its memory for ever.
pub(crate) const RETAINED_BUFFER_BYTES: usize = 1 << 20;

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
    let start = offset.checked_add(HEADER_BYTES)?;
    let mut header = bytes.get(offset..start)?.strip_prefix(MAGIC)?;
    let length = header.get_u32_le() as usize;
    let seq = header.get_u64_le();
    let crc = header.get_u32_le();

    let end = start.checked_add(length)?;
    if checksum(seq, bytes.get(start..end)?) != crc {
        return None;
    }
    let payload = bytes.slice(start..end);
    Some(RecordFrame { seq, payload })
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
    let (mut header, body) = buffer[start..].split_at_mut(HEADER_BYTES);
    let length = u32::try_from(body.len())
        .map_err(|_| StoreError::Invalid("a record must be smaller than 4 GiB".to_owned()))?;
    header.put_slice(MAGIC);
    header.put_u32_le(length);
    header.put_u64_le(seq);
    header.put_u32_le(checksum(seq, body));
    Ok(())
}
