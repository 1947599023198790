//! The file `berth.acked`, which records how far this member has acknowledged the log.
//!
//! The file is written after each durable write, so it never overstates. That write is not synced, so it may lag after
//! a power cut. A journal that ends before the recorded position has lost data that other members rely on.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use berth_raft::PeerId;

use crate::{StoreError, block, file};

pub(crate) const FILE_NAME: &str = "berth.acked";
const MAGIC: &[u8; 8] = b"brthackd";

/// The file has two slots that are written alternately, so that a torn write leaves one intact.
const SLOT_BYTES: usize = block::BLOCK_BYTES;

/// The acknowledged position.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Acked {
    /// Number of the last journal record that is durable.
    pub(crate) seq: u64,
    /// Term, vote and last index as of `seq`. Recovery must arrive at the same values.
    pub(crate) term: u64,
    pub(crate) vote: u64,
    pub(crate) last_index: u64,
}

impl Acked {
    fn encode(&self) -> [u8; SLOT_BYTES] {
        block::encode(MAGIC, &[self.seq, self.term, self.vote, self.last_index])
    }

    fn decode(slot: &[u8]) -> Option<Acked> {
        let [seq, term, vote, last_index] = block::decode::<4>(MAGIC, slot)?;
        Some(Acked {
            seq,
            term,
            vote,
            last_index,
        })
    }
}

#[derive(Debug)]
pub(crate) struct AckedFile {
    file: File,
    path: PathBuf,
    next_slot: u64,
}

impl AckedFile {
    /// Creates the file for a new store.
    pub(crate) fn create(dir: &Path) -> Result<(), StoreError> {
        let slot = Acked::default().encode();
        file::write_atomically(&dir.join(FILE_NAME), &[&slot, &slot])
    }

    /// Opens the file of an existing store.
    pub(crate) fn open(dir: &Path, member: PeerId) -> Result<(AckedFile, Acked), StoreError> {
        let path = dir.join(FILE_NAME);
        let corrupt = |reason: &str| StoreError::corrupt(reason, &path, member);
        let bytes = file::read_if_exists(&path)?
            .ok_or_else(|| corrupt("the record of what was acknowledged is missing"))?;
        let slots: Vec<Option<Acked>> = bytes.chunks(SLOT_BYTES).map(Acked::decode).collect();
        if bytes.len() != 2 * SLOT_BYTES || slots.iter().all(Option::is_none) {
            return Err(corrupt(
                "the record of what was acknowledged is torn or empty",
            ));
        }
        let newest = slots
            .iter()
            .flatten()
            .max_by_key(|a| a.seq)
            .copied()
            .unwrap_or_default();
        // The next write must not overwrite the only copy of the newest position.
        let next_slot = if slots[0] == Some(newest) { 1 } else { 0 };
        let file = OpenOptions::new()
            .write(true)
            .open(&path)
            .map_err(StoreError::io("open", &path))?;
        let acked_file = AckedFile {
            file,
            path,
            next_slot,
        };
        Ok((acked_file, newest))
    }

    /// Records a new position without syncing it.
    pub(crate) fn write(&mut self, acked: &Acked) -> Result<(), StoreError> {
        self.file
            .write_all_at(&acked.encode(), self.next_slot * SLOT_BYTES as u64)
            .map_err(StoreError::io("write", &self.path))?;
        self.next_slot ^= 1;
        Ok(())
    }

    /// Makes the newest position durable.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.file
            .sync_data()
            .map_err(StoreError::io("sync", &self.path))
    }
}
