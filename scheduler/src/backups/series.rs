//! One cluster's backups in a store. All calls block.

use std::collections::BTreeSet;
use std::path::Path;

use berth_object_store::{StoreClient, StoreError};
use berth_types::StoreUrl;

use super::names::{BACKUP_SUFFIX, BackupName};
use super::schedule::kept_backups;
use crate::chunk_store::is_chunk_path;
use crate::config::BackupRetention;
use crate::service::backup::BackupWriter;

const CHUNK_LIST_SUFFIX: &str = ".chunks";
const MAX_CHUNK_LIST_BYTES: u64 = 1 << 30;
/// An unfinished multipart upload of this age is a dead leader's.
const ABANDONED_AFTER_MS: u64 = 86_400_000;

#[derive(Clone)]
pub(crate) struct BackupSeries {
    pub(crate) store: StoreClient,
    pub(crate) url: StoreUrl,
}

/// The objects of a series that Berth has written.
#[derive(Default)]
pub(crate) struct SeriesListing {
    pub(crate) backups: BTreeSet<BackupName>,
    pub(super) chunk_lists: BTreeSet<BackupName>,
    /// Paths within the series.
    pub(super) chunks: BTreeSet<String>,
}

impl BackupSeries {
    pub(crate) fn backup_url(&self, name: BackupName) -> Result<StoreUrl, StoreError> {
        Ok(self.url.join(&format!("{name}{BACKUP_SUFFIX}"))?)
    }

    fn chunk_list_url(&self, name: BackupName) -> Result<StoreUrl, StoreError> {
        Ok(self.url.join(&format!("{name}{CHUNK_LIST_SUFFIX}"))?)
    }

    pub(crate) fn list(&self) -> Result<SeriesListing, StoreError> {
        let mut listing = SeriesListing::default();
        for object in self.store.list(&self.url) {
            let path = object?.path;
            if let Some(name) = BackupName::parse(&path, BACKUP_SUFFIX) {
                listing.backups.insert(name);
            } else if let Some(name) = BackupName::parse(&path, CHUNK_LIST_SUFFIX) {
                listing.chunk_lists.insert(name);
            } else if is_chunk_path(&path) {
                listing.chunks.insert(path);
            }
        }
        Ok(listing)
    }

    /// Uses no temporary file, which could fill the disk of the Raft log.
    pub(super) fn write_backup(
        &self,
        name: BackupName,
        backup: &BackupWriter,
    ) -> anyhow::Result<()> {
        let mut object = self.store.writer(&self.backup_url(name)?)?;
        backup.write(&mut object, Path::new("the backup"))?;
        object.finish()?;
        Ok(())
    }

    pub(super) fn write_chunk_list(
        &self,
        name: BackupName,
        paths: &BTreeSet<String>,
    ) -> Result<(), StoreError> {
        let lines: Vec<&str> = paths.iter().map(String::as_str).collect();
        self.store
            .put(&self.chunk_list_url(name)?, lines.join("\n").as_bytes())
    }

    /// Deletes the backups that `newest` has displaced, and then the chunks that only they needed. `listing` is from
    /// before `newest` was made, so a deposed leader deletes nothing that its successor wrote.
    pub(super) fn prune(
        &self,
        mut listing: SeriesListing,
        newest: BackupName,
        retention: BackupRetention,
    ) -> Result<(), StoreError> {
        listing.backups.insert(newest);
        let kept = kept_backups(&listing.backups, retention);
        let mut expired = Vec::new();
        for name in listing.backups.difference(&kept) {
            expired.push(self.backup_url(*name)?);
        }
        self.store.delete(&expired)?;

        let mut unused = Vec::new();
        for name in listing.chunk_lists.difference(&kept) {
            unused.push(self.chunk_list_url(*name)?);
        }
        for path in self.unused_chunks(listing.chunks, &kept)? {
            unused.push(self.url.join(&path)?);
        }
        self.store.delete(&unused)?;
        let abandoned_ms = newest.created_ms().saturating_sub(ABANDONED_AFTER_MS);
        self.store.abort_uploads(&self.url, abandoned_ms)?;
        Ok(())
    }

    fn unused_chunks(
        &self,
        mut chunks: BTreeSet<String>,
        kept: &BTreeSet<BackupName>,
    ) -> Result<BTreeSet<String>, StoreError> {
        for name in kept.iter().rev() {
            if chunks.is_empty() {
                break;
            }
            let list = match self
                .store
                .get(&self.chunk_list_url(*name)?, MAX_CHUNK_LIST_BYTES)
            {
                Ok(list) => list,
                // Its leader stopped before writing the list, so this backup may need any chunk.
                Err(error) if error.is_damage() => return Ok(BTreeSet::new()),
                Err(error) => return Err(error),
            };
            for path in String::from_utf8_lossy(&list).lines() {
                chunks.remove(path);
            }
        }
        Ok(chunks)
    }
}
