//! Finished jobs on disk: appended in order on a thread of their own, which also reads them for the replica.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use berth_raft_store::{HistoryRecord, HistoryStore};
use berth_replica::HistoryLookup;
use berth_replica::Input;
use berth_state::FinishedJob;
use berth_state::codec::{self, Layout};
use berth_state::query;
use tokio::sync::{Notify, oneshot};
use tracing::{error, warn};

use crate::history_index::{Index, Wanted};
use crate::inbox::{Inbox, Message};
use crate::storage::chain;

/// Records read from the store at once while looking for matches.
const SCAN_PAGE: u64 = 512;
/// Rows of the index looked at together.
const ROWS: u64 = 4_096;

/// Pause between two looks at old records after a start: others come first.
const VERIFY_EVERY: Duration = Duration::from_millis(20);
/// Records looked at then.
const VERIFY_AT_ONCE: usize = 512;

/// What the thread is asked for, in order.
#[derive(Debug)]
pub(crate) enum Task {
    /// Keep these.
    Append(Vec<FinishedJob>, Layout),
    /// Keep these, as another master has them.
    Import(Vec<HistoryRecord>, oneshot::Sender<()>),
    /// Read on behalf of the replica.
    LookUp { token: u64, lookup: HistoryLookup },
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
    inbox: Inbox,
    has_gap: Arc<Notify>,
) -> std::io::Result<(Tasks, JoinHandle<()>)> {
    // Unbounded, because the event loop must never block on what blocks on it; fed by committed entries only.
    let (sender, tasks) = channel();
    let worker = Worker {
        check: Some(Check::of(&*store)),
        store,
        index,
        inbox,
        has_gap,
    };
    let thread = std::thread::Builder::new()
        .name("berth-history".into())
        .spawn(move || worker.run(&tasks))?;
    Ok((sender, thread))
}

