//! Deduplicated storage for batch scripts and their environments.
//!
//! A payload is a list of sealed (encrypted) chunks: the script, and groups of variables. Equal chunks of one user are
//! sealed to equal bytes. A job keeps only their hashes, and so does the log once many jobs share them. Payloads of
//! releases up to 0.3.0 are one opaque value.

use std::sync::Arc;

use berth_codec::RecordLayout;
use berth_types::SecretValue;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::codec::short_hash;
use crate::records::persistent;

/// The first byte of a chunked payload.
const CHUNKED_FORMAT: u8 = 2;
/// The log refers to a chunk by hash once this many jobs share it: they are unlikely to all end before the entry is
/// applied.
const MIN_JOBS_FOR_HASH: u32 = 32;

#[derive(Serialize, Deserialize)]
enum PayloadChunk {
    Whole(Arc<SecretValue>),
    /// The hash of a chunk in [`ScriptChunks`].
    Stored(u128),
}

fn encode(chunks: impl Iterator<Item = PayloadChunk>) -> SecretValue {
    let chunks: Vec<_> = chunks.collect();
    let bytes = berth_codec::extend(RecordLayout::Growing, &chunks, vec![CHUNKED_FORMAT]);
    // Copy the bytes, because allocators shrink in place and keep the spare capacity.
    SecretValue(bytes[..].into())
}

fn decode(payload: &SecretValue) -> Option<Vec<PayloadChunk>> {
    let bytes = payload.0.strip_prefix(&[CHUNKED_FORMAT])?;
    let (chunks, _) = berth_codec::take_from_slice(RecordLayout::Growing, bytes).ok()?;
    Some(chunks)
}

/// Rewrites each chunk of a payload. An opaque payload is returned unchanged.
fn map_chunks(
    payload: &SecretValue,
    change: impl FnMut(PayloadChunk) -> PayloadChunk,
) -> SecretValue {
    match decode(payload) {
        Some(chunks) => encode(chunks.into_iter().map(change)),
        None => payload.clone(),
    }
}

/// Returns the hashes by which a payload refers to stored chunks.
pub(crate) fn hashes(payload: &SecretValue) -> impl Iterator<Item = u128> {
    let chunks = decode(payload).unwrap_or_default();
    chunks.into_iter().filter_map(|chunk| match chunk {
        PayloadChunk::Stored(hash) => Some(hash),
        PayloadChunk::Whole(_) => None,
    })
}

/// Builds a payload from sealed chunks.
pub fn join(chunks: Vec<SecretValue>) -> SecretValue {
    encode(chunks.into_iter().map(Arc::new).map(PayloadChunk::Whole))
}

/// Undoes [`join`]; `None` for any other payload.
pub fn split(payload: &SecretValue) -> Option<Vec<Arc<SecretValue>>> {
    let inline_bytes = |chunk| match chunk {
        PayloadChunk::Whole(bytes) => Some(bytes),
        PayloadChunk::Stored(_) => None,
    };
    decode(payload)?.into_iter().map(inline_bytes).collect()
}

/// The script chunks of all unfinished jobs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ScriptChunks {
    /// Each chunk with the number of jobs that refer to it.
    #[serde(with = "persistent::map")]
    pub(crate) by_hash: OrdMap<u128, (u32, Arc<SecretValue>)>,
}

impl ScriptChunks {
    /// Returns a payload for the log, with widely shared chunks replaced by their hashes.
    pub fn abridged(&self, payload: &SecretValue) -> SecretValue {
        map_chunks(payload, |chunk| {
            let PayloadChunk::Whole(bytes) = &chunk else {
                return chunk;
            };
            let hash = short_hash(&bytes.0);
            match self.by_hash.get(&hash) {
                Some((jobs, _)) if *jobs >= MIN_JOBS_FOR_HASH => PayloadChunk::Stored(hash),
                _ => chunk,
            }
        })
    }

    /// Returns a payload with its hashes replaced by the stored chunks.
    pub fn expanded(&self, payload: &SecretValue) -> SecretValue {
        map_chunks(payload, |chunk| match chunk {
            PayloadChunk::Stored(hash) => self
                .by_hash
                .get(&hash)
                .map_or(chunk, |(_, bytes)| PayloadChunk::Whole(Arc::clone(bytes))),
            PayloadChunk::Whole(_) => chunk,
        })
    }

    /// True if every chunk that the payload refers to by hash is stored.
    pub(crate) fn has_all(&self, payload: &SecretValue) -> bool {
        hashes(payload).all(|hash| self.by_hash.contains_key(&hash))
    }

    /// Stores the chunks of a job's payload, and returns the payload of hashes that the job keeps.
    pub(crate) fn store(&mut self, payload: &SecretValue) -> Arc<SecretValue> {
        Arc::new(map_chunks(payload, |chunk| {
            let (hash, bytes) = match chunk {
                PayloadChunk::Whole(bytes) => (short_hash(&bytes.0), bytes),
                // The caller has checked `has_all`, so this empty placeholder is never inserted.
                PayloadChunk::Stored(hash) => (hash, Arc::default()),
            };
            let (jobs, _) = self.by_hash.entry(hash).or_insert((0, bytes));
            *jobs += 1;
            PayloadChunk::Stored(hash)
        }))
    }

    /// Undoes [`store`](Self::store).
    pub(crate) fn release(&mut self, payload: Option<&SecretValue>) {
        for hash in payload.into_iter().flat_map(hashes) {
            if let Some((jobs, _)) = self.by_hash.get_mut(&hash)
                && *jobs > 1
            {
                *jobs -= 1;
            } else {
                self.by_hash.remove(&hash);
            }
        }
    }
}
