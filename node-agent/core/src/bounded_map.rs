//! A size-limited map, for tombstones and forgotten tasks.

use std::collections::{BTreeMap, VecDeque};

/// A map that evicts its oldest key when full. Eviction is safe for the agent, because the fence already rejects the
/// stale directives that old entries guard against.
#[derive(Clone, Debug)]
pub(crate) struct BoundedMap<K, V> {
    capacity: usize,
    order: VecDeque<K>,
    map: BTreeMap<K, V>,
}

impl<K: Ord + Copy, V> BoundedMap<K, V> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            order: VecDeque::new(),
            map: BTreeMap::new(),
        }
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.map.get(key)
    }

    /// Inserts or replaces; a replaced key keeps its age.
    pub(crate) fn insert(&mut self, key: K, value: V) {
        let is_new = self.map.insert(key, value).is_none();
        if is_new {
            self.order.push_back(key);
        }
        if self.order.len() > self.capacity
            && let Some(oldest) = self.order.pop_front()
        {
            self.map.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_key_is_evicted_first() {
        let mut map = BoundedMap::new(2);
        for (key, value) in [(1, 'a'), (2, 'b'), (1, 'c'), (3, 'd')] {
            map.insert(key, value);
        }
        assert_eq!(map.get(&1), None);
        assert_eq!(map.get(&2), Some(&'b'));
        assert_eq!(map.get(&3), Some(&'d'));
    }
}
