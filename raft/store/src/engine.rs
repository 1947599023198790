//! The interface of a storage engine: two ordered key spaces, atomic changes and an explicit flush.

use crate::StoreError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenMode {
    Create,
    /// A missing or unreadable database counts as corruption.
    Existing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeySpace {
    /// Log, hard state, membership.
    Log,
    /// Finished jobs.
    History,
}

/// A key and its new value, or `None` to remove it.
pub(crate) type KeyChange = (Vec<u8>, Option<Vec<u8>>);

pub(crate) type KeyValue = (Vec<u8>, Vec<u8>);

/// A key that sorts by `tag` and then by `number`.
pub(crate) fn numbered_key(tag: u8, number: u64) -> Vec<u8> {
    [&[tag][..], &number.to_be_bytes()].concat()
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyRange<'a> {
    /// First key, inclusive.
    pub(crate) from: &'a [u8],
    /// Last key, exclusive.
    pub(crate) to: &'a [u8],
    /// Maximum number of pairs to return.
    pub(crate) limit: usize,
    /// Whether to scan in descending key order.
    pub(crate) backwards: bool,
}

impl<'a> KeyRange<'a> {
    pub(crate) fn forwards(from: &'a [u8], to: &'a [u8], limit: usize) -> KeyRange<'a> {
        KeyRange {
            from,
            to,
            limit,
            backwards: false,
        }
    }
}

/// A storage engine. Changes are visible at once and durable after the next flush.
pub(crate) trait StorageEngine: Send + Sync {
    /// Applies the changes atomically.
    fn apply(&self, space: KeySpace, changes: Vec<KeyChange>) -> Result<(), StoreError>;
    /// Makes everything applied so far durable.
    fn flush(&self) -> Result<(), StoreError>;
    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError>;
    fn range(&self, space: KeySpace, range: KeyRange<'_>) -> Result<Vec<KeyValue>, StoreError>;
}
