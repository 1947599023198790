//! A synced record of every change to the log's keys, from which an engine can be rebuilt.
//!
//! Each file is named `changes-NUMBER` after its first record. Records are numbered consecutively and checksummed. Only
//! the unsynced end of the last file may be torn. A file is deleted once it holds no live key.

use std::collections::{BTreeMap, HashMap};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use berth_raft::PeerId;
use bytes::Bytes;
use prost::Message;

use crate::engine::KeyChange;
use crate::{StoreError, file, frame};

const PREFIX: &str = "changes-";

/// A new file is started when the current one reaches this size.
const ROTATE_BYTES: u64 = 16 << 20;

/// Changes that were made together.
#[derive(Clone, PartialEq, Message)]
struct ChangeSet {
    #[prost(message, repeated, tag = "1")]
    changes: Vec<ChangeRecord>,
}

#[derive(Clone, PartialEq, Message)]
struct ChangeRecord {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    /// `None` removes the key.
    #[prost(bytes = "vec", optional, tag = "2")]
    value: Option<Vec<u8>>,
}

/// Tracks which file holds the current value of each key. Files are identified by their first sequence number.
#[derive(Debug, Default)]
struct LiveKeys {
    file_by_key: HashMap<Vec<u8>, u64>,
    count_by_file: BTreeMap<u64, u64>,
}

impl LiveKeys {
    fn record(&mut self, set: &ChangeSet, file: u64) {
        for change in &set.changes {
            let old_file = if change.value.is_some() {
                *self.count_by_file.entry(file).or_default() += 1;
                self.file_by_key.insert(change.key.clone(), file)
            } else {
                self.file_by_key.remove(&change.key)
            };
            if let Some(count) = old_file.and_then(|old| self.count_by_file.get_mut(&old)) {
                *count -= 1;
            }
        }
    }

    fn is_obsolete(&self, file: u64) -> bool {
        self.count_by_file
            .get(&file)
            .is_none_or(|count| *count == 0)
    }
}

/// A changelog that is open for appending.
#[derive(Debug)]
pub(crate) struct Changelog {
    dir: PathBuf,
    /// The first sequence number of each file, oldest first. Never empty.
    files: Vec<u64>,
    /// The newest file.
    file: File,
    path: PathBuf,
    /// Offset in `file` at which the last complete record ends.
    end: u64,
    /// Whether bytes follow `end`. They must be truncated before the next append.
    is_torn: bool,
    next_seq: u64,
    is_synced: bool,
    live: LiveKeys,
    buffer: Vec<u8>,
}

/// Deletes all changelog files, after an interrupted creation or migration.
pub(crate) fn remove(dir: &Path) -> Result<(), StoreError> {
    for name in file::list_dir(dir)? {
        if name.starts_with(PREFIX) {
            file::remove_if_exists(&dir.join(name))?;
        }
    }
    Ok(())
}

impl Changelog {
    pub(crate) fn create(dir: &Path) -> Result<Changelog, StoreError> {
        let (file, path) = create_file(dir, 1)?;
        Ok(Changelog {
            dir: dir.to_owned(),
            files: vec![1],
            file,
            path,
            end: 0,
            is_torn: false,
            next_seq: 1,
            is_synced: true,
            live: LiveKeys::default(),
            buffer: Vec::new(),
        })
    }

    /// Replays all changes through `apply` in order, and opens the changelog for appending. Writes nothing.
    pub(crate) fn open(
        dir: &Path,
        member: PeerId,
        apply: &mut dyn FnMut(Vec<KeyChange>) -> Result<(), StoreError>,
    ) -> Result<Changelog, StoreError> {
        let names = file::list_dir(dir)?;
        let mut files: Vec<u64> = names
            .iter()
            .filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok())
            .collect();
        files.sort_unstable();
        let last = *files.last().ok_or_else(|| {
            let reason = format!("the files {PREFIX}* are missing");
            StoreError::corrupt(reason, dir, member)
        })?;

        let mut live = LiveKeys::default();
        let mut end = FileEnd::default();
        for (i, &first_seq) in files.iter().enumerate() {
            let path = file_path(dir, first_seq);
            end = read_file(&path, first_seq, member, &mut |set| {
                live.record(&set, first_seq);
                apply(set.changes.into_iter().map(|c| (c.key, c.value)).collect())
            })?;
            // Each file must end where the next one starts.
            if files.get(i + 1).is_some_and(|next| *next != end.next_seq) {
                let reason = format!("change {} is unreadable", end.next_seq);
                return Err(StoreError::corrupt(reason, &path, member));
            }
        }

