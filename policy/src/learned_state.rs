//! What is learned, in the form in which it outlives a leader: the [`Notes`] of the replicated state.

use std::collections::{BTreeMap, BTreeSet};

use berth_codec::Layout;
use berth_planner::Notes;
use berth_planner::policy::Note;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Most notes of one subject at a time; the others are written with the next.
pub(crate) const AT_ONCE: usize = 512;

pub(crate) fn write(subject: &str, key: &str, value: &impl Serialize) -> Note {
    (
        format!("{subject}/{key}"),
        berth_codec::to_vec(Layout::Growing, value),
    )
}

/// Those that this version cannot read are learned anew.
pub(crate) fn read<'n, V: DeserializeOwned>(
    notes: &'n Notes,
    subject: &str,
) -> impl Iterator<Item = (&'n str, V)> {
    (notes.about(subject)).filter_map(|(key, bytes)| {
        Some((key, berth_codec::from_slice(Layout::Growing, bytes).ok()?))
    })
}

/// FNV-1a, which is the same in every build.
pub(crate) fn hash(from: u64, bytes: &[u8]) -> u64 {
    let bytes = bytes.iter().chain(&[0xff]);
    bytes.fold(from ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// What is known of one subject, by hashes. Beyond `MOST` entries, the half that was not changed for longest is forgotten.
#[derive(Clone, Debug)]
pub(crate) struct Memory<V, const MOST: usize> {
    /// Each with the number of its last change.
    all: BTreeMap<u64, (u64, V)>,
    unwritten: BTreeSet<u64>,
    changes: u64,
}

impl<V, const MOST: usize> Default for Memory<V, MOST> {
    fn default() -> Self {
        Self {
            all: BTreeMap::new(),
            unwritten: BTreeSet::new(),
            changes: 0,
        }
    }
}

impl<V: Default + Serialize + DeserializeOwned, const MOST: usize> Memory<V, MOST> {
    pub(crate) fn get(&self, key: u64) -> Option<&V> {
        self.all.get(&key).map(|(_, value)| value)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn has_news(&self) -> bool {
        !self.unwritten.is_empty()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.all.values().map(|(_, value)| value)
    }

    /// The entries that were changed last, the newest first.
    pub(crate) fn newest(&self, most: usize) -> impl Iterator<Item = (u64, &V)> {
        let mut all = Vec::from_iter(&self.all);
        all.sort_unstable_by_key(|(_, (number, _))| std::cmp::Reverse(*number));
        all.into_iter()
            .take(most)
            .map(|(key, (_, value))| (*key, value))
    }

    pub(crate) fn change(&mut self, key: u64) -> &mut V {
        if self.all.len() >= MOST {
            let mut changed =
                Vec::from_iter(self.all.iter().map(|(key, (number, _))| (*number, *key)));
            let oldest = *changed.select_nth_unstable(MOST / 2).1;
            self.all.retain(|key, (number, _)| (*number, *key) > oldest);
            self.unwritten.retain(|key| self.all.contains_key(key));
        }
        self.changes += 1;
        self.unwritten.insert(key);
        let (number, value) = self.all.entry(key).or_default();
        *number = self.changes;
        value
    }

    pub(crate) fn note(&mut self, subject: &str, news: &mut Vec<Note>) {
        let keys = std::iter::from_fn(|| self.unwritten.pop_first()).take(AT_ONCE);
        news.extend(
            keys.filter_map(|key| Some(write(subject, &format!("{key:x}"), self.all.get(&key)?))),
        );
    }

    /// What the notes lack stays.
    pub(crate) fn recall(&mut self, subject: &str, notes: &Notes) {
        for (key, entry) in read::<(u64, V)>(notes, subject) {
            if let Ok(key) = u64::from_str_radix(key, 16) {
                self.changes = self.changes.max(entry.0);
                self.all.insert(key, entry);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_bounded_and_comes_back_from_its_notes() {
        let mut memory = Memory::<u64, 2_000>::default();
        for key in 1..10_000 {
            *memory.change(key) = 2 * key;
            *memory.change(0) += 1;
        }
        assert!(memory.all.len() <= 2_000 && memory.get(0) == Some(&9_999));
        let (mut notes, mut news) = (Notes::default(), Vec::new());
        (0..4).for_each(|_| memory.note("even", &mut news));
        news.iter().for_each(|(key, bytes)| notes.write(key, bytes));
        notes.write("even/12", &[0xff]);
        let mut next = Memory::<u64, 2_000>::default();
        next.recall("even", &notes);
        assert_eq!(next.all, memory.all);
    }
}
