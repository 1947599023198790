//! Chunks of uploads: their bounds, and the index that lists them.

use berth_types::job_inputs::hex;

/// Most bytes of chunks in one request.
pub const MAX_PUT_BYTES: usize = 4 << 20;
/// Most names in one question for missing chunks.
pub const MAX_ASKED: usize = 10_000;
/// Most chunks in one answer.
pub const MAX_GOT: usize = 16;
/// Largest archive. Its index fits into one chunk.
pub const MAX_UPLOAD_BYTES: u64 = 2 << 30;
/// Of a SHA-256.
const HASH_BYTES: usize = 32;

/// The chunks that an index lists, in order.
pub fn listed(index: &[u8]) -> Vec<String> {
    index.chunks_exact(HASH_BYTES).map(hex).collect()
}
