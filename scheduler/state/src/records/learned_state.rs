//! Stores the learned state of policies as opaque bytes, so that every master and every backup has it.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::persistent;

/// The size limit of one entry, including its key.
pub const MAX_LEARNED_ENTRY_BYTES: usize = 64 << 10;
/// Beyond this total size, the older half is evicted.
const MAX_BYTES: u64 = 16 << 20;
/// The size charged per entry in addition to its key and value, which bounds the number of entries.
const OVERHEAD_BYTES: u64 = 64;

/// A bounded key-value store. Keys have the form `subject/name`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LearnedState {
    /// Each value with the sequence number of its last write.
    #[serde(with = "persistent::map", rename = "all")]
    entries: OrdMap<Arc<str>, Arc<(u64, Vec<u8>)>>,
    /// The sequence number of the latest write.
    written: u64,
    /// The sum of `entry_size` over all entries.
    bytes: u64,
}

fn value_of((_, value): &(u64, Vec<u8>)) -> &[u8] {
    value
}

fn entry_size(key: &str, value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64 + OVERHEAD_BYTES
}

impl LearnedState {
    /// Sets the value of a key. An entry that is too large is ignored.
    pub fn write(&mut self, key: &str, value: &[u8]) {
        if key.len() + value.len() > MAX_LEARNED_ENTRY_BYTES {
            return;
        }
        self.written = self.written.saturating_add(1);
        let new = Arc::new((self.written, value.to_vec()));
        self.bytes += entry_size(key, value);
        let replaced = self.entries.insert(key.into(), new);
        if let Some((_, old_value)) = replaced.as_deref() {
            self.bytes -= entry_size(key, old_value);
        }
        if self.bytes > MAX_BYTES {
            self.evict_older_half();
        }
    }

    fn evict_older_half(&mut self) {
        let by_age = self.entries.iter().map(|(key, entry)| {
            let (written, _) = &**entry;
            (*written, Arc::clone(key))
        });
        for key in BTreeMap::from_iter(by_age).into_values() {
            if self.bytes <= MAX_BYTES / 2 {
                break;
            }
            let removed = self.entries.remove(&key);
            if let Some((_, value)) = removed.as_deref() {
                self.bytes -= entry_size(&key, value);
            }
        }
    }

    /// Returns the entries of a subject, each with the rest of its key.
    pub fn entries_for(&self, subject: &str) -> impl Iterator<Item = (&str, &[u8])> {
        let prefix: Arc<str> = format!("{subject}/").into();
        let range = self.entries.range(Arc::clone(&prefix)..);
        range.map_while(move |(key, entry)| Some((key.strip_prefix(&*prefix)?, value_of(entry))))
    }

    /// Counts the entries of each subject.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
        for key in self.entries.keys() {
            let subject = key.split('/').next().unwrap_or(key);
            *counts.entry(subject).or_default() += 1;
        }
        counts
            .into_iter()
            .map(|(subject, count)| (subject.to_owned(), count))
            .collect()
    }

    pub(crate) fn is_valid(&self) -> bool {
        let entries = self.entries.iter();
        let sizes = entries.map(|(key, entry)| entry_size(key, value_of(entry)));
        self.bytes <= MAX_BYTES && self.bytes == sizes.sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_written_entries_are_evicted() {
        let mut learned = LearnedState::default();
        // 60 MB in all, which is several times `MAX_BYTES`.
        for number in 0..1_000 {
            learned.write(&format!("large/{number}"), &[7; 60_000]);
            learned.write("small/often", &[1]);
            assert!(learned.is_valid());
        }
        // With its key, this entry is too large to be stored.
        learned.write("huge/one", &vec![0; MAX_LEARNED_ENTRY_BYTES]);
        let small = Vec::from_iter(learned.entries_for("small"));
        assert_eq!(small, [("often", &[1][..])]);
        let kept = Vec::from_iter(learned.entries_for("large").map(|(key, _)| key));
        assert!(kept.contains(&"999") && !kept.contains(&"0"));
        let subjects = Vec::from_iter(learned.counts().into_keys());
        assert_eq!(subjects, ["large", "small"]);
    }
}
