//! Simulates power cuts: afterwards, only the synced contents of a directory are sure to survive.
//!
//! Unsynced data is randomly lost, kept, or kept page by page, because a disk may reorder writes. A directory's entries
//! are lost or kept together, because file systems preserve their order. Needs no root, and works for anything that
//! calls the C library, including storage engines.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::shadow;

/// Unit of atomic writes.
const PAGE_BYTES: usize = 4_096;

/// A directory on a disk that may lose power.
#[derive(Debug)]
pub struct FaultyDisk {
    root: PathBuf,
    /// The directory with a copy of everything that has been synced.
    shadow: PathBuf,
}

/// What a power cut does to unsynced file contents or directory entries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteOutcome {
    Lost,
    Kept,
    /// Partly written. For directory entries, this is the same as `Kept`.
    Torn,
}

impl FaultyDisk {
    /// Creates a disk at `root`, whose current contents count as durable. `shadow` must be a separate directory on the
    /// same file system, used by this disk alone.
    pub fn new(root: &Path, shadow: &Path) -> io::Result<FaultyDisk> {
        fs::create_dir_all(root)?;
        let disk = FaultyDisk {
            root: root.to_owned(),
            shadow: shadow.to_owned(),
        };
        disk.sync_all()?;
        Ok(disk)
    }

    /// Routes the syncs of `command` to this disk. Fails if the shared library has not been built.
    pub fn attach_to(&self, command: &mut Command) -> io::Result<()> {
        command
            .env(crate::PRELOAD_ENV, crate::library_path()?)
            .env(shadow::DIR_ENV, &self.shadow)
            .env(shadow::HANG_MARKER_ENV, self.hang_marker());
        Ok(())
    }

    /// Like `attach_to`, but after `syncs` successful syncs, the next one ends the process as a power cut would.
    pub fn attach_with_sync_limit(&self, command: &mut Command, syncs: u32) -> io::Result<()> {
        command.env(shadow::SYNC_LIMIT_ENV, syncs.to_string());
        self.attach_to(command)
    }

    /// The file that exists while the disk hangs.
    fn hang_marker(&self) -> PathBuf {
        self.shadow.with_extension("hangs")
    }

    /// Blocks every sync until [`FaultyDisk::resume`].
    pub fn hang(&self) -> io::Result<()> {
        fs::write(self.hang_marker(), "")
    }

    /// Unblocks syncs. Fails if the disk is not hanging.
    pub fn resume(&self) -> io::Result<()> {
        fs::remove_file(self.hang_marker())
    }

    /// Makes the disk's current contents durable.
    fn sync_all(&self) -> io::Result<()> {
        if self.shadow.exists() {
            fs::remove_dir_all(&self.shadow)?;
        }
        fs::create_dir_all(&self.shadow)?;
        self.sync_tree(&self.root)
    }

    fn sync_tree(&self, dir: &Path) -> io::Result<()> {
        shadow::save_entries(&self.shadow, dir, &fs::metadata(dir)?)?;
        for entry in fs::read_dir(dir)? {
            let (path, metadata) = entry.and_then(|e| Ok((e.path(), e.metadata()?)))?;
            if metadata.is_dir() {
                self.sync_tree(&path)?;
            } else {
                shadow::save_contents(&self.shadow, &File::open(&path)?, &metadata)?;
            }
        }
        Ok(())
    }

    /// Cuts the power, and returns the number of files and directories that lost changes. No process may still be using
    /// the disk.
    pub fn cut_power(&self, seed: u64) -> io::Result<usize> {
        let mut cut = PowerCut {
            shadow: &self.shadow,
            live_paths: BTreeMap::new(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            changed: 0,
        };
        cut.index_tree(&self.root)?;
        let surviving = self.shadow.with_extension("left");
        if surviving.exists() {
            fs::remove_dir_all(&surviving)?;
        }
        let root = shadow::key(&fs::metadata(&self.root)?);
        cut.recover_dir(&root, &surviving)?;
        fs::remove_dir_all(&self.root)?;
        fs::rename(surviving, &self.root)?;
        self.sync_all()?;
        Ok(cut.changed)
    }
}

/// Builds the tree that survives a power cut, from the synced and the live one.
struct PowerCut<'a> {
    shadow: &'a Path,
    /// Paths that existed at the time of the cut, by shadow key.
    live_paths: BTreeMap<String, PathBuf>,
    rng: ChaCha8Rng,
    /// The number of files and directories that have lost changes so far.
    changed: usize,
}

