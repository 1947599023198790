//! What lists of finished jobs are filtered by, in a file beside the store: a list that matches little reads little.
//!
//! One row per record, at the place that its number gives. It says what a record certainly is not, and nothing more: a row that is
//! missing or torn only means that the record itself is read. So the file needs no flush, and may be deleted at any time.
//!
//! Posting lists in memory, two bytes for each entry, lead to the rows of one user or one array. They are loaded from the rows after a
//! start, the newest first. Below that point a search reads all rows.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_state::FinishedJob;
use berth_state::query;
use berth_types::{JobFilter, JobId, JobState};
use rustix::fs::{FallocateFlags, fallocate};
use tracing::warn;

/// Bytes of a row.
const ROW: usize = 48;
/// Rows that are read at once.
pub(super) const BLOCK: u64 = 1_024;
/// Stands for the queue of a job that has several.
const ANY_QUEUE: u32 = 0;
/// Bytes of a name that are kept.
const NAME: usize = 16;

/// A row: of users and queues only a hash, of names the beginning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    job: u64,
    user: u32,
    queue: u32,
    name: [u8; NAME],
    /// At most 255.
    name_bytes: u8,
    state: u8,
    /// Its array or service, by [`parent_hash`]; 0 without one.
    parent: u32,
    ended_s: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Term {
    User(u32),
    Parent(u32),
}

#[derive(Debug, Default)]
struct Postings {
    /// Records up to this number may be missing here.
    behind: u64,
    /// The low 16 bits of sequence numbers, ascending, by their high bits.
    lists: BTreeMap<(Term, u64), VecDeque<u16>>,
    /// The latest end in each block. Ends are not in order where the cluster's time was set back.
    ended_s: BTreeMap<u64, u32>,
}

impl Postings {
    fn add(&mut self, seq: u64, row: &Row) {
        let parent = (row.parent != 0).then_some(Term::Parent(row.parent));
        for term in parent.into_iter().chain([Term::User(row.user)]) {
            let (list, low) = (self.lists.entry((term, seq >> 16)).or_default(), seq as u16);
            if let Err(at) = list.binary_search(&low) {
                list.insert(at, low);
            }
        }
        let latest = self.ended_s.entry(seq / BLOCK).or_default();
        *latest = row.ended_s.max(*latest);
    }
}

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct Index {
    /// Without it, all candidates are read from the store.
    file: Option<File>,
    postings: Mutex<Postings>,
}

/// What a filter wants, in terms of rows.
#[derive(Debug)]
pub(crate) struct Wanted<'a> {
    user: Option<u32>,
    queue: Option<u32>,
    name: Option<&'a [u8]>,
    id: Option<&'a str>,
    /// A bit for each state.
    states: u16,
    /// Both if `None`.
    elements: Option<bool>,
    parent: Option<u32>,
    since_s: u32,
}

impl Index {
    pub(crate) fn open(data_dir: &Path) -> Self {
        // Releases up to 0.3.0 kept shorter rows there.
        let _ = std::fs::remove_file(data_dir.join("history.index"));
        let path = &data_dir.join("history.rows");
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(false);
        let file = file.open(path).inspect_err(|error| {
            warn!(%error, file = %path.display(), "there is no index of finished jobs: filtered listings are slow");
        });
        Self {
            file: file.ok(),
            postings: Mutex::default(),
        }
    }

    fn postings(&self) -> MutexGuard<'_, Postings> {
        self.postings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The newest record that the posting lists may lack; 0 once they are complete.
    pub(super) fn behind(&self) -> u64 {
        self.postings().behind
    }

    pub(super) fn set_behind(&self, seq: u64) {
        self.postings().behind = seq;
    }

    /// Adds rows to the posting lists. False if one of them is missing.
    pub(super) fn load(&self, first: u64, last: u64) -> bool {
        let rows = self.rows(first, last);
        let mut postings = self.postings();
        for (seq, row) in (first..=last).rev().zip(rows.iter().rev()) {
            if let Some(row) = row {
                postings.add(seq, row);
            }
        }
        rows.iter().all(Option::is_some)
    }

