//! The history of finished jobs on disk. A dedicated thread appends to it in order, and the reader threads search it.
//!
//! Records have consecutive sequence numbers from 1. When idle, the thread verifies (scrubs) them and deletes old ones.

mod archive;
mod index;
mod retention;

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use berth_raft_store::{HistoryRecord, HistoryStore};
use berth_state::FinishedJob;
use berth_state::codec::{self, RecordLayout};
use tokio::sync::{Notify, oneshot};
use tracing::{error, info, warn};

use self::archive::HistoryArchive;
pub(crate) use self::index::HistoryIndex;
pub use self::retention::HistoryRetention;
pub(crate) use self::retention::purged_error;
use crate::storage::error_chain;

/// Records read from the store at once while looking for gaps.
const SCAN_PAGE: usize = 512;

/// Pause between batches of a scrub or a purge, so that other work takes priority.
const BATCH_PAUSE: Duration = Duration::from_millis(20);
/// Records verified per batch.
const VERIFY_BATCH: usize = 512;

/// Interval between retention passes, unless the last pass deleted records.
const PURGE_EVERY: Duration = Duration::from_secs(600);

/// A request to the history thread. Requests are handled in order.
pub(crate) enum HistoryTask {
    Append(Vec<FinishedJob>, RecordLayout),
    /// Stores records fetched from another master.
    Import(Vec<HistoryRecord>, oneshot::Sender<()>),
    Get(berth_types::JobId, oneshot::Sender<Option<FinishedJob>>),
    /// Replies with the archive once all earlier appends are in it.
    Open(oneshot::Sender<Arc<HistoryArchive>>),
    /// Replies once all earlier appends are stored.
    Barrier(std::sync::mpsc::Sender<()>),
    /// Finds the first range of missing sequence numbers above `after`, up to `through`.
    FindGap {
        after: u64,
        through: u64,
        reply: oneshot::Sender<Option<(u64, u64)>>,
    },
}

pub(crate) type HistorySender = Sender<HistoryTask>;

/// Starts the history thread. It exits once all senders are dropped and all queued records are stored.
pub(crate) fn start(
    store: Arc<dyn HistoryStore>,
    index: HistoryIndex,
    gap_signal: Arc<Notify>,
    retention: HistoryRetention,
) -> std::io::Result<(HistorySender, JoinHandle<()>)> {
    // Unbounded, so that the event loop cannot deadlock with this thread. Only committed entries feed the channel.
    let (sender, tasks) = channel();
    let worker = HistoryWorker {
        scrub: Some(ScrubProgress::new(&*store)),
        archive: HistoryArchive::new(store, index),
        gap_signal,
        purge_at: Instant::now(),
        retention,
    };
    let thread = std::thread::Builder::new()
        .name("berth-history".into())
        .spawn(move || worker.run(&tasks))?;
    Ok((sender, thread))
}

struct HistoryWorker {
    archive: Arc<HistoryArchive>,
    /// `None` once the start-up scrub has finished.
    scrub: Option<ScrubProgress>,
    /// Notified when the scrub finds that records were lost.
    gap_signal: Arc<Notify>,
    retention: HistoryRetention,
    purge_at: Instant,
}

/// Progress of the scrub, which verifies the records stored before this start.
struct ScrubProgress {
    next_seq: u64,
    last_seq: u64,
    /// Records that the store counts, but that have not been seen yet. Any left at the end are missing.
    remaining: u64,
    damaged: u64,
}

impl ScrubProgress {
    fn new(store: &dyn HistoryStore) -> Self {
        ScrubProgress {
            next_seq: 1,
            last_seq: store.last_seq().unwrap_or(0),
            remaining: store.count(),
            damaged: 0,
        }
    }
}

impl HistoryWorker {
    fn run(mut self, tasks: &Receiver<HistoryTask>) {
        while let Some(first) = self.next_task(tasks) {
            // Combine all queued appends into one write.
            let mut records = Vec::new();
            for task in std::iter::once(first).chain(tasks.try_iter()) {
                match task {
                    HistoryTask::Append(jobs, layout) => {
                        records.extend(jobs.iter().map(|job| encode_record(job, layout)));
                        self.archive.index.put(&jobs);
                    }
                    other => {
                        // Any other task must see the appends that were queued before it.
                        self.append(&mut records);
                        self.handle_task(other);
                    }
                }
            }
            self.append(&mut records);
        }
    }

