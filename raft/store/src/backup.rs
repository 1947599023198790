//! Writes a cluster's state to one backup file, and restores a new store from it.
//!
//! ```text
//! magic | length, checksum of the header | header | snapshot | history rows ... | checksum of the whole file
//! ```

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::Path;

use berth_host::AtomicFile;
use berth_raft::{HardState, Membership, PersistBatch, RaftSnapshot, SnapshotMeta};
use bytes::{Buf, Bytes};
use prost::Message;

use crate::open::open_store;
use crate::options::{StoreBackend, StoreOptions};
use crate::record::SnapshotRecord;
use crate::{HistoryRecord, HistoryStore, LogStore, StoreError, file};

const MAGIC: &[u8; 8] = b"brthbkp1";
const MAGIC_WITHOUT_VERSION: &[u8] = b"brthbkp";

/// A restored cluster starts this many terms later, so that whatever the old one did after the backup counts as older:
/// agents refuse directives of an older term.
const TERM_LEAP: u64 = 1_000;

/// A header has only a name, a membership and a few numbers.
const MAX_HEADER_BYTES: u32 = 1 << 20;

/// History rows read or written at a time.
const HISTORY_CHUNK: usize = 1_000;

#[derive(Clone, PartialEq, Message)]
struct BackupHeader {
    #[prost(string, tag = "1")]
    cluster: String,
    #[prost(uint64, tag = "2")]
    created_unix_ms: u64,
    #[prost(message, optional, tag = "3")]
    snapshot: Option<SnapshotRecord>,
    #[prost(uint64, tag = "4")]
    snapshot_bytes: u64,
    #[prost(uint64, tag = "5")]
    history_count: u64,
}

#[derive(Clone, PartialEq, Message)]
struct HistoryRow {
    #[prost(uint64, tag = "1")]
    seq: u64,
    #[prost(uint64, tag = "2")]
    job: u64,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupInfo {
    pub cluster: String,
    /// Creation time, as supplied by the caller.
    pub created_unix_ms: u64,
    /// Log position and membership of the snapshot.
    pub meta: SnapshotMeta,
    /// Number of finished-job records.
    pub history_count: u64,
    /// Size of the file.
    pub bytes: u64,
}

/// Atomically and durably writes a backup of `snapshot` and `history`. If jobs may finish meanwhile, `history` must be
/// a view that hides them.
pub fn backup(
    path: &Path,
    cluster: &str,
    created_unix_ms: u64,
    snapshot: &RaftSnapshot,
    history: &dyn HistoryStore,
) -> Result<BackupInfo, StoreError> {
    let mut file = AtomicFile::create(path).map_err(StoreError::io("create", path))?;
    let info = write_backup(&mut file, path, cluster, created_unix_ms, snapshot, history)?;
    file.finish().map_err(StoreError::io("write", path))?;
    Ok(info)
}

/// Like [`backup`], but into a stream, which `path` names in errors.
pub fn write_backup(
    out: &mut dyn Write,
    path: &Path,
    cluster: &str,
    created_unix_ms: u64,
    snapshot: &RaftSnapshot,
    history: &dyn HistoryStore,
) -> Result<BackupInfo, StoreError> {
    let last_seq = history.last_seq();
    let header = BackupHeader {
        cluster: cluster.to_owned(),
        created_unix_ms,
        snapshot: Some(SnapshotRecord::from(&snapshot.meta)),
        snapshot_bytes: snapshot.data.len() as u64,
        history_count: history.count(),
    };
    let mut out = ChecksumWriter {
        out: BufWriter::new(out),
        crc: crc32fast::Hasher::new(),
        bytes: 0,
        path,
    };

    let encoded = header.encode_to_vec();
    out.write(MAGIC)?;
    out.write(&(encoded.len() as u32).to_le_bytes())?;
    out.write(&crc32fast::hash(&encoded).to_le_bytes())?;
    out.write(&encoded)?;
    out.write(&snapshot.data)?;
    let written = write_history(&mut out, history, last_seq)?;
    if written != header.history_count {
        return Err(StoreError::engine("read", "the history is not complete"));
    }
    Ok(backup_info(header, out.finish()?))
}

fn backup_info(header: BackupHeader, bytes: u64) -> BackupInfo {
    BackupInfo {
        cluster: header.cluster,
        created_unix_ms: header.created_unix_ms,
        meta: header.snapshot.unwrap_or_default().into(),
        history_count: header.history_count,
        bytes,
    }
}

/// Writes the records up to `last_seq`, and returns their number.
fn write_history(
    out: &mut ChecksumWriter<'_>,
    history: &dyn HistoryStore,
    last_seq: Option<u64>,
) -> Result<u64, StoreError> {
    let Some(last_seq) = last_seq else {
        return Ok(0);
    };
    let mut from = 0;
    let mut count = 0;
    loop {
        let rows = history.scan(from, HISTORY_CHUNK, false)?;
        for (seq, job, data) in rows.iter().filter(|(seq, _, _)| *seq <= last_seq) {
            let row = HistoryRow {
                seq: *seq,
                job: *job,
                data: data.clone(),
            };
            out.write(&row.encode_length_delimited_to_vec())?;
            count += 1;
        }
        match rows.last() {
            Some((seq, _, _)) if *seq < last_seq => from = seq + 1,
            Some(_) | None => return Ok(count),
        }
    }
}

struct ChecksumWriter<'a> {
    out: BufWriter<&'a mut dyn Write>,
    crc: crc32fast::Hasher,
    bytes: u64,
    path: &'a Path,
}

