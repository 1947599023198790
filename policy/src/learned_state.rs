//! Stores what policies learn in the replicated [`LearnedState`], so that it survives a change of leader.
//!
//! Entries are stored as `SUBJECT/KEY`, where the subject names the component that owns them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_codec::RecordLayout;
use berth_planner::LearnedState;
use berth_planner::policy::LearnedStateEntry;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Limit on the entries of one subject per export. The rest follow in later exports.
pub(crate) const MAX_EXPORT_BATCH: usize = 512;
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x100_0000_01b3;

pub(crate) fn encode_entry(subject: &str, key: &str, value: &impl Serialize) -> LearnedStateEntry {
    let bytes = berth_codec::to_vec(RecordLayout::Growing, value);
    (format!("{subject}/{key}"), bytes)
}

/// Skips entries that this version cannot decode. They are learned again.
pub(crate) fn decode_entries<'n, V: DeserializeOwned>(
    state: &'n LearnedState,
    subject: &str,
) -> impl Iterator<Item = (&'n str, V)> {
    state.entries_for(subject).filter_map(|(key, bytes)| {
        let value = berth_codec::from_slice(RecordLayout::Growing, bytes).ok()?;
        Some((key, value))
    })
}

/// FNV-1a, which is the same in every build.
pub(crate) fn stable_hash(seed: u64, bytes: &[u8]) -> u64 {
    // The terminator keeps the parts apart when one hash seeds the next.
    let terminated = bytes.iter().chain(&[0xff]);
    terminated.fold(seed ^ FNV_OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME)
    })
}

/// A bounded map from hashes to learned values. At `CAPACITY`, the least recently changed half is dropped.
#[derive(Clone, Debug)]
pub(crate) struct LearnedMap<V, const CAPACITY: usize> {
    /// Each value, with the version of its last change.
    entries: BTreeMap<u64, (u64, V)>,
    /// Keys that have changed since they were last exported.
    dirty: BTreeSet<u64>,
    last_version: u64,
}

impl<V, const CAPACITY: usize> Default for LearnedMap<V, CAPACITY> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            dirty: BTreeSet::new(),
            last_version: 0,
        }
    }
}

impl<V: Default + Serialize + DeserializeOwned, const CAPACITY: usize> LearnedMap<V, CAPACITY> {
    pub(crate) fn get(&self, key: u64) -> Option<&V> {
        self.entries.get(&key).map(|(_, value)| value)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.values().map(|(_, value)| value)
    }

    /// The entries that were changed last, the newest first.
    pub(crate) fn newest(&self, limit: usize) -> impl Iterator<Item = (u64, &V)> {
        let mut entries = Vec::from_iter(&self.entries);
        entries.sort_unstable_by_key(|(_, (version, _))| Reverse(*version));
        entries
            .into_iter()
            .take(limit)
            .map(|(key, (_, value))| (*key, value))
    }

    /// Returns the value for `key`, inserting the default if needed, and marks it for export.
    pub(crate) fn entry_mut(&mut self, key: u64) -> &mut V {
        if self.entries.len() >= CAPACITY {
            self.drop_older_half();
        }
        self.last_version += 1;
        self.dirty.insert(key);
        let (version, value) = self.entries.entry(key).or_default();
        *version = self.last_version;
        value
    }

    fn drop_older_half(&mut self) {
        let mut versions: Vec<_> = self
            .entries
            .iter()
            .map(|(key, (version, _))| (*version, *key))
            .collect();
        let (_, &mut cutoff, _) = versions.select_nth_unstable(CAPACITY / 2);
        self.entries
            .retain(|key, (version, _)| (*version, *key) > cutoff);
        self.dirty.retain(|key| self.entries.contains_key(key));
    }

    /// Appends a batch of changed entries to `updates`, and marks them as exported.
    pub(crate) fn export_state(&mut self, subject: &str, updates: &mut Vec<LearnedStateEntry>) {
        for _ in 0..MAX_EXPORT_BATCH {
            let Some(key) = self.dirty.pop_first() else {
                break;
            };
            if let Some(entry) = self.entries.get(&key) {
                updates.push(encode_entry(subject, &format!("{key:x}"), entry));
            }
        }
    }

    /// Loads the stored entries. Entries that `state` lacks are kept.
    pub(crate) fn restore_state(&mut self, subject: &str, state: &LearnedState) {
        for (key, (version, value)) in decode_entries::<(u64, V)>(state, subject) {
            if let Ok(key) = u64::from_str_radix(key, 16) {
                self.last_version = self.last_version.max(version);
                self.entries.insert(key, (version, value));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_is_bounded_and_survives_export_and_restore() {
        let mut map = LearnedMap::<u64, 2_000>::default();
        for key in 1..10_000 {
            *map.entry_mut(key) = 2 * key;
            *map.entry_mut(0) += 1;
        }
        assert!(map.entries.len() <= 2_000);
        // Key 0 kept changing, so it was never dropped.
        assert_eq!(map.get(0), Some(&9_999));

        let mut state = LearnedState::default();
        let mut updates = Vec::new();
        for _ in 0..2_000_usize.div_ceil(MAX_EXPORT_BATCH) {
            map.export_state("even", &mut updates);
        }
        for (key, bytes) in &updates {
            state.write(key, bytes);
        }
        // An entry that cannot be decoded is skipped.
        state.write("even/12", &[0xff]);
        let mut restored = LearnedMap::<u64, 2_000>::default();
        restored.restore_state("even", &state);
        assert_eq!(restored.entries, map.entries);
    }
}
