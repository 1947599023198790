//! A timer queue with one deadline per key, so that a tick visits only the keys that are due.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct KeyedTimers<K> {
    deadlines: BTreeMap<K, u64>,
    by_deadline: BTreeSet<(u64, K)>,
}

impl<K: Ord + Copy> KeyedTimers<K> {
    /// Replaces a key's deadline.
    pub(super) fn set(&mut self, key: K, at_ms: u64) {
        if let Some(old_ms) = self.deadlines.insert(key, at_ms) {
            if old_ms == at_ms {
                return;
            }
            self.by_deadline.remove(&(old_ms, key));
        }
        self.by_deadline.insert((at_ms, key));
    }

    /// Makes a key due at the next tick.
    pub(super) fn wake(&mut self, key: K) {
        self.set(key, 0);
    }

    /// Removes the keys that are due, and returns them in ascending order.
    pub(super) fn take_due(&mut self, now_ms: u64) -> Vec<K> {
        let mut due = Vec::new();
        while let Some(&(at_ms, key)) = self.by_deadline.first()
            && at_ms <= now_ms
        {
            self.by_deadline.pop_first();
            self.deadlines.remove(&key);
            due.push(key);
        }
        due.sort_unstable();
        due
    }
}
