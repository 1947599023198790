//! A leader whose disk takes nothing hands over: the others can write.
//!
//! A full disk looks the same from here, since the shell writes nothing to it before there is room again.

use std::collections::VecDeque;

use berth_raft::Persist;
use berth_types::MasterId;

use super::Replica;
use super::membership::hand_over;

/// A flush that takes longer means that the disk hangs. A busy disk needs up to some hundreds of milliseconds.
const PATIENCE_MS: u64 = 1_000;

/// A batch for the disk.
struct Given {
    number: u64,
    /// 0 until the next tick, for a batch that was given before the shell had told the time.
    at_ms: u64,
    /// Its last entry; 0 without any.
    last_index: u64,
}

/// What the disk was given and has not confirmed.
#[derive(Default)]
pub(super) struct Disk {
    /// Oldest first.
    waiting: VecDeque<Given>,
    handed_over_ms: u64,
}

impl Disk {
    pub(super) fn on_given(&mut self, batch: &Persist, now_ms: u64) {
        self.waiting.push_back(Given {
            number: batch.number,
            at_ms: now_ms,
            last_index: batch.entries.last().map_or(0, |entry| entry.index),
        });
    }

    pub(super) fn on_persisted(&mut self, number: u64) {
        while self.waiting.front().is_some_and(|b| b.number <= number) {
            self.waiting.pop_front();
        }
    }

    /// For how long the disk has taken nothing; `None` while it does its work.
    fn hangs_for(&self, now_ms: u64) -> Option<u64> {
        let oldest = self.waiting.front().filter(|given| given.at_ms > 0)?;
        Some(now_ms.saturating_sub(oldest.at_ms)).filter(|ms| *ms >= PATIENCE_MS)
    }
}

impl Replica {
    /// For how long this master's disk has taken nothing; `None` while it does its work.
    pub fn disk_hangs_for_ms(&self) -> Option<u64> {
        self.disk.hangs_for(self.clock.steady_ms)
    }

    /// Due at every tick, also while this master is elected and does not serve yet. Whoever takes over has on its disk what this one
    /// does not take: if all are slow alike, there is nothing to be won.
    pub(super) fn watch_disk(&mut self) {
        let now_ms = self.clock.steady_ms;
        let undated = self.disk.waiting.iter_mut();
        (undated.take_while(|given| given.at_ms == 0)).for_each(|given| given.at_ms = now_ms);
        let tried_lately = now_ms < self.disk.handed_over_ms + PATIENCE_MS;
        if self.disk_hangs_for_ms().is_some() && !tried_lately {
            self.disk.handed_over_ms = now_ms;
            let stuck = self.disk.waiting.front().map_or(0, |b| b.last_index);
            let agrees = |id| self.clock.agrees_with(MasterId(id));
            let able: Vec<u64> = (self.raft.status().peers.iter())
                .filter(|peer| peer.matched >= stuck && agrees(peer.id))
                .map(|peer| peer.id)
                .collect();
            hand_over(&mut self.raft, |peer| able.contains(&peer.id));
        }
    }
}