    /// The next numbers whose rows a search has to read, from `newest` down; none at its end.
    pub(super) fn candidates(&self, wanted: &Wanted<'_>, newest: u64) -> Vec<u64> {
        let postings = self.postings();
        let block = postings
            .ended_s
            .iter()
            .find(|(_, ended_s)| **ended_s >= wanted.since_s);
        let oldest = block
            .map_or(u64::MAX, |(block, _)| block * BLOCK)
            .max(postings.behind + 1);
        let loaded: Box<dyn Iterator<Item = u64>> = match wanted
            .parent
            .map(Term::Parent)
            .or(wanted.user.map(Term::User))
        {
            Some(term) => {
                let lists = postings.lists.range((term, 0)..=(term, newest >> 16));
                Box::new(lists.rev().flat_map(|((_, high), list)| {
                    let seq = move |low: &u16| high << 16 | u64::from(*low);
                    list.range(..list.partition_point(|low| seq(low) <= newest))
                        .rev()
                        .map(seq)
                }))
            }
            None => Box::new((1..=newest).rev()),
        };
        let rest = (1..=postings.behind.min(newest)).rev();
        loaded
            .take_while(|seq| *seq >= oldest)
            .chain(rest)
            .take(BLOCK as usize)
            .collect()
    }

    /// Keeps what is known of these records. Consecutive ones share a write.
    pub(super) fn put(&self, jobs: &[FinishedJob]) {
        let mut rows = Vec::from_iter(jobs.iter().map(|job| (job.seq, Row::of(job))));
        let mut postings = self.postings();
        for (seq, row) in &rows {
            postings.add(*seq, row);
        }
        drop(postings);
        let Some(file) = &self.file else { return };
        rows.sort_unstable_by_key(|(seq, _)| *seq);
        for run in rows.chunk_by(|one, next| next.0 - one.0 == 1) {
            let bytes = Vec::from_iter(run.iter().flat_map(|(seq, row)| row.encode(*seq)));
            let written = place(run[0].0).map(|at| file.write_all_at(&bytes, at));
            if let Some(Err(error)) = written {
                warn!(%error, "the index of finished jobs cannot be written: filtered listings are slow");
                return;
            }
        }
    }

    /// Forgets the records up to this number, which are deleted.
    pub(super) fn forget_through(&self, seq: u64) {
        let mut postings = self.postings();
        postings.lists.retain(|(_, high), _| *high >= seq >> 16);
        postings.ended_s.retain(|block, _| *block >= seq / BLOCK);
        drop(postings);
        if let (Some(file), Some(end)) = (&self.file, place(seq + 1)) {
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            // Where that is not supported, the rows only take space.
            let _ = fallocate(file, hole, 0, end);
        }
    }

    /// Rows of these numbers, the first first; `None` for those that nothing is known of.
    pub(crate) fn rows(&self, first: u64, last: u64) -> Vec<Option<Row>> {
        let count = usize::try_from(last.saturating_sub(first) + 1).unwrap_or(usize::MAX);
        let mut bytes = vec![0; count.saturating_mul(ROW)];
        if let (Some(file), Some(mut at)) = (&self.file, place(first)) {
            let mut rest = bytes.as_mut_slice();
            // What cannot be read stays zero, and no row is that.
            while let Ok(read @ 1..) = file.read_at(rest, at) {
                at += read as u64;
                rest = &mut rest[read..];
            }
        }
        let rows = (first..).zip(bytes.chunks_exact(ROW));
        rows.map(|(seq, row)| Row::decode(seq, row)).collect()
    }
}

fn place(seq: u64) -> Option<u64> {
    seq.checked_mul(ROW as u64)
        .filter(|at| i64::try_from(*at).is_ok())
}

impl Row {
    fn of(finished: &FinishedJob) -> Self {
        let spec = &finished.job.spec;
        let mut name = [0; NAME];
        for (to, from) in name.iter_mut().zip(spec.name.bytes()) {
            *to = from;
        }
        Self {
            job: finished.job.id.0,
            user: hash(spec.user.as_bytes()),
            queue: if spec.has_several_queues() {
                ANY_QUEUE
            } else {
                hash(spec.queue.as_bytes())
            },
            name,
            name_bytes: u8::try_from(spec.name.len()).unwrap_or(u8::MAX),
            state: number(query::final_state(finished.outcome)),
            parent: finished.job.parent().map_or(0, parent_hash),
            ended_s: seconds(finished.ended_ms),
        }
    }

