//! A compact string map. A `BTreeMap` allocates 544 bytes for its first entry, which is a quarter of a pending job's
//! memory.

use std::collections::BTreeMap;
use std::ops::Index;
use std::{fmt, iter, mem, slice, vec};

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::CopyOnWrite;

/// Caps preallocation during deserialisation, since a message's length prefix is untrusted.
const MAX_PREALLOCATED: usize = 16;

/// A map stored as a sorted vector. It iterates and serialises exactly like a `BTreeMap<String, String>`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TextMap(CopyOnWrite<Vec<(String, String)>>);

type Entry<'a> = (&'a String, &'a String);
type Iter<'a> = iter::Map<slice::Iter<'a, (String, String)>, fn(&'a (String, String)) -> Entry<'a>>;

impl TextMap {
    fn find(&self, key: &str) -> Result<usize, usize> {
        self.0
            .binary_search_by(|(entry, _)| entry.as_str().cmp(key))
    }

    pub fn get(&self, key: &str) -> Option<&String> {
        let (_, value) = &self.0[self.find(key).ok()?];
        Some(value)
    }

    pub fn contains_key(&self, key: &str) -> bool {
        self.find(key).is_ok()
    }

    /// Inserts a value, and returns the one that it replaces. For many entries, collecting is faster.
    pub fn insert(&mut self, key: String, value: String) -> Option<String> {
        match self.find(&key) {
            Ok(index) => {
                let (_, stored) = &mut self.0[index];
                Some(mem::replace(stored, value))
            }
            Err(index) => {
                self.0.insert(index, (key, value));
                None
            }
        }
    }

    pub fn remove(&mut self, key: &str) -> Option<String> {
        let index = self.find(key).ok()?;
        let (_, value) = self.0.remove(index);
        Some(value)
    }

    /// Iterates in ascending order of keys.
    pub fn iter(&self) -> Iter<'_> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut String> {
        self.0.iter_mut().map(|(_, value)| value)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// For duplicate keys, the last value wins.
impl FromIterator<(String, String)> for TextMap {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(entries: I) -> Self {
        let mut entries: Vec<(String, String)> = entries.into_iter().collect();
        // The sort is stable and `dedup_by` keeps the first of each run, so reversing keeps the last.
        entries.reverse();
        entries.sort_by(|(a, _), (b, _)| a.cmp(b));
        entries.dedup_by(|(a, _), (b, _)| a == b);
        entries.shrink_to_fit();
        Self(entries.into())
    }
}

impl Extend<(String, String)> for TextMap {
    fn extend<I: IntoIterator<Item = (String, String)>>(&mut self, entries: I) {
        *self = mem::take(self).into_iter().chain(entries).collect();
    }
}

impl<const N: usize> From<[(String, String); N]> for TextMap {
    fn from(entries: [(String, String); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl From<BTreeMap<String, String>> for TextMap {
    fn from(map: BTreeMap<String, String>) -> Self {
        map.into_iter().collect()
    }
}

impl IntoIterator for TextMap {
    type Item = (String, String);
    type IntoIter = vec::IntoIter<(String, String)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_inner().into_iter()
    }
}

impl<'a> IntoIterator for &'a TextMap {
    type Item = Entry<'a>;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl Index<&str> for TextMap {
    type Output = String;

    fn index(&self, key: &str) -> &String {
        self.get(key).expect("no entry found for key")
    }
}

impl fmt::Debug for TextMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl Serialize for TextMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}

impl<'de> Deserialize<'de> for TextMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(TextMapVisitor)
    }
}

struct TextMapVisitor;

impl<'de> Visitor<'de> for TextMapVisitor {
    type Value = TextMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of texts")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<TextMap, A::Error> {
        let mut entries = Vec::with_capacity(map.size_hint().unwrap_or(0).min(MAX_PREALLOCATED));
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(entries.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use serde::de::value::{Error, MapDeserializer};

    use super::*;

    #[test]
    fn text_map_behaves_like_btree_map() {
        let entries = [("b", "1"), ("a", "2"), ("b", "3"), ("c", "4"), ("a", "5")];
        let entries = entries.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let mut tree = BTreeMap::new();
        let mut map = TextMap::default();
        for (key, value) in entries.clone() {
            assert_eq!(
                map.insert(key.clone(), value.clone()),
                tree.insert(key, value)
            );
        }
        assert!(map.iter().eq(&tree));
        assert_eq!(TextMap::from(entries.clone()), map);
        let unsorted = MapDeserializer::<_, Error>::new(entries.into_iter());
        assert_eq!(TextMap::deserialize(unsorted), Ok(map.clone()));
        assert_eq!(map.remove("b"), tree.remove("b"));
        assert_eq!(map.remove("b"), None);
        assert_eq!(format!("{map:?}"), format!("{tree:?}"));
    }
}