struct Worker {
    store: Arc<dyn HistoryStore>,
    index: Index,
    inbox: Inbox,
    /// What is left to do of the look at all that earlier starts have kept.
    check: Option<Check>,
    /// Told when something is missing that was there.
    has_gap: Arc<Notify>,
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
        let mut behind = self.first_behind();
        while let Some(first) = self.next(tasks, &mut behind) {
            // Everything that waits is appended with one write.
            let mut records = Vec::new();
            for task in std::iter::once(first).chain(tasks.try_iter()) {
                match task {
                    Task::Append(jobs, layout) => {
                        records.extend(jobs.iter().map(|job| record(job, layout)));
                        self.index.put(&jobs);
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
        if let Err(failure) = self.store.note_missing(check.left) {
            error!(error = %chain(&failure), "cannot correct the history");
        }
        self.has_gap.notify_one();
    }

    /// The newest record, if there are records that the index has no place for: from an older version, a backup, or another
    /// master.
    fn first_behind(&self) -> u64 {
        let last = self.store.last_seq().unwrap_or(0);
        if self.index.is_behind(last) { last } else { 0 }
    }

    /// The next task. While there is none, the index catches up, the newest records first; then old records are looked at.
    fn next(&mut self, tasks: &Receiver<Task>, behind: &mut u64) -> Option<Task> {
        while *behind > 0 {
            match tasks.try_recv() {
                Ok(task) => return Some(task),
                Err(TryRecvError::Disconnected) => return None,
                Err(TryRecvError::Empty) => self.catch_up(behind),
            }
        }
        while self.check.is_some() {
            match tasks.recv_timeout(VERIFY_EVERY) {
                Ok(task) => return Some(task),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) => self.verify(),
            }
        }
        tasks.recv().ok()
    }

    fn catch_up(&self, behind: &mut u64) {
        let oldest = behind.saturating_sub(SCAN_PAGE - 1).max(1);
        self.read(oldest, *behind);
        *behind = oldest - 1;
    }

    fn append(&self, records: &mut Vec<HistoryRecord>) {
        if records.is_empty() {
            return;
        }
        if let Err(failure) = self.store.append(records) {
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
                self.index.put(&jobs.collect::<Vec<_>>());
                self.append(&mut records);
                // It changes what the look at old records expects.
                self.check = self.check.is_some().then(|| Check::of(&*self.store));
                let _ = done.send(());
            }
            Task::Barrier(done) => {
                let _ = done.send(());
            }
            Task::LookUp { token, lookup } => {
                let jobs = match lookup {
                    HistoryLookup::Job(job) => self.job(job.0).into_iter().collect(),
                    HistoryLookup::Newest { before, limit } if before > 1 && limit > 0 => {
                        self.read(before.saturating_sub(limit.into()).max(1), before - 1)
                    }
                    HistoryLookup::Newest { .. } => Vec::new(),
                    HistoryLookup::List {
                        filter,
                        before,
                        limit,
                    } => self.list(&filter, before, limit),
                };
                self.inbox
                    .send_blocking(Message::Input(Input::HistoryFound { token, jobs }));
            }
            Task::FindGap {
                after,
                through,
                found,
            } => {
                let _ = found.send(self.gap(after, through));
            }
        }
    }

    fn job(&self, job: u64) -> Option<FinishedJob> {
        match self.store.get(job) {
            Ok(data) => data.and_then(|data| decode(&data)),
            Err(failure) => {
                error!(error = %chain(&failure), job, "cannot read the history");
                None
            }
        }
    }

    fn scan(&self, from_seq: u64, most: usize, newest_first: bool) -> Vec<HistoryRecord> {
        self.store
            .scan(from_seq, most, newest_first)
            .unwrap_or_else(|failure| {
                error!(error = %chain(&failure), "cannot read the history");
                Vec::new()
            })
    }

    fn list(&self, filter: &berth_types::JobFilter, before: u64, limit: u32) -> Vec<FinishedJob> {
        let (wanted, mut jobs) = (Wanted::of(filter), Vec::new());
        let limit = limit as usize;
        let newest = self.store.last_seq().unwrap_or(0);
        let mut next = before.saturating_sub(1).min(newest);
        while next > 0 {
            let first = next.saturating_sub(ROWS - 1).max(1);
            let rows = self.index.rows(first, next);
            let may_be = |seq: u64| {
                let row = usize::try_from(seq - first)
                    .ok()
                    .and_then(|at| rows.get(at));
                row.is_none_or(|row| row.is_none_or(|row| wanted.may_be(&row)))
            };
            while next >= first {
                if !may_be(next) {
                    next -= 1;
                    continue;
                }
                // Neighbours that may match as well are read together.
                let least = next.saturating_sub(SCAN_PAGE - 1).max(first);
                let oldest = (least..=next).rev().take_while(|seq| may_be(*seq)).last();
                let oldest = oldest.unwrap_or(next);
                let found = self.read(oldest, next).into_iter();
                let found = found.filter(|job| query::matches_finished(filter, job));
                jobs.extend(found.take(limit.saturating_sub(jobs.len())));
                if jobs.len() >= limit {
                    return jobs;
                }
                next = oldest - 1;
            }
        }
        jobs
    }

    /// Records of these numbers, newest first; the index knows them from now on.
    fn read(&self, oldest: u64, newest: u64) -> Vec<FinishedJob> {
        let count = usize::try_from(newest - oldest + 1).unwrap_or(usize::MAX);
        let records = self.scan(newest, count, true).into_iter();
        // With numbers missing there are older ones among them.
        let wanted = records.take_while(|(seq, _, _)| *seq >= oldest);
        let jobs: Vec<FinishedJob> = wanted.filter_map(|(_, _, data)| decode(&data)).collect();
        self.index.put(&jobs);
        jobs
    }

    /// The first run of missing sequence numbers behind `after`, up to `through`.
    fn gap(&self, after: u64, through: u64) -> Option<(u64, u64)> {
        let last = self.store.last_seq().unwrap_or(0);
        if self.store.count() == last {
            return (last < through).then_some((last + 1, through));
        }
        let mut next = after + 1;
        while next <= through {
            let page = self.scan(next, SCAN_PAGE as usize, false);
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

fn record(job: &FinishedJob, layout: Layout) -> HistoryRecord {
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
    use berth_state::Job;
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
            job: Job::new(JobId(seq + 100), Arc::new(spec), 5),
            outcome: match seq % 5 {
                0 => Outcome::Cancelled,
                _ => Outcome::Completed,
            },
            reason: String::new(),
            ended_ms: 9,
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
        let (inbox, _) = crate::inbox::inbox();
        let worker = Worker {
            store: store.clone(),
            index: Index::open(&dir.join("history.index")),
            inbox,
            check: None,
            has_gap: Arc::default(),
        };
        for first in (1..=jobs).step_by(1_000) {
            let jobs: Vec<FinishedJob> = (first..=jobs.min(first + 999)).map(finished).collect();
            worker.index.put(&jobs);
            let records = jobs.iter().map(|job| record(job, Layout::Growing));
            worker.append(&mut records.collect());
        }
        (worker, store)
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
        ]
    }

    #[test]
    fn lists_are_the_same_with_and_without_an_index() {
        const JOBS: u64 = 9_000;
        let dir = tempfile::tempdir().unwrap();
        let (mut worker, _) = worker(dir.path(), JOBS);
        let empty = |name: &str| Index::open(&dir.path().join(name));
        for index in [empty("history.index"), empty("fresh")] {
            worker.index = index;
            for filter in filters() {
                for (before, limit) in [(JOBS + 1, 5), (JOBS + 1, 20_000), (4_500, 100), (1, 9)] {
                    let matching = (1..before).rev().map(finished);
                    let matching = matching.filter(|job| query::matches_finished(&filter, job));
                    let expected: Vec<u64> = matching.take(limit).map(|job| job.seq).collect();
                    let found = worker.list(&filter, before, limit as u32);
                    let found: Vec<u64> = found.iter().map(|job| job.seq).collect();
                    assert_eq!(found, expected, "{filter:?} {before} {limit}");
                }
            }
        }
    }

    #[test]
    fn a_list_that_matches_little_reads_little() {
        let dir = tempfile::tempdir().unwrap();
        let (mut worker, store) = worker(dir.path(), 5_000);
        let filter = &filters()[1];
        assert_eq!(worker.list(filter, u64::MAX, 100).len(), 5);
        assert_eq!(store.read.swap(0, Ordering::Relaxed), 5);
        // One that is missing is made while there is nothing else to do.
        worker.index = Index::open(&dir.path().join("fresh"));
        let mut behind = worker.first_behind();
        assert_eq!(behind, 5_000);
        while behind > 0 {
            worker.catch_up(&mut behind);
        }
        assert_eq!(store.read.swap(0, Ordering::Relaxed), 5_000);
        assert_eq!(worker.list(filter, u64::MAX, 100).len(), 5);
        assert_eq!(store.read.load(Ordering::Relaxed), 5);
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
