//! The write-ahead journal: two preallocated files, used alternately, that make a batch durable with one write and one
//! `fdatasync`.
//!
//! Each file starts with a header: its generation, its first sequence number, and how far the engine had flushed at the
//! time. Consecutively numbered, checksummed records follow. After them come zeros, or lower-numbered records of an
//! earlier generation. A crash may tear the last record, which was then never acknowledged. A valid record after a
//! corrupt one proves that acknowledged data is lost.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use berth_raft::PeerId;
use bytes::Bytes;

use crate::frame::{self, RecordFrame};
use crate::{StoreError, block, file};

pub(crate) const FILE_NAMES: [&str; 2] = ["journal-a", "journal-b"];
pub(crate) const MIN_FILE_BYTES: u64 = 4096;

const HEADER_BYTES: usize = block::BLOCK_BYTES;
const HEADER_MAGIC: &[u8; 8] = b"brthjrn1";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct JournalHeader {
    /// Increases at each switch of files, so the file with the higher one is newer.
    generation: u64,
    first_seq: u64,
    engine_flushed: u64,
}

impl JournalHeader {
    fn encode(&self) -> [u8; HEADER_BYTES] {
        let numbers = [self.generation, self.first_seq, self.engine_flushed];
        block::encode(HEADER_MAGIC, &numbers)
    }

    fn decode(bytes: &[u8]) -> Option<JournalHeader> {
        let [generation, first_seq, engine_flushed] = block::decode::<3>(HEADER_MAGIC, bytes)?;
        Some(JournalHeader {
            generation,
            first_seq,
            engine_flushed,
        })
    }
}

/// The contents of both journal files.
#[derive(Debug, Default)]
pub(crate) struct JournalScan {
    /// All valid records in sequence order, including any after a corrupt one.
    pub(crate) records: Vec<RecordFrame>,
    /// The engine must have flushed at least up to this record.
    pub(crate) engine_flushed: u64,
    /// The highest sequence number that must exist: the last record's, or the one before the newest file's first.
    pub(crate) required_seq: u64,
    // Both are per file, in the order of `FILE_NAMES`, and 0 for a file without a valid header.
    generations: [u64; 2],
    last_seqs: [u64; 2],
}

/// Reads both files. They are preallocated, so a short one has been truncated externally.
pub(crate) fn scan(dir: &Path, member: PeerId) -> Result<JournalScan, StoreError> {
    let mut scan = JournalScan::default();
    for (i, name) in FILE_NAMES.iter().enumerate() {
        let path = dir.join(name);
        let corrupt = |reason: &str| StoreError::corrupt(reason, &path, member);
        let bytes = file::read_if_exists(&path)?.ok_or_else(|| corrupt("a journal is missing"))?;
        if (bytes.len() as u64) < MIN_FILE_BYTES {
            return Err(corrupt("a journal is empty or was cut short"));
        }
        let bytes = Bytes::from(bytes);
        // A file has no header if it is unused or its first write was torn. The caller checks for missing records.
        let Some(header) = JournalHeader::decode(&bytes) else {
            continue;
        };
        scan.generations[i] = header.generation;
        scan.engine_flushed = scan.engine_flushed.max(header.engine_flushed);
        let records = read_records(&bytes, header.first_seq);
        scan.last_seqs[i] = records.last().map_or(header.first_seq - 1, |last| last.seq);
        scan.required_seq = scan.required_seq.max(scan.last_seqs[i]);
        scan.records.extend(records);
    }
    scan.records.sort_by_key(|r| r.seq);
    Ok(scan)
}

/// Reads consecutive records from `first_seq`, then searches the rest of the file for later ones, which reveal a gap.
fn read_records(bytes: &Bytes, first_seq: u64) -> Vec<RecordFrame> {
    let mut records = Vec::new();
    let mut offset = HEADER_BYTES;
    let mut next = first_seq;
    while let Some(record) = frame::read(bytes, offset).filter(|r| r.seq == next) {
        offset += record.size_bytes();
        next += 1;
        records.push(record);
    }

    while let Some(candidate) = find_frame_magic(bytes, offset) {
        match frame::read(bytes, candidate) {
            Some(record) if record.seq > next => {
                offset = candidate + record.size_bytes();
                records.push(record);
            }
            _ => offset = candidate + 1,
        }
    }
    records
}

