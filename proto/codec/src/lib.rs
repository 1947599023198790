//! Bytes of records that can grow: what is kept on disks and what the daemons tell each other.
//!
//! The number of a field is its place in the Rust type, from 0, and the rules are protobuf's: a new field goes to the end and has
//! `#[serde(default)]`; a field is never moved, removed or given another type. Whoever does not know a field passes it over, and
//! one that is not there has its default. So old bytes read with new types, and new bytes with old ones. Variants of enums are
//! numbered in the same way; an unknown one is an error, since nobody can act on half an order.
//!
//! ```text
//! record (struct, variant with fields)   bytes in it, then its fields in order
//! everything else                        as postcard has it: varints, lengths before text, lists and maps
//! ```
//!
//! Berth 0.1.0 wrote records without their lengths, so that they could never grow. [`Layout::Fixed`] reads and writes these.
//!
//! PURE. Must not know what the records mean.

mod fixed;
mod read;
mod write;

use serde::Serialize;
use serde::de::Deserialize;
use thiserror::Error;

/// How records are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// With their lengths.
    Growing,
    /// As 0.1.0 did: no lengths, and only the fields that it knew.
    Fixed,
}

/// Bytes that are no record of the type asked for, or a value that cannot be written.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Error {
    /// Bytes are missing, or a number is out of range.
    #[error(transparent)]
    Bytes(#[from] postcard::Error),
    /// What a type says of it.
    #[error("{0}")]
    Type(String),
}

/// The value as bytes.
///
/// # Panics
/// If the type has lists of unknown length or leaves out fields: plain data does not.
pub fn to_vec<T: Serialize + ?Sized>(layout: Layout, value: &T) -> Vec<u8> {
    extend(layout, value, Vec::new())
}

/// The value as bytes behind others.
///
/// # Panics
/// As [`to_vec`].
pub fn extend<T: Serialize + ?Sized>(layout: Layout, value: &T, bytes: Vec<u8>) -> Vec<u8> {
    let mut writer = write::Writer::new(layout, bytes);
    let written = value.serialize(&mut writer);
    written.expect("plain data in memory serialises");
    writer.into_bytes()
}

/// Appends bytes for a hash that stays valid when records grow: fields with the names in `added` are left out while they are zero,
/// empty or `None`. The bytes cannot be read back.
///
/// # Panics
/// As [`to_vec`].
pub fn extend_for_hash<T: Serialize + ?Sized>(
    value: &T,
    added: &'static [&'static str],
    bytes: Vec<u8>,
) -> Vec<u8> {
    let mut writer = write::Writer::new(Layout::Growing, bytes);
    writer.optional = added;
    let written = value.serialize(&mut writer);
    written.expect("plain data in memory serialises");
    writer.into_bytes()
}

/// The value at the beginning of the bytes, and what is behind it. Never panics, and allocates no more than a small multiple of
/// what it is given.
///
/// # Errors
/// If the bytes do not begin with such a value.
pub fn take<'de, T: Deserialize<'de>>(
    layout: Layout,
    bytes: &'de [u8],
) -> Result<(T, &'de [u8]), Error> {
    let mut reader = read::Reader::new(layout, bytes);
    let value = T::deserialize(&mut reader)?;
    Ok((value, reader.rest()))
}

/// The value as 0.1.0 wrote it, and whether that is all of it: fields that came later say nothing.
///
/// # Panics
/// As [`to_vec`].
pub fn as_released<T: Serialize + ?Sized>(value: &T) -> (Vec<u8>, bool) {
    let mut writer = write::Writer::new(Layout::Fixed, Vec::with_capacity(256));
    let written = value.serialize(&mut writer);
    written.expect("plain data in memory serialises");
    let whole = !writer.is_lossy();
    (writer.into_bytes(), whole)
}

/// The value that all of the bytes are.
///
/// # Errors
/// If they are no such value, or something is behind it.
pub fn from_slice<'de, T: Deserialize<'de>>(layout: Layout, bytes: &'de [u8]) -> Result<T, Error> {
    match take(layout, bytes)? {
        (value, []) => Ok(value),
        (_, rest) => Err(Error::Type(format!("{} bytes too many", rest.len()))),
    }
}