        let path = file_path(dir, last);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(StoreError::io("open", &path))?;
        Ok(Changelog {
            dir: dir.to_owned(),
            files,
            file,
            path,
            end: end.offset,
            is_torn: end.is_torn,
            next_seq: end.next_seq,
            // The previous process may have been killed before it synced the records that were just read.
            is_synced: false,
            live,
            buffer: Vec::new(),
        })
    }

    /// Appends changes. They are durable after the next [`Changelog::sync`].
    pub(crate) fn append(&mut self, changes: &[KeyChange]) -> Result<(), StoreError> {
        let changes = changes.iter().map(|(key, value)| ChangeRecord {
            key: key.clone(),
            value: value.clone(),
        });
        let set = ChangeSet {
            changes: changes.collect(),
        };
        if self.is_torn {
            self.file
                .set_len(self.end)
                .and_then(|()| self.file.sync_all())
                .map_err(StoreError::io("cut", &self.path))?;
            self.is_torn = false;
        }
        if self.end >= ROTATE_BYTES {
            self.rotate()?;
        }

        self.buffer.clear();
        frame::write(&mut self.buffer, self.next_seq, &set)?;
        self.file
            .write_all_at(&self.buffer, self.end)
            .map_err(StoreError::io("write", &self.path))?;
        self.end += self.buffer.len() as u64;
        self.buffer.shrink_to(frame::RETAINED_BUFFER_BYTES);
        self.next_seq += 1;
        self.is_synced = false;
        let newest_file = self.files.last().copied().unwrap_or_default();
        self.live.record(&set, newest_file);
        Ok(())
    }

    /// Starts a new file and deletes obsolete ones.
    fn rotate(&mut self) -> Result<(), StoreError> {
        // Sync the current file first, because only the last file may be torn.
        self.sync()?;
        (self.file, self.path) = create_file(&self.dir, self.next_seq)?;
        self.end = 0;
        self.files.push(self.next_seq);
        // Delete oldest first and sync each deletion, or a crash could resurrect a removed key from an older file.
        while self.files.len() > 1 && self.live.is_obsolete(self.files[0]) {
            let first_seq = self.files.remove(0);
            self.live.count_by_file.remove(&first_seq);
            file::remove_if_exists(&file_path(&self.dir, first_seq))?;
            file::sync_dir(&self.dir)?;
        }
        Ok(())
    }

    /// Makes everything appended so far durable.
    pub(crate) fn sync(&mut self) -> Result<(), StoreError> {
        if !self.is_synced {
            self.file
                .sync_data()
                .map_err(StoreError::io("sync", &self.path))?;
            self.is_synced = true;
        }
        Ok(())
    }
}

/// The position after the last complete record of a file.
#[derive(Debug, Default)]
struct FileEnd {
    offset: u64,
    next_seq: u64,
    /// Whether more bytes follow `offset`.
    is_torn: bool,
}

fn read_file(
    path: &Path,
    first_seq: u64,
    member: PeerId,
    visit: &mut dyn FnMut(ChangeSet) -> Result<(), StoreError>,
) -> Result<FileEnd, StoreError> {
    let bytes = file::read_if_exists(path)?
        .ok_or_else(|| StoreError::corrupt("a change log file is missing", path, member))?;
    let bytes = Bytes::from(bytes);
    let mut offset = 0;
    let mut next_seq = first_seq;
    while let Some(record) = frame::read(&bytes, offset).filter(|r| r.seq == next_seq) {
        offset += record.size_bytes();
        next_seq += 1;
        let set = ChangeSet::decode(record.payload)
            .map_err(|_| StoreError::corrupt("a change log record is invalid", path, member))?;
        visit(set)?;
    }
    Ok(FileEnd {
        offset: offset as u64,
        next_seq,
        is_torn: offset < bytes.len(),
    })
}

fn file_path(dir: &Path, first_seq: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{first_seq:012}"))
}

fn create_file(dir: &Path, first_seq: u64) -> Result<(File, PathBuf), StoreError> {
    let path = file_path(dir, first_seq);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(&path)
        .map_err(StoreError::io("create", &path))?;
    file::sync_dir(dir)?;
    Ok((file, path))
}
