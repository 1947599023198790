//! A master's simulated disk. Writes take time and are flushed in groups. A crash keeps only a random prefix of the
//! unflushed ones.

use std::collections::{BTreeMap, VecDeque};

use berth_raft::{PersistBatch, RecoveredLog};
use berth_state::FinishedJob;

use crate::rng::SimRng;

/// The distribution of a disk's flush latency.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpeed {
    pub flush_min_ms: u64,
    /// Upper bound for a normal flush.
    pub flush_max_ms: u64,
    /// Probability that a flush is slow.
    pub slow_per_mille: u32,
    /// Maximum extra latency of a slow flush.
    pub slow_ms: u64,
}

#[derive(Clone, Debug)]
enum UnflushedWrite {
    Batch(Box<PersistBatch>),
    History(Vec<FinishedJob>),
}

/// Writes become durable in order. A flush covers everything that is queued when it starts.
#[derive(Debug)]
pub(crate) struct SimDisk {
    durable: RecoveredLog,
    history: BTreeMap<u64, FinishedJob>,
    queue: VecDeque<UnflushedWrite>,
    /// Number of writes at the front of `queue` that the current flush covers.
    flushing: usize,
    /// Injected faults may change the speed.
    pub(crate) speed: DiskSpeed,
    /// True while every flush is a slow one.
    pub(crate) is_slow: bool,
    /// Extra latency of the next flush only.
    pub(crate) stall_ms: u64,
}

impl SimDisk {
    pub(crate) fn new(durable: RecoveredLog, speed: DiskSpeed) -> Self {
        Self {
            durable,
            history: BTreeMap::new(),
            queue: VecDeque::new(),
            flushing: 0,
            speed,
            is_slow: false,
            stall_ms: 0,
        }
    }

    /// The durable state that a restarting master would recover.
    pub(crate) fn recovered(&self) -> RecoveredLog {
        self.durable.clone()
    }

    /// Highest index that the disk knows to be committed.
    pub(crate) fn durable_commit(&self) -> u64 {
        self.durable.hard_state.commit
    }

    /// Finished jobs by sequence number, including unflushed ones, because reads see the page cache.
    pub(crate) fn history(&self) -> BTreeMap<u64, &FinishedJob> {
        let mut history: BTreeMap<u64, &FinishedJob> =
            self.history.iter().map(|(seq, job)| (*seq, job)).collect();
        for write in &self.queue {
            if let UnflushedWrite::History(jobs) = write {
                history.extend(jobs.iter().map(|job| (job.seq, job)));
            }
        }
        history
    }

    /// Queues a batch. If that starts a flush, returns its duration in milliseconds.
    pub(crate) fn persist(&mut self, batch: PersistBatch, rng: &mut SimRng) -> Option<u64> {
        self.queue.push_back(UnflushedWrite::Batch(Box::new(batch)));
        self.start_flush(rng)
    }

    /// Queues finished jobs. If that starts a flush, returns its duration in milliseconds.
    pub(crate) fn append_history(
        &mut self,
        jobs: Vec<FinishedJob>,
        rng: &mut SimRng,
    ) -> Option<u64> {
        self.queue.push_back(UnflushedWrite::History(jobs));
        self.start_flush(rng)
    }

    /// Completes the current flush. Returns the number of its newest batch, and the duration of the next flush if one
    /// starts.
    pub(crate) fn finish_flush(&mut self, rng: &mut SimRng) -> (Option<u64>, Option<u64>) {
        let newest = self.make_durable(self.flushing);
        self.flushing = 0;
        (newest, self.start_flush(rng))
    }

    /// Simulates a power loss, which a random prefix of the pending writes survives. Returns how many were lost.
    pub(crate) fn crash(&mut self, rng: &mut SimRng) -> usize {
        let surviving = rng.index(self.queue.len() + 1);
        self.make_durable(surviving);
        let lost = self.queue.len();
        self.queue.clear();
        self.flushing = 0;
        lost
    }

    fn start_flush(&mut self, rng: &mut SimRng) -> Option<u64> {
        if self.flushing > 0 || self.queue.is_empty() {
            return None;
        }
        self.flushing = self.queue.len();
        let is_slow = self.is_slow || rng.chance(self.speed.slow_per_mille);
        let mut flush_ms = rng.between(self.speed.flush_min_ms, self.speed.flush_max_ms);
        flush_ms += std::mem::take(&mut self.stall_ms);
        if is_slow {
            flush_ms += rng.between(self.speed.slow_ms / 4, self.speed.slow_ms);
        }
        Some(flush_ms)
    }

    /// Applies the oldest `writes`, and returns the number of the newest batch among them.
    fn make_durable(&mut self, writes: usize) -> Option<u64> {
        let mut newest = None;
        for write in self.queue.drain(..writes.min(self.queue.len())) {
            match write {
                UnflushedWrite::Batch(batch) => {
                    newest = Some(batch.number);
                    self.durable.apply(&batch);
                }
                UnflushedWrite::History(jobs) => self
                    .history
                    .extend(jobs.into_iter().map(|job| (job.seq, job))),
            }
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use berth_raft::{HardState, PersistBatch, RecoveredLog};

    use super::{DiskSpeed, SimDisk};
    use crate::rng::SimRng;

    /// The batch's term equals its number, so that the recovered term shows which batches are durable.
    fn batch(number: u64) -> PersistBatch {
        let hard_state = HardState {
            term: number,
            ..HardState::default()
        };
        PersistBatch {
            number,
            hard_state: Some(hard_state),
            must_sync: true,
            ..PersistBatch::default()
        }
    }

    fn disk() -> SimDisk {
        let speed = DiskSpeed {
            flush_min_ms: 1,
            flush_max_ms: 3,
            slow_per_mille: 0,
            slow_ms: 0,
        };
        SimDisk::new(RecoveredLog::default(), speed)
    }

    #[test]
    fn queued_writes_share_the_next_flush() {
        let mut disk = disk();
        let mut rng = SimRng::new(1, 1);
        assert!(disk.persist(batch(1), &mut rng).is_some());
        assert!(disk.persist(batch(2), &mut rng).is_none());
        assert!(disk.persist(batch(3), &mut rng).is_none());
        let (newest, next) = disk.finish_flush(&mut rng);
        assert_eq!(newest, Some(1));
        assert!(next.is_some());
        assert_eq!(disk.recovered().hard_state.term, 1);
        assert_eq!(disk.finish_flush(&mut rng), (Some(3), None));
    }

    #[test]
    fn crash_keeps_a_prefix_of_pending_writes() {
        let mut kept = BTreeSet::new();
        for seed in 0..64 {
            let mut disk = disk();
            let mut rng = SimRng::new(seed, 1);
            for number in 1..=3 {
                disk.persist(batch(number), &mut rng);
            }
            let lost = disk.crash(&mut rng);
            let term = disk.recovered().hard_state.term;
            assert_eq!(term as usize + lost, 3);
            kept.insert(term);
        }
        assert_eq!(kept.len(), 4, "every prefix of 0 to 3 batches occurs");
    }
}
