//! Finished jobs on disk: appended in order on a thread of their own, and searched by the readers.

mod archive;
mod index;
mod retention;

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use berth_raft_store::{HistoryRecord, HistoryStore};
use berth_state::FinishedJob;
use berth_state::codec::{self, Layout};
use tokio::sync::{Notify, oneshot};
use tracing::{error, info, warn};

use self::archive::Archive;
pub(crate) use self::index::Index;
pub use self::retention::Retention;
pub(crate) use self::retention::deleted;
use crate::storage::chain;

/// Records read from the store at once while looking for gaps.
const SCAN_PAGE: u64 = 512;

/// Pause between two looks at old records after a start: others come first.
const VERIFY_EVERY: Duration = Duration::from_millis(20);
/// Records looked at then.
const VERIFY_AT_ONCE: usize = 512;

/// Pause between two looks for records to delete, unless the last one found some.
const PURGE_EVERY: Duration = Duration::from_secs(600);

/// What the thread is asked for, in order.
pub(crate) enum Task {
    /// Keep these.
    Append(Vec<FinishedJob>, Layout),
    /// Keep these, as another master has them.
    Import(Vec<HistoryRecord>, oneshot::Sender<()>),
    /// The record of one job.
    Get(berth_types::JobId, oneshot::Sender<Option<FinishedJob>>),
    /// The archive, once it has everything before this.
    Open(oneshot::Sender<Arc<Archive>>),
    /// Answer once everything before this is kept.
    Barrier(std::sync::mpsc::Sender<()>),
    /// The first gap between these sequence numbers, if there is one.
    FindGap {
        after: u64,
        through: u64,
        found: oneshot::Sender<Option<(u64, u64)>>,
    },
}

/// The way to the thread.
pub(crate) type Tasks = Sender<Task>;

/// Starts the thread. It ends when the last sender is dropped, after all that was sent is kept.
pub(crate) fn start(
    store: Arc<dyn HistoryStore>,
    index: Index,
    has_gap: Arc<Notify>,
    retention: Retention,
) -> std::io::Result<(Tasks, JoinHandle<()>)> {
    // Unbounded, because the event loop must never block on what blocks on it; fed by committed entries only.
    let (sender, tasks) = channel();
    let worker = Worker {
        check: Some(Check::of(&*store)),
        archive: Archive::new(store, index),
        has_gap,
        purge_at: Instant::now(),
        retention,
    };
    let thread = std::thread::Builder::new()
        .name("berth-history".into())
        .spawn(move || worker.run(&tasks))?;
    Ok((sender, thread))
}

struct Worker {
    archive: Arc<Archive>,
    /// What is left to do of the look at all that earlier starts have kept.
    check: Option<Check>,
    /// Told when something is missing that was there.
    has_gap: Arc<Notify>,
    retention: Retention,
    purge_at: Instant,
}

/// How far the look at old records is.
struct Check {
    next: u64,
    through: u64,
    /// Records that are still expected.
    left: u64,
    damaged: u64,
}

impl Check {
    fn of(store: &dyn HistoryStore) -> Self {
        Check {
            next: 1,
            through: store.last_seq().unwrap_or(0),
            left: store.count(),
            damaged: 0,
        }
    }
}

impl Worker {
    fn run(mut self, tasks: &Receiver<Task>) {
        while let Some(first) = self.next(tasks) {
            // Everything that waits is appended with one write.
            let mut records = Vec::new();
            for task in std::iter::once(first).chain(tasks.try_iter()) {
                match task {
                    Task::Append(jobs, layout) => {
                        records.extend(jobs.iter().map(|job| record(job, layout)));
                        self.archive.index.put(&jobs);
                    }
                    other => {
                        self.append(&mut records);
                        self.answer(other);
                    }
                }
            }
            self.append(&mut records);
        }
    }

