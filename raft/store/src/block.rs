//! A fixed-size block of a few numbers: magic, little-endian numbers, zero padding and a checksum of all three.

use bytes::{Buf, BufMut};

pub(crate) const BLOCK_BYTES: usize = 64;
const CHECKSUM_OFFSET: usize = BLOCK_BYTES - size_of::<u32>();

/// Encodes up to six numbers.
pub(crate) fn encode(magic: &[u8; 8], numbers: &[u64]) -> [u8; BLOCK_BYTES] {
    let mut block = [0; BLOCK_BYTES];
    let mut body: &mut [u8] = &mut block[..CHECKSUM_OFFSET];
    body.put_slice(magic);
    for number in numbers {
        body.put_u64_le(*number);
    }
    let crc = crc32fast::hash(&block[..CHECKSUM_OFFSET]);
    block[CHECKSUM_OFFSET..].copy_from_slice(&crc.to_le_bytes());
    block
}

/// Decodes the block at the start of `bytes`. Returns `None` if it is incomplete, corrupt or has another magic.
pub(crate) fn decode<const N: usize>(magic: &[u8; 8], bytes: &[u8]) -> Option<[u64; N]> {
    let (body, crc) = bytes.get(..BLOCK_BYTES)?.split_at(CHECKSUM_OFFSET);
    if crc32fast::hash(body).to_le_bytes() != crc {
        return None;
    }
    let mut numbers = body.strip_prefix(magic)?;
    Some(std::array::from_fn(|_| numbers.get_u64_le()))
}
