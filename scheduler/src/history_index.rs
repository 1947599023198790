//! What lists of finished jobs are filtered by, in a file of its own beside the store: a list that matches little reads little.
//!
//! One row per record, at the place that its number gives. It says what a record certainly is not, and nothing more: a row that is
//! missing or torn only means that the record itself is read. So the file needs no flush, and may be deleted at any time.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use berth_state::FinishedJob;
use berth_state::query;
use berth_types::{JobFilter, JobState};
use tracing::warn;

/// Bytes of a row.
const ROW: usize = 40;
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
    /// Of an element of an array, or a replica.
    is_element: bool,
}

/// The file. Without one, everything is read.
#[derive(Debug)]
pub(crate) struct Index(Option<File>);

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
}

impl Index {
    pub(crate) fn open(path: &Path) -> Self {
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(false);
        let file = file.open(path).inspect_err(|error| {
            warn!(%error, file = %path.display(), "there is no index of finished jobs: filtered listings are slow");
        });
        Self(file.ok())
    }

    /// True if there is no place yet for the record with this number.
    pub(crate) fn is_behind(&self, seq: u64) -> bool {
        let has = |file: &File| Some(file.metadata().ok()?.len() >= place(seq)? + ROW as u64);
        self.0.as_ref().is_some_and(|file| has(file) == Some(false))
    }

    /// Keeps what is known of these records.
    pub(crate) fn put<'a>(&self, jobs: impl IntoIterator<Item = &'a FinishedJob>) {
        let Some(file) = &self.0 else { return };
        for job in jobs {
            let written =
                place(job.seq).map(|at| file.write_all_at(&Row::of(job).encode(job.seq), at));
            if let Some(Err(error)) = written {
                warn!(%error, "the index of finished jobs cannot be written: filtered listings are slow");
                return;
            }
        }
    }

    /// Rows of these numbers, the first first; `None` for those that nothing is known of.
    pub(crate) fn rows(&self, first: u64, last: u64) -> Vec<Option<Row>> {
        let count = usize::try_from(last.saturating_sub(first) + 1).unwrap_or(usize::MAX);
        let mut bytes = vec![0; count.saturating_mul(ROW)];
        if let (Some(file), Some(mut at)) = (&self.0, place(first)) {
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
            queue: hash(spec.queue.as_bytes()),
            name,
            name_bytes: u8::try_from(spec.name.len()).unwrap_or(u8::MAX),
            state: number(query::final_state(finished.outcome)),
            is_element: finished.job.parent().is_some(),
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
        row[34] = self.is_element.into();
        let check = check(seq, &row);
        row[36..].copy_from_slice(&check.to_le_bytes());
        row
    }

    fn decode(seq: u64, row: &[u8]) -> Option<Self> {
        let four = |at: usize| Some(u32::from_le_bytes(row.get(at..at + 4)?.try_into().ok()?));
        if four(36)? != check(seq, row) {
            return None;
        }
        Some(Self {
            job: u64::from_le_bytes(row.get(..8)?.try_into().ok()?),
            user: four(8)?,
            queue: four(12)?,
            name: row.get(16..32)?.try_into().ok()?,
            name_bytes: row[32],
            state: row[33],
            is_element: row[34] == 1,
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
            && self.elements.is_none_or(|wanted| wanted == row.is_element)
            && is(self.user, row.user)
            && is(self.queue, row.queue)
            && named
            && self
                .id
                .is_none_or(|prefix| row.job.to_string().starts_with(prefix))
    }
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
    let words = row.get(..32).unwrap_or_default().chunks_exact(8);
    let sum = words.fold(seq, |sum, word| {
        mix(sum, word.try_into().map_or(0, u64::from_le_bytes))
    });
    let rest = row.get(32..36).and_then(|rest| rest.try_into().ok());
    (mix(sum, rest.map_or(0, u32::from_le_bytes).into()) as u32) | 1
}