    /// Looks at some more of the old records. What is damaged or missing is told, and fetched from another master.
    fn verify(&mut self) {
        let Some(mut check) = self.check.take() else {
            return;
        };
        let found = match self
            .archive
            .store
            .verify(check.next..=check.through, VERIFY_AT_ONCE)
        {
            Ok(found) => found,
            Err(failure) => {
                error!(error = %chain(&failure), "cannot check the history");
                return;
            }
        };
        check.damaged += found.damaged;
        check.left = check.left.saturating_sub(found.sound + found.damaged);
        if let Some(next) = found.next.filter(|next| *next <= check.through) {
            check.next = next;
            self.check = Some(check);
            return;
        }
        let lost = check.left + check.damaged;
        if lost == 0 {
            return;
        }
        error!(
            lost,
            "finished jobs are missing or damaged in the history; other masters are asked for them"
        );
        if let Err(failure) = self.archive.store.note_missing(check.left) {
            error!(error = %chain(&failure), "cannot correct the history");
        }
        self.has_gap.notify_one();
    }

    /// The next task. While there is none, the index catches up, the newest records first; then old records are looked at.
    fn next(&mut self, tasks: &Receiver<Task>) -> Option<Task> {
        while self.archive.index.behind() > 0 {
            match tasks.try_recv() {
                Ok(task) => return Some(task),
                Err(TryRecvError::Disconnected) => return None,
                Err(TryRecvError::Empty) => self.archive.catch_up(),
            }
        }
        while self.check.is_some() {
            match tasks.recv_timeout(VERIFY_EVERY) {
                Ok(task) => return Some(task),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) => self.verify(),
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
        let jobs = self
            .retention
            .purge(&self.archive)
            .unwrap_or_else(|failure| {
                error!(
                    error = format!("{failure:#}"),
                    "old finished jobs are not deleted"
                );
                0
            });
        if jobs > 0 {
            info!(jobs, "deleted old finished jobs");
        }
        self.purge_at = Instant::now() + if jobs > 0 { VERIFY_EVERY } else { PURGE_EVERY };
    }

    fn append(&self, records: &mut Vec<HistoryRecord>) {
        if records.is_empty() {
            return;
        }
        if let Err(failure) = self.archive.store.append(records) {
            // The log has them until the next snapshot, and other masters keep theirs: a gap that is filled later.
            error!(error = %chain(&failure), records = records.len(), "cannot keep finished jobs");
        }
        records.clear();
    }

    fn answer(&mut self, task: Task) {
        match task {
            Task::Append(..) => {}
            Task::Import(mut records, done) => {
                let jobs = records.iter().filter_map(|(_, _, data)| decode(data));
                self.archive.index.put(&jobs.collect::<Vec<_>>());
                self.append(&mut records);
                // It changes what the look at old records expects.
                self.check = self
                    .check
                    .is_some()
                    .then(|| Check::of(&*self.archive.store));
                let _ = done.send(());
            }
            Task::Barrier(done) => {
                let _ = done.send(());
            }
            Task::Get(job, found) => _ = found.send(self.archive.job(job)),
            Task::Open(archive) => _ = archive.send(Arc::clone(&self.archive)),
            Task::FindGap {
                after,
                through,
                found,
            } => {
                let _ = found.send(self.gap(after, through));
            }
        }
    }

    /// The first run of missing sequence numbers behind `after`, up to `through`.
    fn gap(&self, after: u64, through: u64) -> Option<(u64, u64)> {
        let last = self.archive.store.last_seq().unwrap_or(0);
        let purged = self.archive.store.purged_through();
        if self.archive.store.count() + purged == last {
            return (last < through).then_some((last + 1, through));
        }
        let mut next = after.max(purged) + 1;
        while next <= through {
            let page = self.archive.scan(next, SCAN_PAGE as usize, false);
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

pub(crate) fn record(job: &FinishedJob, layout: Layout) -> HistoryRecord {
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

    use berth_raft_store::{Backend, StoreError, StoreOptions, Verified};
    use berth_state::{Job, query};
    use berth_types::{JobFilter, JobId, JobSpec, JobState, Outcome};
    use bytes::Bytes;

    use super::*;

    /// Counts the records that are read.
    struct Counting {
        store: Arc<dyn HistoryStore>,
        read: AtomicU64,
        /// Of these it has lost one, as `verify` finds it.
        lost: AtomicU64,
    }

    impl HistoryStore for Counting {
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
            self.read.fetch_add(found.len() as u64, Ordering::Relaxed);
            Ok(found)
        }

        fn verify(&self, seqs: RangeInclusive<u64>, limit: usize) -> Result<Verified, StoreError> {
            let mut found = self.store.verify(seqs.clone(), limit)?;
            let through = found.next.map_or(*seqs.end(), |next| next - 1);
            let is_lost = (*seqs.start()..=through).contains(&self.lost.load(Ordering::Relaxed));
            found.sound -= u64::from(is_lost);
            Ok(found)
        }

        fn note_missing(&self, records: u64) -> Result<(), StoreError> {
            self.store.note_missing(records)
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

    fn finished(seq: u64) -> FinishedJob {
        let spec = JobSpec {
            name: format!("a-name-that-is-long-{}", seq % 7),
            user: if seq % 1_000 == 3 { "ada" } else { "bob" }.into(),
            queue: if seq.is_multiple_of(2) {
                "night"
            } else {
                "day"
            }
            .into(),
            ..JobSpec::default()
        };
        FinishedJob {
            seq,
            job: Job {
                element: (seq % 1_000 == 9).then_some(berth_types::Element {
                    array: JobId(1 + seq % 3),
                    index: 0,
                }),
                ..Job::new(JobId(seq + 100), Arc::new(spec), 5)
            },
            outcome: match seq % 5 {
                0 => Outcome::Cancelled,
                _ => Outcome::Completed,
            },
            reason: String::new(),
            // The cluster's time was set back once.
            ended_ms: seq % 7_000 * 400,
            node_names: Vec::new(),
            ledger: None,
            places: Vec::new(),
        }
    }

    /// A worker with so many finished jobs.
    fn worker(dir: &std::path::Path, jobs: u64) -> (Worker, Arc<Counting>) {
        let options = StoreOptions::new(1);
        let (_, _, store) = berth_raft_store::open(dir, Backend::Redb, options).unwrap();
        let read = AtomicU64::new(0);
        let lost = AtomicU64::new(0);
        let store = Arc::new(Counting { store, read, lost });
        let worker = Worker {
            archive: Archive::new(store.clone(), Index::open(dir)),
            check: None,
            has_gap: Arc::default(),
            retention: Retention::default(),
            purge_at: Instant::now(),
        };
        for first in (1..=jobs).step_by(1_000) {
            let jobs: Vec<FinishedJob> = (first..=jobs.min(first + 999)).map(finished).collect();
            worker.archive.index.put(&jobs);
            let records = jobs.iter().map(|job| record(job, Layout::Growing));
            worker.append(&mut records.collect());
        }
        (worker, store)
    }

    #[test]
    fn old_jobs_are_deleted_only_on_request_and_after_their_export() {
        let dir = tempfile::tempdir().unwrap();
        let (worker, store) = worker(dir.path(), 2_000);
        let purge = |retention: &Retention| retention.purge(&worker.archive);
        assert_eq!(purge(&Retention::default()).unwrap(), 0);
        let export = dir.path().join("export");
        let retention = Retention {
            keep: Some(Duration::from_millis(999 * 400)),
            export: Some(export.clone()),
        };
        std::fs::write(&export, "in the way").unwrap();
        assert!(purge(&retention).is_err());
        assert_eq!(store.count(), 2_000);

        std::fs::remove_file(&export).unwrap();
        while purge(&retention).unwrap() > 0 {}
        let lines = std::fs::read_to_string(export.join("jobs-1970-01.jsonl")).unwrap();
        let id = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["id"].clone();
        assert!(
            lines
                .lines()
                .map(id)
                .eq((101..=1_100).map(|id| id.to_string()))
        );
        assert_eq!(worker.archive.job(JobId(1_100)), None);
        assert!(worker.archive.job(JobId(1_101)).is_some());
        let listed = worker.archive.list(&filters()[0], u64::MAX, 5_000);
        assert_eq!(listed.last().map(|job| job.seq), Some(1_001));

        // Neither another master nor the log brings them back.
        assert_eq!(worker.gap(0, 2_000), None);
        worker.append(&mut vec![record(&finished(7), Layout::Growing)]);
        assert_eq!(store.count(), 1_000);
    }

    fn filters() -> Vec<JobFilter> {
        let all = JobFilter {
            finished: true,
            ..JobFilter::default()
        };
        let of = |change: fn(&mut JobFilter)| {
            let mut filter = all.clone();
            change(&mut filter);
            filter
        };
        vec![
            all.clone(),
            of(|f| f.user = Some("ada".into())),
            of(|f| f.user = Some("nobody".into())),
            of(|f| f.queue = Some("night".into())),
            of(|f| f.name_prefix = Some("a-name".into())),
            of(|f| f.name_prefix = Some("a-name-that-is-long-3".into())),
            of(|f| f.name_prefix = Some("a-name-that-is-long-33".into())),
            of(|f| f.id_prefix = Some("11".into())),
            of(|f| f.states = vec![JobState::Cancelled]),
            of(|f| f.states = vec![JobState::Pending]),
            of(|f| f.array = Some(JobId(2))),
            of(|f| f.ended_since_ms = 2_000_100),
            of(|f| (f.user, f.ended_since_ms) = (Some("ada".into()), 500_000)),
        ]
    }

    #[test]
    fn lists_are_the_same_with_and_without_an_index() {
        const JOBS: u64 = 9_000;
        let dir = tempfile::tempdir().unwrap();
        let (worker, store) = worker(dir.path(), JOBS);
        let fresh = tempfile::tempdir().unwrap();
        let partly_loaded = [dir.path(), fresh.path()].map(|dir| {
            let archive = Archive::new(store.clone(), Index::open(dir));
            archive.catch_up();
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
    fn a_list_that_matches_little_reads_little() {
        let dir = tempfile::tempdir().unwrap();
        let (_, store) = worker(dir.path(), 5_000);
        let fresh = tempfile::tempdir().unwrap();
        for (dir, rebuilt) in [(dir.path(), 0), (fresh.path(), 5_000)] {
            let archive = Archive::new(store.clone(), Index::open(dir));
            while archive.index.behind() > 0 {
                archive.catch_up();
            }
            assert_eq!(store.read.swap(0, Ordering::Relaxed), rebuilt);
            let mut filter = filters().swap_remove(1);
            assert_eq!(archive.list(&filter, u64::MAX, 100).len(), 5);
            assert_eq!(store.read.swap(0, Ordering::Relaxed), 5);
            filter.ended_since_ms = finished(3_000).ended_ms;
            let rows = archive.index.candidates(&index::Wanted::of(&filter), 5_000);
            assert_eq!(rows, [4_003, 3_003]);
        }
    }

    #[test]
    fn a_loss_is_noticed_although_jobs_finish_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        for (lost, told) in [(0, 0), (900, 1)] {
            let (mut worker, store) = worker(&dir.path().join(lost.to_string()), 2_000);
            store.lost.store(lost, Ordering::Relaxed);
            worker.check = Some(Check::of(&*store));
            for seq in 2_001.. {
                worker.verify();
                if worker.check.is_none() {
                    break;
                }
                worker.append(&mut vec![record(&finished(seq), Layout::Growing)]);
            }
            let last = store.last_seq().unwrap();
            assert!(last > 2_000);
            assert_eq!(store.count(), last - told);
        }
    }
}
