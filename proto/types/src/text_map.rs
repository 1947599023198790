//! A few texts by name, in the memory that they need: a `BTreeMap` takes 544 bytes for its first entry, which is a quarter of a
//! waiting job.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Entries that are made room for before they have been read: a length in a message may be a lie.
const MAX_RESERVED: usize = 16;

/// A map in a sorted list. Its order, and its bytes in any format, are those of a `BTreeMap<String, String>`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TextMap(Vec<(String, String)>);

type Entry<'a> = (&'a String, &'a String);
type Iter<'a> =
    std::iter::Map<std::slice::Iter<'a, (String, String)>, fn(&'a (String, String)) -> Entry<'a>>;

impl TextMap {
    fn find(&self, name: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(own, _)| own.as_str().cmp(name))
    }

    /// The text of this name.
    pub fn get(&self, name: &str) -> Option<&String> {
        Some(&self.0[self.find(name).ok()?].1)
    }

    /// True if there is a text of this name.
    pub fn contains_key(&self, name: &str) -> bool {
        self.find(name).is_ok()
    }

    /// Sets a text, and returns the one that it replaces. Many are sooner collected than inserted.
    pub fn insert(&mut self, name: String, text: String) -> Option<String> {
        match self.find(&name) {
            Ok(at) => Some(std::mem::replace(&mut self.0[at].1, text)),
            Err(at) => {
                self.0.insert(at, (name, text));
                None
            }
        }
    }

    /// Takes a text out.
    pub fn remove(&mut self, name: &str) -> Option<String> {
        Some(self.0.remove(self.find(name).ok()?).1)
    }

    /// Names with their texts, ascending by name.
    pub fn iter(&self) -> Iter<'_> {
        self.0.iter().map(|(name, text)| (name, text))
    }

    /// The names, ascending.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|(name, _)| name)
    }

    /// The texts, in the order of their names.
    pub fn values(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|(_, text)| text)
    }

    /// The same, to be changed.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut String> {
        self.0.iter_mut().map(|(_, text)| text)
    }

    /// The number of names.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// True without any name.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Of several texts with one name the last counts.
impl FromIterator<(String, String)> for TextMap {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(entries: I) -> Self {
        let mut entries: Vec<(String, String)> = entries.into_iter().collect();
        entries.reverse();
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        entries.dedup_by(|a, b| a.0 == b.0);
        entries.shrink_to_fit();
        Self(entries)
    }
}

impl Extend<(String, String)> for TextMap {
    fn extend<I: IntoIterator<Item = (String, String)>>(&mut self, entries: I) {
        *self = std::mem::take(self).into_iter().chain(entries).collect();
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
    type IntoIter = std::vec::IntoIter<(String, String)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a> IntoIterator for &'a TextMap {
    type Item = Entry<'a>;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl std::ops::Index<&str> for TextMap {
    type Output = String;

    fn index(&self, name: &str) -> &String {
        self.get(name).expect("only names that it has are indexed")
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
        deserializer.deserialize_map(Entries)
    }
}

struct Entries;

impl<'de> Visitor<'de> for Entries {
    type Value = TextMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of texts")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<TextMap, A::Error> {
        let mut entries = Vec::with_capacity(map.size_hint().unwrap_or(0).min(MAX_RESERVED));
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
    fn it_has_what_a_tree_would_have() {
        let entries = [("b", "1"), ("a", "2"), ("b", "3"), ("c", "4"), ("a", "5")];
        let entries = entries.map(|(name, text)| (name.to_owned(), text.to_owned()));
        let (mut tree, mut map) = (BTreeMap::new(), TextMap::default());
        for (name, text) in entries.clone() {
            assert_eq!(
                map.insert(name.clone(), text.clone()),
                tree.insert(name, text)
            );
        }
        assert!(map.iter().eq(&tree));
        assert_eq!(TextMap::from(entries.clone()), map);
        let unsorted = MapDeserializer::<_, Error>::new(entries.into_iter());
        assert_eq!(TextMap::deserialize(unsorted), Ok(map.clone()));
        assert_eq!((map.remove("b"), map.remove("b")), (tree.remove("b"), None));
        assert_eq!(format!("{map:?}"), format!("{tree:?}"));
    }
}