fn find_frame_magic(bytes: &[u8], from: usize) -> Option<usize> {
    let mut windows = bytes.get(from..)?.windows(frame::MAGIC.len());
    Some(from + windows.position(|window| window == frame::MAGIC)?)
}

#[derive(Debug)]
struct JournalFile {
    file: File,
    path: PathBuf,
    generation: u64,
    last_seq: u64,
}

/// The journal, open for appending.
#[derive(Debug)]
pub(crate) struct WriteAheadJournal {
    files: [JournalFile; 2],
    /// Index in `files` of the one being written.
    active: usize,
    /// Offset of the next record in the active file, or 0 if its header is yet to be written.
    offset: u64,
    next_seq: u64,
    capacity: u64,
    buffer: Vec<u8>,
}

impl WriteAheadJournal {
    /// Durably creates both files, filled with zeros.
    pub(crate) fn create(dir: &Path, journal_bytes: u64) -> Result<(), StoreError> {
        let zeros = vec![0; usize::try_from(journal_bytes).unwrap_or(usize::MAX)];
        // Linux caches a large write in large folios, and every later flush walks the whole folio that it has touched.
        let parts: Vec<_> = zeros.chunks(16 << 10).collect();
        FILE_NAMES
            .iter()
            .try_for_each(|name| file::write_atomically(&dir.join(name), &parts))
    }

    /// Opens for appending after `last_seq`, all of which the engine has flushed.
    pub(crate) fn open(
        dir: &Path,
        scan: &JournalScan,
        last_seq: u64,
    ) -> Result<WriteAheadJournal, StoreError> {
        let open = |i: usize| -> Result<JournalFile, StoreError> {
            let path = dir.join(FILE_NAMES[i]);
            let file = OpenOptions::new()
                .write(true)
                .open(&path)
                .map_err(StoreError::io("open", &path))?;
            Ok(JournalFile {
                file,
                path,
                generation: scan.generations[i],
                last_seq: scan.last_seqs[i],
            })
        };
        let files = [open(0)?, open(1)?];
        // Overwrite the older file first.
        let is_second_older = files[1].generation < files[0].generation;
        let capacity = fs::metadata(&files[0].path)
            .map_err(StoreError::io("read", &files[0].path))?
            .len();
        Ok(WriteAheadJournal {
            files,
            active: if is_second_older { 1 } else { 0 },
            offset: 0,
            next_seq: last_seq + 1,
            capacity,
            buffer: Vec::new(),
        })
    }

    pub(crate) fn last_seq(&self) -> u64 {
        self.next_seq - 1
    }

    /// Whether a record of this size must go into the other file. An empty file accepts any record, and grows to fit.
    pub(crate) fn is_full_for(&self, payload_bytes: usize) -> bool {
        let end = self.offset + (frame::HEADER_BYTES + payload_bytes) as u64;
        self.offset > HEADER_BYTES as u64 && end > self.capacity
    }

    /// The last record in the inactive file. The engine must flush it before that file is reused.
    pub(crate) fn inactive_last_seq(&self) -> u64 {
        self.files[1 - self.active].last_seq
    }

    pub(crate) fn switch_file(&mut self) {
        self.active = 1 - self.active;
        self.offset = 0;
    }

    /// Appends a record durably and returns its sequence number. `engine_flushed` goes into the header if this record
    /// starts a file.
    pub(crate) fn append(
        &mut self,
        payload: &impl prost::Message,
        engine_flushed: u64,
    ) -> Result<u64, StoreError> {
        let seq = self.next_seq;
        let offset = self.offset;
        self.buffer.clear();
        if offset == 0 {
            let newest = self.files[0].generation.max(self.files[1].generation);
            self.files[self.active].generation = newest + 1;
            let header = JournalHeader {
                generation: newest + 1,
                first_seq: seq,
                engine_flushed,
            };
            self.buffer.extend_from_slice(&header.encode());
        }
        frame::write(&mut self.buffer, seq, payload)?;

        let JournalFile { file, path, .. } = &self.files[self.active];
        file.write_all_at(&self.buffer, offset)
            .map_err(StoreError::io("write", path))?;
        file.sync_data().map_err(StoreError::io("sync", path))?;

        self.files[self.active].last_seq = seq;
        self.offset = offset + self.buffer.len() as u64;
        self.next_seq += 1;
        self.buffer.shrink_to(frame::RETAINED_BUFFER_BYTES);
        Ok(seq)
    }
}
