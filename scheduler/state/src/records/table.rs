//! The maps of jobs, nodes and health records. Every write goes through them, so `apply` cannot miss a change.

use std::cell::Cell;
use std::fmt;
use std::ops::{Deref, Index, IndexMut, RangeBounds};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::{DiffIter, Iter, Keys, RangedIter, Values};
use imbl::shared_ptr::DefaultSharedPtr as Ptr;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::persistent;

thread_local! {
    static VISITS: Cell<u64> = const { Cell::new(0) };
}

/// How many [`TrackedMap`] records this thread has visited, for tests of cost. Always 0 without debug assertions.
pub fn visit_count() -> u64 {
    VISITS.get()
}

#[inline]
fn count_visit() {
    if cfg!(debug_assertions) {
        VISITS.set(VISITS.get() + 1);
    }
}

/// A record of a [`TrackedMap`].
pub trait Summarise {
    /// The fields that indexes need. Keeping the old record instead would make each write copy it.
    type Summary: Clone;

    fn summary(&self) -> Self::Summary;
}

/// A record that an entry has written to. The summaries may be equal.
#[derive(Clone, Debug, PartialEq)]
pub struct RecordChange<K, S> {
    pub id: K,
    /// `None` if the entry inserted it.
    pub before: Option<S>,
    /// `None` if the entry removed it.
    pub after: Option<S>,
}

/// A persistent map of shared records that collects its changes while an entry is applied.
#[derive(Clone)]
pub struct TrackedMap<K, V: Summarise> {
    records: OrdMap<K, Arc<V>>,
    /// `None` outside `apply`.
    changes: Option<Vec<RecordChange<K, V::Summary>>>,
}

impl<K: Ord + Copy, V: Summarise> TrackedMap<K, V> {
    pub fn get(&self, id: &K) -> Option<&Arc<V>> {
        count_visit();
        self.records.get(id)
    }

    pub fn contains_key(&self, id: &K) -> bool {
        self.get(id).is_some()
    }

    pub fn iter(&self) -> CountingIter<Iter<'_, K, Arc<V>, Ptr>> {
        CountingIter(self.records.iter())
    }

    pub fn keys(&self) -> CountingIter<Keys<'_, K, Arc<V>, Ptr>> {
        CountingIter(self.records.keys())
    }

    pub fn values(&self) -> CountingIter<Values<'_, K, Arc<V>, Ptr>> {
        CountingIter(self.records.values())
    }

    pub fn range(
        &self,
        range: impl RangeBounds<K>,
    ) -> CountingIter<RangedIter<'_, K, Arc<V>, Ptr>> {
        CountingIter(self.records.range(range))
    }

    /// Returns the differences from a later version. Shared subtrees are skipped.
    pub fn diff<'a, 'b>(
        &'a self,
        later: &'b Self,
    ) -> CountingIter<DiffIter<'a, 'b, K, Arc<V>, Ptr>> {
        CountingIter(self.records.diff(&later.records))
    }

    /// Returns a record for modification, and counts it as changed.
    pub fn get_mut(&mut self, id: &K) -> Option<&mut Arc<V>> {
        let record = self.records.get_mut(id)?;
        record_write(self.changes.as_mut(), *id, Some(&**record));
        Some(record)
    }

    /// Adds or replaces a record, and returns the old one.
    pub fn insert(&mut self, id: K, record: Arc<V>) -> Option<Arc<V>> {
        let old = self.records.insert(id, record);
        record_write(self.changes.as_mut(), id, old.as_deref());
        old
    }

    pub fn remove(&mut self, id: &K) -> Option<Arc<V>> {
        let old = self.records.remove(id)?;
        record_write(self.changes.as_mut(), *id, Some(&*old));
        Some(old)
    }

    pub(crate) fn get_or_default(&mut self, id: K) -> &mut Arc<V>
    where
        V: Default,
    {
        let old = self.records.get(&id).map(|old| &**old);
        record_write(self.changes.as_mut(), id, old);
        self.records.entry(id).or_default()
    }

    pub(crate) fn update_each(&mut self, change: impl Fn(&mut Arc<V>)) {
        for id in self.keys().copied().collect::<Vec<K>>() {
            if let Some(record) = self.get_mut(&id) {
                change(record);
            }
        }
    }

    /// Each record as if it had just been inserted.
    pub fn insertions(&self) -> impl Iterator<Item = RecordChange<K, V::Summary>> {
        self.iter().map(|(id, record)| RecordChange {
            id: *id,
            before: None,
            after: Some(record.summary()),
        })
    }

    /// Starts collecting changes.
    pub(super) fn track(&mut self) {
        self.changes = Some(Vec::new());
    }

    /// One change for each record that was written to since [`track`](Self::track), by key.
    pub(super) fn take_changes(&mut self) -> Vec<RecordChange<K, V::Summary>> {
        let mut changes = self.changes.take().unwrap_or_default();
        // The sort is stable, so the first write's summary stays.
        changes.sort_by_key(|change| change.id);
        changes.dedup_by_key(|change| change.id);
        for change in &mut changes {
            change.after = self.get(&change.id).map(|record| record.summary());
        }
        changes
    }
}

