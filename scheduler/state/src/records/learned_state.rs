//! What policies have learned, as bytes that only they can read. Every master and every backup has them.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::persistent;

/// Largest note, with its key.
pub const MAX_NOTE_BYTES: usize = 64 << 10;
/// Beyond this in all, the older half is forgotten.
const MAX_BYTES: u64 = 16 << 20;
/// What a note counts beside its key and its bytes, so that their number is bounded, too.
const OVERHEAD_BYTES: u64 = 64;

/// By key, which is a subject, `/`, and whatever tells its notes apart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notes {
    /// Each with the number of its writing.
    #[serde(with = "persistent::map")]
    all: OrdMap<Arc<str>, Arc<(u64, Vec<u8>)>>,
    written: u64,
    bytes: u64,
}

fn size(key: &str, note: &[u8]) -> u64 {
    (key.len() + note.len()) as u64 + OVERHEAD_BYTES
}

impl Notes {
    /// Replaces the note of a key. One that is too large is left out.
    pub fn write(&mut self, key: &str, note: &[u8]) {
        if key.len() + note.len() > MAX_NOTE_BYTES {
            return;
        }
        self.written = self.written.saturating_add(1);
        let new = Arc::new((self.written, note.to_vec()));
        let before = self.all.insert(key.into(), new);
        self.bytes += size(key, note);
        self.bytes -= before.map_or(0, |before| size(key, &before.1));
        if self.bytes > MAX_BYTES {
            self.forget_older_half();
        }
    }

    fn forget_older_half(&mut self) {
        let by_age = self.all.iter().map(|(key, note)| (note.0, Arc::clone(key)));
        for key in BTreeMap::from_iter(by_age).into_values() {
            if self.bytes <= MAX_BYTES / 2 {
                break;
            }
            let gone = self.all.remove(&key);
            self.bytes -= gone.map_or(0, |note| size(&key, &note.1));
        }
    }

    /// The notes of a subject, each with the rest of its key.
    pub fn about(&self, subject: &str) -> impl Iterator<Item = (&str, &[u8])> {
        let prefix: Arc<str> = format!("{subject}/").into();
        let from = self.all.range(Arc::clone(&prefix)..);
        from.map_while(move |(key, note)| Some((key.strip_prefix(&*prefix)?, &note.1[..])))
    }

    /// How many each subject has.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
        for key in self.all.keys() {
            *counts
                .entry(key.split('/').next().unwrap_or(key))
                .or_default() += 1;
        }
        counts
            .into_iter()
            .map(|(subject, count)| (subject.to_owned(), count))
            .collect()
    }

    pub(crate) fn is_sound(&self) -> bool {
        let sizes = self.all.iter().map(|(key, note)| size(key, &note.1));
        self.bytes <= MAX_BYTES && self.bytes == sizes.sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_written_for_longest_is_forgotten() {
        let mut notes = Notes::default();
        for number in 0..1_000 {
            notes.write(&format!("large/{number}"), &[7; 60_000]);
            notes.write("small/often", &[1]);
            assert!(notes.is_sound());
        }
        notes.write("huge/one", &vec![0; MAX_NOTE_BYTES]);
        assert_eq!(Vec::from_iter(notes.about("small")), [("often", &[1][..])]);
        let kept = Vec::from_iter(notes.about("large").map(|(key, _)| key));
        assert!(kept.contains(&"999") && !kept.contains(&"0"));
        assert_eq!(
            Vec::from_iter(notes.counts().into_keys()),
            ["large", "small"]
        );
    }
}