impl ChecksumWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.crc.update(bytes);
        self.bytes += bytes.len() as u64;
        self.out
            .write_all(bytes)
            .map_err(StoreError::io("write", self.path))
    }

    /// Appends the checksum, and returns the size.
    fn finish(mut self) -> Result<u64, StoreError> {
        let crc = self.crc.clone().finalize();
        self.write(&crc.to_le_bytes())?;
        self.out
            .flush()
            .map_err(StoreError::io("write", self.path))?;
        Ok(self.bytes)
    }
}

/// A backup that has been read and checked.
struct BackupContents {
    header: BackupHeader,
    /// The snapshot's payload.
    data: Bytes,
    history: Vec<HistoryRecord>,
    /// Size of the file.
    bytes: u64,
}

/// Verifies a whole backup and returns its summary.
///
/// # Errors
/// [`StoreError::Backup`] if the file is corrupt, truncated or not a backup.
pub fn read_backup_info(path: &Path) -> Result<BackupInfo, StoreError> {
    let backup = read(path)?;
    Ok(backup_info(backup.header, backup.bytes))
}

/// Verifies a whole backup and returns its summary, the encoded state and the history, oldest first.
///
/// # Errors
/// [`StoreError::Backup`] if the file is corrupt, truncated or not a backup.
pub fn read_backup(path: &Path) -> Result<(BackupInfo, Bytes, Vec<HistoryRecord>), StoreError> {
    let backup = read(path)?;
    let info = backup_info(backup.header, backup.bytes);
    Ok((info, backup.data, backup.history))
}

fn read(path: &Path) -> Result<BackupContents, StoreError> {
    let unusable = |reason: &str| StoreError::Backup {
        reason: reason.to_owned(),
        path: path.to_owned(),
    };
    let to_store_error = |error: io::Error| match error.kind() {
        ErrorKind::NotFound => unusable("there is no such file"),
        ErrorKind::InvalidData => unusable("it is damaged or cut short"),
        _ => StoreError::io("read", path)(error),
    };
    let mut reader = BackupReader {
        file: BufReader::new(File::open(path).map_err(to_store_error)?),
        crc: crc32fast::Hasher::new(),
        bytes: 0,
    };
    let magic = reader
        .read_up_to(MAGIC.len() as u64)
        .map_err(to_store_error)?;
    if magic.len() < MAGIC.len() || !magic.starts_with(MAGIC_WITHOUT_VERSION) {
        return Err(unusable("it is not a backup of berth"));
    }
    if !magic.starts_with(MAGIC) {
        return Err(unusable("it was written by an unknown version of berth"));
    }
    reader.read_contents().map_err(to_store_error)
}

/// Reads only the lengths that earlier fields declare, so that an unrelated file is rejected at once, whatever its
/// size.
struct BackupReader {
    file: BufReader<File>,
    crc: crc32fast::Hasher,
    bytes: u64,
}

/// Fails with `InvalidData`, which `read` reports as a damaged backup.
fn require(is_intact: bool) -> io::Result<()> {
    if is_intact {
        Ok(())
    } else {
        Err(ErrorKind::InvalidData.into())
    }
}

