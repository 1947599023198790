//! One deadline for each key, so that a tick costs only what is due.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Timers<K> {
    at_ms: BTreeMap<K, u64>,
    order: BTreeSet<(u64, K)>,
}

impl<K: Ord + Copy> Timers<K> {
    /// Replaces a key's deadline.
    pub(super) fn set(&mut self, key: K, at_ms: u64) {
        match self.at_ms.insert(key, at_ms) {
            Some(old_ms) if old_ms == at_ms => return,
            Some(old_ms) => _ = self.order.remove(&(old_ms, key)),
            None => {}
        }
        self.order.insert((at_ms, key));
    }

    /// Makes a key due at the next tick.
    pub(super) fn wake(&mut self, key: K) {
        self.set(key, 0);
    }

    /// Removes the keys that are due, and returns them in ascending order.
    pub(super) fn take_due(&mut self, now_ms: u64) -> Vec<K> {
        let mut due: Vec<K> = Vec::new();
        while let Some(&(_, key)) = self.order.first().filter(|(at_ms, _)| *at_ms <= now_ms) {
            self.order.pop_first();
            self.at_ms.remove(&key);
            due.push(key);
        }
        due.sort_unstable();
        due
    }
}
