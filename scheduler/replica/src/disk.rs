//! Transfers leadership away from a master whose disk has stalled.
//!
//! A full disk looks the same, since the shell writes nothing until there is space again.

use std::collections::VecDeque;

use berth_raft::PersistBatch;
use berth_types::MasterId;

use super::Replica;
use super::membership::transfer_to_best_voter;

/// A slower flush counts as a stall. A busy disk needs up to a few hundred milliseconds.
const STALL_THRESHOLD_MS: u64 = 1_000;

struct PendingWrite {
    number: u64,
    /// 0 until the next tick, if the batch was submitted before the shell first reported the time.
    submitted_ms: u64,
    /// The index of the batch's last entry; 0 if it has none.
    last_index: u64,
}

/// Tracks the persist batches that the disk has not confirmed.
#[derive(Default)]
pub(super) struct DiskWatchdog {
    /// Oldest first.
    pending: VecDeque<PendingWrite>,
    transfer_tried_ms: u64,
}

impl DiskWatchdog {
    pub(super) fn on_submitted(&mut self, batch: &PersistBatch, now_ms: u64) {
        self.pending.push_back(PendingWrite {
            number: batch.number,
            submitted_ms: now_ms,
            last_index: batch.entries.last().map_or(0, |entry| entry.index),
        });
    }

    pub(super) fn on_persisted(&mut self, number: u64) {
        while let Some(write) = self.pending.front()
            && write.number <= number
        {
            self.pending.pop_front();
        }
    }

    fn stalled_ms(&self, now_ms: u64) -> Option<u64> {
        let oldest = self.pending.front()?;
        let waited_ms = now_ms.saturating_sub(oldest.submitted_ms);
        let is_stalled = oldest.submitted_ms > 0 && waited_ms >= STALL_THRESHOLD_MS;
        is_stalled.then_some(waited_ms)
    }
}

impl Replica {
    /// How long this master's disk has been stalled; `None` if it is healthy.
    pub fn disk_stalled_ms(&self) -> Option<u64> {
        self.disk.stalled_ms(self.clock.steady_ms)
    }

    /// Runs on every tick, even before an elected master serves. The successor must have persisted the stuck entries,
    /// since a transfer gains nothing if all disks are equally slow.
    pub(super) fn poll_disk(&mut self) {
        let now_ms = self.clock.steady_ms;
        let writes = self.disk.pending.iter_mut();
        for undated in writes.take_while(|write| write.submitted_ms == 0) {
            undated.submitted_ms = now_ms;
        }

        let tried_lately = now_ms < self.disk.transfer_tried_ms + STALL_THRESHOLD_MS;
        if self.disk_stalled_ms().is_some() && !tried_lately {
            self.disk.transfer_tried_ms = now_ms;
            let oldest = self.disk.pending.front();
            let stuck_index = oldest.map_or(0, |write| write.last_index);
            transfer_to_best_voter(&mut self.raft, |peer| {
                peer.matched >= stuck_index && self.clock.agrees_with(MasterId(peer.id))
            });
        }
    }
}