impl PowerCut<'_> {
    fn index_tree(&mut self, dir: &Path) -> io::Result<()> {
        self.live_paths
            .insert(shadow::key(&fs::metadata(dir)?), dir.to_owned());
        for entry in fs::read_dir(dir)? {
            let (path, metadata) = entry.and_then(|e| Ok((e.path(), e.metadata()?)))?;
            if metadata.is_dir() {
                self.index_tree(&path)?;
            } else {
                self.live_paths.insert(shadow::key(&metadata), path);
            }
        }
        Ok(())
    }

    fn draw_outcome(&mut self) -> WriteOutcome {
        match self.rng.random_range(0..4) {
            0 | 1 => WriteOutcome::Lost,
            2 => WriteOutcome::Kept,
            _ => WriteOutcome::Torn,
        }
    }

    /// Writes what survives of a directory to `to`.
    fn recover_dir(&mut self, key: &str, to: &Path) -> io::Result<()> {
        fs::create_dir_all(to)?;
        // A directory that was never synced is empty.
        let synced = fs::read_to_string(self.shadow.join(key)).unwrap_or_default();
        let mut names: Vec<String> = synced.lines().map(str::to_owned).collect();
        names.sort();
        // A directory that has since been removed keeps its synced entries.
        if let Some(dir) = self.live_paths.get(key) {
            let mut current = Vec::new();
            for entry in fs::read_dir(dir)? {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                current.push(shadow::entry_line(&entry.metadata()?, &name));
            }
            current.sort();
            if names != current {
                if self.draw_outcome() == WriteOutcome::Lost {
                    self.changed += 1;
                } else {
                    names = current;
                }
            }
        }
        for line in names {
            // The format is that of `shadow::entry_line`.
            let mut parts = line.splitn(3, ' ');
            match (parts.next(), parts.next(), parts.next()) {
                (Some(key), Some("d"), Some(name)) => self.recover_dir(key, &to.join(name))?,
                (Some(key), Some(_), Some(name)) => self.recover_file(key, &to.join(name))?,
                _ => return Err(io::Error::other(format!("no name: {line}"))),
            }
        }
        Ok(())
    }

    /// Writes what survives of a file to `to`.
    fn recover_file(&mut self, key: &str, to: &Path) -> io::Result<()> {
        let synced = fs::read(self.shadow.join(key)).unwrap_or_default();
        let Some(path) = self.live_paths.get(key) else {
            return fs::write(to, synced);
        };
        let current = fs::read(path)?;
        let surviving = self.surviving_bytes(synced, &current);
        if surviving != current {
            self.changed += 1;
        }
        fs::write(to, surviving)
    }

    fn surviving_bytes(&mut self, synced: Vec<u8>, current: &[u8]) -> Vec<u8> {
        if synced == current {
            return synced;
        }
        match self.draw_outcome() {
            WriteOutcome::Lost => synced,
            WriteOutcome::Kept => current.to_vec(),
            WriteOutcome::Torn => self.tear(synced, current),
        }
    }

    /// Applies a random part of the change from `bytes` to `current`: the new length, and each page, independently.
    fn tear(&mut self, mut bytes: Vec<u8>, current: &[u8]) -> Vec<u8> {
        if self.rng.random() {
            // Unwritten pages read as zeros.
            bytes.resize(current.len(), 0);
        }
        for (page, new_page) in bytes.chunks_mut(PAGE_BYTES).zip(current.chunks(PAGE_BYTES)) {
            if self.rng.random() {
                let count = page.len().min(new_page.len());
                page[..count].copy_from_slice(&new_page[..count]);
            }
        }
        bytes
    }
}