    fn encode(&self, seq: u64) -> [u8; ROW] {
        let mut row = [0; ROW];
        row[..8].copy_from_slice(&self.job.to_le_bytes());
        row[8..12].copy_from_slice(&self.user.to_le_bytes());
        row[12..16].copy_from_slice(&self.queue.to_le_bytes());
        row[16..32].copy_from_slice(&self.name);
        row[32] = self.name_bytes;
        row[33] = self.state;
        row[36..40].copy_from_slice(&self.parent.to_le_bytes());
        row[40..44].copy_from_slice(&self.ended_s.to_le_bytes());
        let check = check(seq, &row);
        row[44..].copy_from_slice(&check.to_le_bytes());
        row
    }

    fn decode(seq: u64, row: &[u8]) -> Option<Self> {
        let four = |at: usize| Some(u32::from_le_bytes(row.get(at..at + 4)?.try_into().ok()?));
        if four(44)? != check(seq, row) {
            return None;
        }
        Some(Self {
            job: u64::from_le_bytes(row.get(..8)?.try_into().ok()?),
            user: four(8)?,
            queue: four(12)?,
            name: row.get(16..32)?.try_into().ok()?,
            name_bytes: row[32],
            state: row[33],
            parent: four(36)?,
            ended_s: four(40)?,
        })
    }
}

impl<'a> Wanted<'a> {
    pub(crate) fn of(filter: &'a JobFilter) -> Self {
        let mask = |states: &[JobState]| states.iter().fold(0, |m, s| m | 1 << number(*s));
        Self {
            user: filter.user.as_ref().map(|user| hash(user.as_bytes())),
            queue: filter.queue.as_ref().map(|queue| hash(queue.as_bytes())),
            name: filter.name_prefix.as_deref().map(str::as_bytes),
            id: filter.id_prefix.as_deref(),
            states: match filter.states.as_slice() {
                [] => u16::MAX,
                states => mask(states),
            },
            elements: Some(filter.array.is_some()).filter(|only| *only || !filter.elements),
            parent: filter.array.map(parent_hash),
            since_s: seconds(filter.ended_since_ms),
        }
    }

    /// False if the record certainly does not match.
    pub(crate) fn may_be(&self, row: &Row) -> bool {
        let is = |wanted: Option<u32>, hash: u32| wanted.is_none_or(|wanted| wanted == hash);
        let named = self.name.is_none_or(|prefix| {
            let known = &prefix[..prefix.len().min(NAME)];
            row.name.starts_with(known) && prefix.len().min(255) <= row.name_bytes.into()
        });
        self.states & (1 << row.state) != 0
            && self
                .elements
                .is_none_or(|wanted| wanted == (row.parent != 0))
            && row.ended_s >= self.since_s
            && is(self.user, row.user)
            && is(self.parent, row.parent)
            && (is(self.queue, row.queue) || row.queue == ANY_QUEUE)
            && named
            && self
                .id
                .is_none_or(|prefix| row.job.to_string().starts_with(prefix))
    }
}

/// Never 0.
fn parent_hash(job: JobId) -> u32 {
    (job.0 as u32).max(1)
}

fn seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1_000).unwrap_or(u32::MAX)
}

/// Stands in files: never changes.
fn number(state: JobState) -> u8 {
    match state {
        JobState::Completed => 1,
        JobState::Failed => 2,
        JobState::Cancelled => 3,
        JobState::TimedOut => 4,
        JobState::Pending
        | JobState::Starting
        | JobState::Running
        | JobState::Stopping
        | JobState::Fencing => 0,
    }
}

/// FNV-1a, which stays the same in every version.
fn hash(bytes: &[u8]) -> u32 {
    let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    bytes.iter().fold(0x811c_9dc5, step)
}

/// Of a row and its place; never that of zeros. Taken of every row that is looked at, so in words and not in bytes.
fn check(seq: u64, row: &[u8]) -> u32 {
    let mix = |sum: u64, word: u64| {
        let sum = (sum ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        sum ^ (sum >> 32)
    };
    let words = row.get(..40).unwrap_or_default().chunks_exact(8);
    let sum = words.fold(seq, |sum, word| {
        mix(sum, word.try_into().map_or(0, u64::from_le_bytes))
    });
    let rest = row.get(40..44).and_then(|rest| rest.try_into().ok());
    (mix(sum, rest.map_or(0, u32::from_le_bytes).into()) as u32) | 1
}