/// Saves a record's summary from before a write, unless the previous write was to the same record.
fn record_write<K: Ord + Copy, V: Summarise>(
    changes: Option<&mut Vec<RecordChange<K, V::Summary>>>,
    id: K,
    old: Option<&V>,
) {
    count_visit();
    if let Some(changes) = changes
        && changes.last().is_none_or(|last| last.id != id)
    {
        changes.push(RecordChange {
            id,
            before: old.map(V::summary),
            after: None,
        });
    }
}

impl<K, V: Summarise> Deref for TrackedMap<K, V> {
    type Target = OrdMap<K, Arc<V>>;

    fn deref(&self) -> &Self::Target {
        &self.records
    }
}

impl<K: Ord, V: Summarise> Index<&K> for TrackedMap<K, V> {
    type Output = Arc<V>;

    fn index(&self, id: &K) -> &Arc<V> {
        count_visit();
        &self.records[id]
    }
}

impl<K: Ord + Copy, V: Summarise> IndexMut<&K> for TrackedMap<K, V> {
    fn index_mut(&mut self, id: &K) -> &mut Arc<V> {
        self.get_mut(id).expect("the key should be in the map")
    }
}

impl<'a, K: Ord + Copy, V: Summarise> IntoIterator for &'a TrackedMap<K, V> {
    type Item = (&'a K, &'a Arc<V>);
    type IntoIter = CountingIter<Iter<'a, K, Arc<V>, Ptr>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Ord + Copy, V: Summarise> FromIterator<(K, Arc<V>)> for TrackedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, Arc<V>)>>(records: I) -> Self {
        Self {
            records: records.into_iter().collect(),
            changes: None,
        }
    }
}

impl<K, V: Summarise> Default for TrackedMap<K, V> {
    fn default() -> Self {
        Self {
            records: OrdMap::new(),
            changes: None,
        }
    }
}

impl<K: Ord, V: Summarise + PartialEq> PartialEq for TrackedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.records == other.records
    }
}

impl<K: Ord + fmt::Debug, V: Summarise + fmt::Debug> fmt::Debug for TrackedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.records.fmt(f)
    }
}

impl<K: Ord + Serialize, V: Summarise + Serialize> Serialize for TrackedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        persistent::map::serialize(&self.records, serializer)
    }
}

impl<'de, K: Ord + Copy + Deserialize<'de>, V: Summarise + Deserialize<'de>> Deserialize<'de>
    for TrackedMap<K, V>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self {
            records: persistent::map::deserialize(deserializer)?,
            changes: None,
        })
    }
}

/// An iterator over a [`TrackedMap`] whose steps add to [`visit_count`].
#[derive(Clone, Debug)]
pub struct CountingIter<I>(I);

impl<I: Iterator> Iterator for CountingIter<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        count_visit();
        self.0.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<I: DoubleEndedIterator> DoubleEndedIterator for CountingIter<I> {
    fn next_back(&mut self) -> Option<I::Item> {
        count_visit();
        self.0.next_back()
    }
}

impl<I: ExactSizeIterator> ExactSizeIterator for CountingIter<I> {}