impl BackupReader {
    fn read_up_to(&mut self, length: u64) -> io::Result<Bytes> {
        // The length is untrusted, so cap the initial allocation.
        let mut part = Vec::with_capacity(length.min(1 << 20) as usize);
        self.bytes += (&mut self.file).take(length).read_to_end(&mut part)? as u64;
        self.crc.update(&part);
        Ok(part.into())
    }

    fn read_exact(&mut self, length: u64) -> io::Result<Bytes> {
        let part = self.read_up_to(length)?;
        require(part.len() as u64 == length)?;
        Ok(part)
    }

    fn read_row(&mut self) -> io::Result<HistoryRecord> {
        // A varint has at most ten bytes, and ends with the first whose high bit is clear.
        let mut varint: Vec<u8> = Vec::new();
        while varint.len() < 10 && varint.last().is_none_or(|byte| byte & 0x80 != 0) {
            varint.push(self.read_exact(1)?.get_u8());
        }
        let length = prost::decode_length_delimiter(varint.as_slice())?;
        let row = HistoryRow::decode(self.read_exact(length as u64)?)?;
        Ok((row.seq, row.job, row.data))
    }

    /// Reads everything after the magic.
    fn read_contents(mut self) -> io::Result<BackupContents> {
        let header_bytes = self.read_exact(4)?.get_u32_le();
        let header_crc = self.read_exact(4)?.get_u32_le();
        require(header_bytes <= MAX_HEADER_BYTES)?;
        let encoded = self.read_exact(header_bytes.into())?;
        require(crc32fast::hash(&encoded) == header_crc)?;
        let header = BackupHeader::decode(encoded)?;
        require(header.snapshot.is_some())?;

        let data = self.read_exact(header.snapshot_bytes)?;
        let rows = (0..header.history_count).map(|_| self.read_row());
        let history = rows.collect::<io::Result<_>>()?;

        let crc = self.crc.clone().finalize();
        require(self.read_exact(4)?.get_u32_le() == crc)?;
        let trailing = self.read_up_to(1)?;
        require(trailing.is_empty())?;
        Ok(BackupContents {
            header,
            data,
            history,
            bytes: self.bytes,
        })
    }
}

/// Creates a store in `dir` from a backup, for a cluster of `membership`. Every voter restores the same file with the
/// same membership, so they agree from the start. The new term is far ahead of the backup's, so nothing that the old
/// cluster did later counts as newer.
///
/// # Errors
/// [`StoreError::NotEmpty`] when there is anything in `dir`; [`StoreError::Backup`] for a file that cannot be used.
pub fn restore(
    path: &Path,
    dir: &Path,
    backend: StoreBackend,
    options: StoreOptions,
    membership: Membership,
) -> Result<BackupInfo, StoreError> {
    let backup = read(path)?;
    if !membership.learners.is_empty() || !membership.voters.contains(&options.member) {
        return Err(StoreError::Invalid(
            "a restored cluster must have only voters, including this member".into(),
        ));
    }
    if dir.exists() && !file::list_dir(dir)?.is_empty() {
        return Err(StoreError::NotEmpty {
            path: dir.to_owned(),
        });
    }

    let batch = initial_batch(&backup, membership);
    let (_, mut store, history) = open_store(dir, backend, &options)?;
    for chunk in backup.history.chunks(HISTORY_CHUNK) {
        history.append(chunk)?;
    }
    store.persist(&[batch])?;
    store.finish()?;
    Ok(backup_info(backup.header, backup.bytes))
}

/// The batch that installs the backup's snapshot as if it were the next log entry, written in a much later term.
fn initial_batch(backup: &BackupContents, membership: Membership) -> PersistBatch {
    let old: SnapshotMeta = backup.header.snapshot.clone().unwrap_or_default().into();
    let term = old.term + TERM_LEAP;
    let meta = SnapshotMeta {
        index: old.index + 1,
        term,
        membership: membership.clone(),
    };
    PersistBatch {
        number: 1,
        reset_log: true,
        hard_state: Some(HardState {
            term,
            vote: 0,
            commit: meta.index,
        }),
        membership: Some(membership),
        snapshot: Some(RaftSnapshot {
            meta,
            data: backup.data.clone(),
        }),
        must_sync: true,
        ..PersistBatch::default()
    }
}