    /// Verifies the next batch of old records. Damaged or missing records are logged, and fetched from another master.
    fn scrub_batch(&mut self) {
        let Some(mut scrub) = self.scrub.take() else {
            return;
        };
        let unverified = scrub.next_seq..=scrub.last_seq;
        let verified = match self.archive.store.verify(unverified, VERIFY_BATCH) {
            Ok(verified) => verified,
            Err(error) => {
                error!(error = %error_chain(&error), "cannot check the history");
                return;
            }
        };
        scrub.damaged += verified.damaged;
        scrub.remaining = scrub
            .remaining
            .saturating_sub(verified.valid + verified.damaged);
        if let Some(next) = verified.next_seq.filter(|next| *next <= scrub.last_seq) {
            scrub.next_seq = next;
            self.scrub = Some(scrub);
            return;
        }

        let lost = scrub.remaining + scrub.damaged;
        if lost == 0 {
            return;
        }
        error!(
            lost,
            "finished jobs are missing or damaged in the history; other masters are asked for them"
        );
        if let Err(error) = self.archive.store.record_missing(scrub.remaining) {
            error!(error = %error_chain(&error), "cannot correct the history");
        }
        self.gap_signal.notify_one();
    }

    /// Waits for the next task. Idle time is used to load the index (newest records first), then to scrub, then to
    /// purge.
    fn next_task(&mut self, tasks: &Receiver<HistoryTask>) -> Option<HistoryTask> {
        while self.archive.index.unloaded_through() > 0 {
            match tasks.try_recv() {
                Ok(task) => return Some(task),
                Err(TryRecvError::Disconnected) => return None,
                Err(TryRecvError::Empty) => self.archive.load_index_block(),
            }
        }
        while self.scrub.is_some() {
            match tasks.recv_timeout(BATCH_PAUSE) {
                Ok(task) => return Some(task),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) => self.scrub_batch(),
            }
        }
        while self.retention.keep.is_some() {
            if Instant::now() >= self.purge_at {
                self.purge();
            }
            match tasks.recv_timeout(self.purge_at.saturating_duration_since(Instant::now())) {
                Ok(task) => return Some(task),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
        tasks.recv().ok()
    }

    fn purge(&mut self) {
        let jobs = self.retention.purge(&self.archive).unwrap_or_else(|error| {
            error!(
                error = format!("{error:#}"),
                "old finished jobs are not deleted"
            );
            0
        });
        if jobs > 0 {
            info!(jobs, "deleted old finished jobs");
        }
        // A pass deletes only one batch, so more may be due.
        self.purge_at = Instant::now() + if jobs > 0 { BATCH_PAUSE } else { PURGE_EVERY };
    }

    /// Stores the records, and empties the vector.
    fn append(&self, records: &mut Vec<HistoryRecord>) {
        if records.is_empty() {
            return;
        }
        if let Err(error) = self.archive.store.append(records) {
            // The gap is filled later: the log has these jobs until the next snapshot, and other masters have copies.
            error!(error = %error_chain(&error), records = records.len(), "cannot keep finished jobs");
        }
        records.clear();
    }

    fn handle_task(&mut self, task: HistoryTask) {
        match task {
            // `run` batches appends itself.
            HistoryTask::Append(..) => {}
            HistoryTask::Import(mut records, done) => {
                let jobs = records.iter().filter_map(|(_, _, data)| decode(data));
                self.archive.index.put(&jobs.collect::<Vec<_>>());
                self.append(&mut records);
                // The import changes the expected record count, so a running scrub starts again.
                if self.scrub.is_some() {
                    self.scrub = Some(ScrubProgress::new(&*self.archive.store));
                }
                let _ = done.send(());
            }
            HistoryTask::Barrier(done) => {
                let _ = done.send(());
            }
            HistoryTask::Get(job, reply) => _ = reply.send(self.archive.job(job)),
            HistoryTask::Open(archive) => _ = archive.send(Arc::clone(&self.archive)),
            HistoryTask::FindGap {
                after,
                through,
                reply,
            } => {
                let _ = reply.send(self.find_gap(after, through));
            }
        }
    }

    /// The first run of missing sequence numbers above `after`, up to `through`.
    fn find_gap(&self, after: u64, through: u64) -> Option<(u64, u64)> {
        let last = self.archive.store.last_seq().unwrap_or(0);
        let purged = self.archive.store.purged_through();
        if self.archive.store.count() + purged == last {
            // The stored records have no holes, so only later ones can be missing.
            return (last < through).then_some((last + 1, through));
        }
        let newest_first = false;
        let mut next = after.max(purged) + 1;
        while next <= through {
            let page = self.archive.scan(next, SCAN_PAGE, newest_first);
            if page.is_empty() {
                return Some((next, through));
            }
            for (seq, _, _) in page {
                if seq > next {
                    return (next <= through).then_some((next, through.min(seq - 1)));
                }
                next = seq + 1;
            }
        }
        None
    }
}

pub(crate) fn encode_record(job: &FinishedJob, layout: RecordLayout) -> HistoryRecord {
    (job.seq, job.job.id.0, codec::encode_finished(job, layout))
}

fn decode(data: &[u8]) -> Option<FinishedJob> {
    codec::decode_finished(data)
        .inspect_err(|error| warn!(%error, "a finished job cannot be read"))
        .ok()
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;
    use std::sync::atomic::{AtomicU64, Ordering};

    use berth_raft_store::{StoreBackend, StoreError, StoreOptions, VerifyReport};
    use berth_state::{Job, query};
    use berth_types::{FinalOutcome, JobFilter, JobId, JobSpec, JobState};
    use bytes::Bytes;

    use super::*;

    /// Counts the records that are read.
    struct CountingStore {
        store: Arc<dyn HistoryStore>,
        records_read: AtomicU64,
        /// Sequence number of a record that `verify` reports as missing.
        lost_seq: AtomicU64,
    }

    impl HistoryStore for CountingStore {
        fn append(&self, records: &[HistoryRecord]) -> Result<(), StoreError> {
            self.store.append(records)
        }

        fn get(&self, job: u64) -> Result<Option<Bytes>, StoreError> {
            self.store.get(job)
        }

        fn scan(
            &self,
            from_seq: u64,
            limit: usize,
            newest_first: bool,
        ) -> Result<Vec<HistoryRecord>, StoreError> {
            let found = self.store.scan(from_seq, limit, newest_first)?;
            self.records_read
                .fetch_add(found.len() as u64, Ordering::Relaxed);
            Ok(found)
        }

        fn verify(
            &self,
            seqs: RangeInclusive<u64>,
            limit: usize,
        ) -> Result<VerifyReport, StoreError> {
            let mut verified = self.store.verify(seqs.clone(), limit)?;
            let through = verified.next_seq.map_or(*seqs.end(), |next| next - 1);
            if (*seqs.start()..=through).contains(&self.lost_seq.load(Ordering::Relaxed)) {
                verified.valid -= 1;
            }
            Ok(verified)
        }

        fn record_missing(&self, records: u64) -> Result<(), StoreError> {
            self.store.record_missing(records)
        }

        fn count(&self) -> u64 {
            self.store.count()
        }

        fn last_seq(&self) -> Option<u64> {
            self.store.last_seq()
        }

        fn purge(&self, oldest: &[HistoryRecord]) -> Result<(), StoreError> {
            self.store.purge(oldest)
        }

        fn purged_through(&self) -> u64 {
            self.store.purged_through()
        }

        fn clear(&self) -> Result<(), StoreError> {
            self.store.clear()
        }
    }

    /// Job `seq + 100`. Jobs end 400 ms apart, and one in a thousand is ada's.
    fn finished(seq: u64) -> FinishedJob {
        let is_even = seq.is_multiple_of(2);
        let spec = JobSpec {
            name: format!("a-name-that-is-long-{}", seq % 7),
            user: if seq % 1_000 == 3 { "ada" } else { "bob" }.into(),
            queue: if is_even { "night" } else { "day" }.into(),
            ..JobSpec::default()
        };
        FinishedJob {
            seq,
            job: Job {
                element: (seq % 1_000 == 9).then_some(berth_types::ArrayElement {
                    array: JobId(1 + seq % 3),
                    index: 0,
                }),
                ..Job::new(JobId(seq + 100), Arc::new(spec), 5)
            },
            outcome: match seq % 5 {
                0 => FinalOutcome::Cancelled,
                _ => FinalOutcome::Completed,
            },
            reason: String::new(),
            // The cluster's time was set back once.
            ended_ms: seq % 7_000 * 400,
            node_names: Vec::new(),
            ledger: None,
            checkpoint_locations: Vec::new(),
            durable: None,
        }
    }

    fn record(seq: u64) -> HistoryRecord {
        encode_record(&finished(seq), RecordLayout::Growing)
    }

    /// Returns a worker whose store holds `jobs` finished jobs.
    fn worker(dir: &std::path::Path, jobs: u64) -> (HistoryWorker, Arc<CountingStore>) {
        let options = StoreOptions::new(1);
        let (_, _, store) = berth_raft_store::open(dir, StoreBackend::Redb, options).unwrap();
        let store = Arc::new(CountingStore {
            store,
            records_read: AtomicU64::new(0),
            lost_seq: AtomicU64::new(0),
        });
        let worker = HistoryWorker {
            archive: HistoryArchive::new(store.clone(), HistoryIndex::open(dir)),
            scrub: None,
            gap_signal: Arc::default(),
            retention: HistoryRetention::default(),
            purge_at: Instant::now(),
        };
        for first in (1..=jobs).step_by(1_000) {
            let seqs = first..=jobs.min(first + 999);
            let batch: Vec<FinishedJob> = seqs.clone().map(finished).collect();
            worker.archive.index.put(&batch);
            worker.append(&mut seqs.map(record).collect());
        }
        (worker, store)
    }

    #[test]
    fn old_jobs_are_deleted_only_on_request_and_after_their_export() {
        let dir = tempfile::tempdir().unwrap();
        let (worker, store) = worker(dir.path(), 2_000);
        let purge = |retention: &HistoryRetention| retention.purge(&worker.archive);
        assert_eq!(purge(&HistoryRetention::default()).unwrap(), 0);
        let export = dir.path().join("export");
        // Ages count from the newest record, so this keeps the newest 1,000.
        let retention = HistoryRetention {
            keep: Some(Duration::from_millis(999 * 400)),
            export: Some(export.clone()),
        };
        // Nothing is deleted while the export fails.
        std::fs::write(&export, "in the way").unwrap();
        assert!(purge(&retention).is_err());
        assert_eq!(store.count(), 2_000);

        std::fs::remove_file(&export).unwrap();
        while purge(&retention).unwrap() > 0 {}
        let lines = std::fs::read_to_string(export.join("jobs-1970-01.jsonl")).unwrap();
        let id = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["id"].clone();
        let expected_ids = (101..=1_100).map(|id| id.to_string());
        assert!(lines.lines().map(id).eq(expected_ids));
        assert_eq!(worker.archive.job(JobId(1_100)), None);
        assert!(worker.archive.job(JobId(1_101)).is_some());
        let listed = worker.archive.list(&filter_with(|_| ()), u64::MAX, 5_000);
        assert_eq!(listed.last().map(|job| job.seq), Some(1_001));

        // Neither another master nor the log brings purged records back.
        assert_eq!(worker.find_gap(0, 2_000), None);
        worker.append(&mut vec![record(7)]);
        assert_eq!(store.count(), 1_000);
    }

    fn filter_with(change: fn(&mut JobFilter)) -> JobFilter {
        let mut filter = JobFilter {
            finished: true,
            ..JobFilter::default()
        };
        change(&mut filter);
        filter
    }

    fn filters() -> Vec<JobFilter> {
        vec![
            filter_with(|_| ()),
            filter_with(|f| f.user = Some("ada".into())),
            filter_with(|f| f.user = Some("nobody".into())),
            filter_with(|f| f.queue = Some("night".into())),
            filter_with(|f| f.name_prefix = Some("a-name".into())),
            filter_with(|f| f.name_prefix = Some("a-name-that-is-long-3".into())),
            filter_with(|f| f.name_prefix = Some("a-name-that-is-long-33".into())),
            filter_with(|f| f.id_prefix = Some("11".into())),
            filter_with(|f| f.states = vec![JobState::Cancelled]),
            filter_with(|f| f.states = vec![JobState::Pending]),
            filter_with(|f| f.array = Some(JobId(2))),
            filter_with(|f| f.ended_since_ms = 2_000_100),
            filter_with(|f| {
                f.user = Some("ada".into());
                f.ended_since_ms = 500_000;
            }),
        ]
    }

    #[test]
    fn lists_are_the_same_with_and_without_an_index() {
        const JOBS: u64 = 9_000;
        let dir = tempfile::tempdir().unwrap();
        let (worker, store) = worker(dir.path(), JOBS);
        let fresh = tempfile::tempdir().unwrap();
        let partly_loaded = [dir.path(), fresh.path()].map(|dir| {
            let archive = HistoryArchive::new(store.clone(), HistoryIndex::open(dir));
            archive.load_index_block();
            archive
        });
        for archive in partly_loaded.iter().chain([&worker.archive]) {
            for filter in filters() {
                for (before, limit) in [(JOBS + 1, 5), (JOBS + 1, 20_000), (4_500, 100), (1, 9)] {
                    let matching = (1..before).rev().map(finished);
                    let matching = matching.filter(|job| query::matches_finished(&filter, job));
                    let expected: Vec<u64> = matching.take(limit).map(|job| job.seq).collect();
                    let found = archive.list(&filter, before, limit as u32);
                    let found: Vec<u64> = found.iter().map(|job| job.seq).collect();
                    assert_eq!(found, expected, "{filter:?} {before} {limit}");
                }
            }
        }
    }

    #[test]
    fn selective_filter_reads_few_records() {
        let dir = tempfile::tempdir().unwrap();
        let (_, store) = worker(dir.path(), 5_000);
        let fresh = tempfile::tempdir().unwrap();
        // A stored index is loaded without reading records. A missing one is rebuilt from all of them.
        for (dir, rebuilt) in [(dir.path(), 0), (fresh.path(), 5_000)] {
            let archive = HistoryArchive::new(store.clone(), HistoryIndex::open(dir));
            while archive.index.unloaded_through() > 0 {
                archive.load_index_block();
            }
            assert_eq!(store.records_read.swap(0, Ordering::Relaxed), rebuilt);
            let mut filter = filter_with(|f| f.user = Some("ada".into()));
            assert_eq!(archive.list(&filter, u64::MAX, 100).len(), 5);
            assert_eq!(store.records_read.swap(0, Ordering::Relaxed), 5);
            filter.ended_since_ms = finished(3_000).ended_ms;
            let rows = archive
                .index
                .candidates(&index::RowFilter::new(&filter), 5_000);
            assert_eq!(rows, [4_003, 3_003]);
        }
    }

    #[test]
    fn scrub_detects_lost_record_while_jobs_are_appended() {
        let dir = tempfile::tempdir().unwrap();
        // No record has sequence number 0, so the first case loses none.
        for (lost_seq, missing) in [(0, 0), (900, 1)] {
            let (mut worker, store) = worker(&dir.path().join(lost_seq.to_string()), 2_000);
            store.lost_seq.store(lost_seq, Ordering::Relaxed);
            worker.scrub = Some(ScrubProgress::new(&*store));
            for seq in 2_001.. {
                worker.scrub_batch();
                if worker.scrub.is_none() {
                    break;
                }
                worker.append(&mut vec![record(seq)]);
            }
            let last = store.last_seq().unwrap();
            assert!(last > 2_000);
            assert_eq!(store.count(), last - missing);
        }
    }
}
