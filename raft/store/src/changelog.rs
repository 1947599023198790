//! Every change of the log's keys, in files of Berth's own that are synced: what an engine is built from again.
//!
//! The files are called `changes-NUMBER`, after their first record. Records are numbered without gaps and carry checksums.
//! Only the end of the last file may be torn: what was synced lies before it. A file goes once nothing in it counts.

use std::collections::{BTreeMap, HashMap};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use berth_raft::PeerId;
use bytes::Bytes;
use prost::Message;

use crate::engine::Change;
use crate::{StoreError, file, frame};

/// A file is followed by the next one at this size.
const FILE_BYTES: u64 = 16 << 20;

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
    /// Absent: the key is removed.
    #[prost(bytes = "vec", optional, tag = "2")]
    value: Option<Vec<u8>>,
}

/// Which files still hold something of the present.
#[derive(Debug, Default)]
struct Live {
    file_of: HashMap<Vec<u8>, u64>,
    keys_in: BTreeMap<u64, u64>,
}

impl Live {
    fn note(&mut self, change: &ChangeRecord, file: u64) {
        let before = match &change.value {
            Some(_) => self.file_of.insert(change.key.clone(), file),
            None => self.file_of.remove(&change.key),
        };
        if let Some(keys) = before.and_then(|f| self.keys_in.get_mut(&f)) {
            *keys -= 1;
        }
        if change.value.is_some() {
            *self.keys_in.entry(file).or_default() += 1;
        }
    }

    /// Whether nothing in this file counts any more.
    fn is_over(&self, file: u64) -> bool {
        self.keys_in.get(&file).is_none_or(|keys| *keys == 0)
    }
}

/// The changes, open for appending.
#[derive(Debug)]
pub(crate) struct Changelog {
    dir: PathBuf,
    /// First records of all files, oldest first; never empty.
    files: Vec<u64>,
    /// The last of them.
    file: File,
    path: PathBuf,
    /// Where its last whole record ends.
    end: u64,
    /// Something lies behind that, which has to go before the next record.
    is_torn: bool,
    next: u64,
    is_synced: bool,
    live: Live,
    buffer: Vec<u8>,
}

const PREFIX: &str = "changes-";

/// Removes all changes, of a store whose making was cut short.
pub(crate) fn remove(dir: &Path) -> Result<(), StoreError> {
    for name in file::names_in(dir)? {
        if name.starts_with(PREFIX) {
            file::remove_if_exists(&dir.join(name))?;
        }
    }
    Ok(())
}

impl Changelog {
    /// Makes the first file.
    pub(crate) fn create(dir: &Path) -> Result<Changelog, StoreError> {
        let (file, path) = new_file(dir, 1)?;
        Ok(Changelog {
            dir: dir.to_owned(),
            files: vec![1],
            file,
            path,
            end: 0,
            is_torn: false,
            next: 1,
            is_synced: true,
            live: Live::default(),
            buffer: Vec::new(),
        })
    }

    /// Reads all changes, hands them out in the order in which they were made, and goes on after the last one. Nothing is written
    /// before the first append.
    pub(crate) fn open(
        dir: &Path,
        member: PeerId,
        make: &mut dyn FnMut(Vec<Change>) -> Result<(), StoreError>,
    ) -> Result<Changelog, StoreError> {
        let names = file::names_in(dir)?;
        let mut files: Vec<u64> = names
            .iter()
            .filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok())
            .collect();
        files.sort_unstable();
        let last = *files.last().ok_or_else(|| {
            let what = format!("the files {PREFIX}* are missing");
            StoreError::corrupt(what, dir, member)
        })?;
        let mut live = Live::default();
        let mut end = End::default();
        for (i, first) in files.iter().enumerate() {
            end = read(&path_of(dir, *first), *first, member, &mut |set| {
                set.changes.iter().for_each(|c| live.note(c, *first));
                make(set.changes.into_iter().map(|c| (c.key, c.value)).collect())
            })?;
            if files.get(i + 1).is_some_and(|next| *next != end.next) {
                let what = format!("change {} is unreadable", end.next);
                return Err(StoreError::corrupt(what, &path_of(dir, *first), member));
            }
        }
        let path = path_of(dir, last);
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
            end: end.at,
            is_torn: end.is_torn,
            next: end.next,
            is_synced: false,
            live,
            buffer: Vec::new(),
        })
    }

    /// Writes changes down. They are durable after the next [`Changelog::sync`].
    pub(crate) fn append(&mut self, changes: &[Change]) -> Result<(), StoreError> {
        let changes = changes.iter().map(|(key, value)| ChangeRecord {
            key: key.clone(),
            value: value.clone(),
        });
        let set = ChangeSet {
            changes: changes.collect(),
        };
        if self.is_torn {
            let io = StoreError::io("cut", &self.path);
            let cut = self
                .file
                .set_len(self.end)
                .and_then(|()| self.file.sync_all());
            cut.map_err(io)?;
            self.is_torn = false;
        }
        if self.end >= FILE_BYTES {
            self.begin_file()?;
        }
        self.buffer.clear();
        frame::write(&mut self.buffer, self.next, &set)?;
        self.file
            .write_all_at(&self.buffer, self.end)
            .map_err(StoreError::io("write", &self.path))?;
        self.end += self.buffer.len() as u64;
        self.buffer.shrink_to(1 << 20);
        self.next += 1;
        self.is_synced = false;
        let file = self.files.last().copied().unwrap_or_default();
        set.changes.iter().for_each(|c| self.live.note(c, file));
        Ok(())
    }

    /// Goes on in a new file, and removes those that hold nothing of the present.
    fn begin_file(&mut self) -> Result<(), StoreError> {
        // The one before must be whole: only the last one may be torn.
        self.sync()?;
        (self.file, self.path) = new_file(&self.dir, self.next)?;
        self.end = 0;
        self.files.push(self.next);
        // Oldest first, and each removal for itself: a removed key must not come back from a file before its removal.
        while self.files.len() > 1 && self.live.is_over(self.files[0]) {
            let first = self.files.remove(0);
            self.live.keys_in.remove(&first);
            file::remove_if_exists(&path_of(&self.dir, first))?;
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

/// Where the whole records of a file end.
#[derive(Debug, Default)]
struct End {
    at: u64,
    /// Number of the next record.
    next: u64,
    /// Something else lies behind them.
    is_torn: bool,
}

fn read(
    path: &Path,
    first: u64,
    member: PeerId,
    take: &mut dyn FnMut(ChangeSet) -> Result<(), StoreError>,
) -> Result<End, StoreError> {
    let bytes = file::read_if_exists(path)?
        .ok_or_else(|| StoreError::corrupt("a change log file is missing", path, member))?;
    let bytes = Bytes::from(bytes);
    let (mut at, mut next) = (0, first);
    while let Some(found) = frame::read(&bytes, at).filter(|r| r.seq == next) {
        at += found.bytes();
        next += 1;
        let set = ChangeSet::decode(found.payload);
        take(
            set.map_err(|_| StoreError::corrupt("a change log record is invalid", path, member))?,
        )?;
    }
    Ok(End {
        at: at as u64,
        next,
        is_torn: at < bytes.len(),
    })
}

fn path_of(dir: &Path, first: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{first:012}"))
}

fn new_file(dir: &Path, first: u64) -> Result<(File, PathBuf), StoreError> {
    let path = path_of(dir, first);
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
