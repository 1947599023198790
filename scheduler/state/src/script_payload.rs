//! Scripts and environments, stored once however many jobs have them.
//!
//! A parcel is a list of sealed pieces: the script, and groups of variables. Equal pieces of one user are sealed to equal bytes. A job
//! keeps their hashes, and so does the log once many jobs have them. Parcels of releases up to 0.3.0 are one opaque value.

use std::sync::Arc;

use berth_codec::Layout;
use berth_types::SecretValue;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::codec::short_hash;
use crate::records::persistent;

/// The first byte of a parcel that is in pieces.
const IN_PIECES: u8 = 2;
/// The log names a piece by its hash once so many jobs have it: they are unlikely to all end before the entry is applied.
const COMMON: u32 = 32;

#[derive(Serialize, Deserialize)]
enum Piece {
    Whole(Arc<SecretValue>),
    Stored(u128),
}

fn encode(pieces: impl Iterator<Item = Piece>) -> SecretValue {
    let bytes = berth_codec::extend(Layout::Growing, &Vec::from_iter(pieces), vec![IN_PIECES]);
    // A copy, because allocators shrink in place and keep the rest.
    SecretValue(bytes[..].into())
}

fn decode(parcel: &SecretValue) -> Option<Vec<Piece>> {
    Some(
        berth_codec::take(Layout::Growing, parcel.0.strip_prefix(&[IN_PIECES])?)
            .ok()?
            .0,
    )
}

fn map(parcel: &SecretValue, change: impl FnMut(Piece) -> Piece) -> SecretValue {
    decode(parcel).map_or_else(
        || parcel.clone(),
        |pieces| encode(pieces.into_iter().map(change)),
    )
}

/// The pieces that a parcel names by their hashes.
pub(crate) fn hashes(parcel: &SecretValue) -> impl Iterator<Item = u128> {
    decode(parcel)
        .into_iter()
        .flatten()
        .filter_map(|piece| match piece {
            Piece::Stored(hash) => Some(hash),
            Piece::Whole(_) => None,
        })
}

/// A parcel of these pieces.
pub fn join(pieces: Vec<SecretValue>) -> SecretValue {
    encode(
        pieces
            .into_iter()
            .map(|piece| Piece::Whole(Arc::new(piece))),
    )
}

/// Undoes [`join`]; `None` for any other parcel.
pub fn split(parcel: &SecretValue) -> Option<Vec<Arc<SecretValue>>> {
    let whole = |piece| match piece {
        Piece::Whole(bytes) => Some(bytes),
        Piece::Stored(_) => None,
    };
    decode(parcel)?.into_iter().map(whole).collect()
}

/// The pieces of all unfinished jobs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pieces {
    /// With the number of jobs that have each.
    #[serde(with = "persistent::map")]
    pub(crate) by_hash: OrdMap<u128, (u32, Arc<SecretValue>)>,
}

impl Pieces {
    /// A parcel for the log, without the pieces that many jobs have.
    pub fn abridged(&self, parcel: &SecretValue) -> SecretValue {
        map(parcel, |piece| {
            let Piece::Whole(bytes) = &piece else {
                return piece;
            };
            let hash = short_hash(&bytes.0);
            match self.by_hash.get(&hash) {
                Some((COMMON.., _)) => Piece::Stored(hash),
                _ => piece,
            }
        })
    }

    /// A parcel with all its pieces.
    pub fn whole(&self, parcel: &SecretValue) -> SecretValue {
        map(parcel, |piece| match piece {
            Piece::Stored(hash) => self
                .by_hash
                .get(&hash)
                .map_or(piece, |(_, bytes)| Piece::Whole(Arc::clone(bytes))),
            Piece::Whole(_) => piece,
        })
    }

    pub(crate) fn has_all(&self, parcel: &SecretValue) -> bool {
        hashes(parcel).all(|hash| self.by_hash.contains_key(&hash))
    }

    /// Takes the pieces of a job's parcel, and returns what the job keeps.
    pub(crate) fn store(&mut self, parcel: &SecretValue) -> Arc<SecretValue> {
        Arc::new(map(parcel, |piece| {
            let (hash, bytes) = match piece {
                Piece::Whole(bytes) => (short_hash(&bytes.0), bytes),
                Piece::Stored(hash) => (hash, Arc::default()),
            };
            self.by_hash.entry(hash).or_insert((0, bytes)).0 += 1;
            Piece::Stored(hash)
        }))
    }

    /// Undoes [`store`](Self::store).
    pub(crate) fn release(&mut self, parcel: Option<&SecretValue>) {
        for hash in parcel.into_iter().flat_map(hashes) {
            match self.by_hash.get_mut(&hash) {
                Some((jobs @ 2.., _)) => *jobs -= 1,
                _ => _ = self.by_hash.remove(&hash),
            }
        }
    }
}
