//! What this node has taken over from pools' nodes, in `moved/` of the directory for copies. All of it blocks.
//!
//! Checkpoints are named by their manifest's hash, because a requeued job asks for them under its own id.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_object_store::outputs::{ArchiveQuery, ArchiveReader, OutputArchives};
use berth_object_store::{StoreClient, StoreError, StoreErrorKind};
use berth_types::outputs::MOVED_RETENTION_MS;
use berth_types::{CheckpointRecord, StoreCredentials, StoreOwner, StoreUrl};
use sha2::{Digest, Sha256};

use crate::checkpoint::files;
use crate::clock::wall_ms;
use crate::config::CopyConfig;
use crate::task::{directories, mounts};

#[derive(Debug)]
pub(crate) struct MovedOutputs {
    copies_dir: PathBuf,
    reserve_bytes: u64,
}

impl MovedOutputs {
    pub(crate) fn new(config: &CopyConfig) -> io::Result<Self> {
        Ok(Self {
            copies_dir: config.dir.canonicalize()?,
            // The reserve is meant for tasks' output, so a disk that is full of copies still takes some.
            reserve_bytes: config.reserve / 2,
        })
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.copies_dir.join("moved").join(name)
    }

    pub(super) fn archives(&self) -> Result<OutputArchives, StoreError> {
        let dir = StoreUrl::parse(&self.dir("outputs").to_string_lossy())?;
        let credentials = StoreCredentials {
            owner: StoreOwner::Site,
            ..StoreCredentials::default()
        };
        Ok(OutputArchives {
            store: StoreClient::open(&dir, &credentials)?,
            dir,
        })
    }

    /// The error is a message for the user.
    pub(crate) fn read(&self, query: &ArchiveQuery) -> Result<ArchiveReader, String> {
        self.archives()
            .and_then(|archives| archives.read(query))
            .map_err(|error| match error.kind {
                StoreErrorKind::NotFound => {
                    "this task's output has expired, or was not saved".to_owned()
                }
                _ => error.to_string(),
            })
    }

    pub(super) fn check_room(&self) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.copies_dir)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < self.reserve_bytes {
            return Err(io::Error::other(
                "the receiving node has no room (see `copies.reserve`)",
            ));
        }
        Ok(())
    }

    /// Where a checkpoint is, if it was moved here.
    pub(crate) fn checkpoint_dir(&self, record: &CheckpointRecord) -> PathBuf {
        // Hashed again, since the text comes from another node.
        self.dir("checkpoints").join(files::hex(&Sha256::digest(
            record.manifest_sha256.as_bytes(),
        )))
    }

    /// Links the files of a local copy, which the leader may drop at any moment.
    pub(super) fn keep_checkpoint(&self, copy: &CheckpointRecord) -> io::Result<()> {
        let dir = self.checkpoint_dir(copy);
        let partial = dir.with_extension("part");
        directories::ensure_dir(&self.dir("checkpoints"), directories::MODE_PRIVATE)?;
        directories::remove(&partial)?;
        mounts::link_tree(Path::new(&copy.path), &partial)?;
        // A copy is renamed before its files are deleted, so it was whole if it is still there.
        std::fs::metadata(&copy.path)?;
        directories::walk(&partial, &mut |path, _| File::open(path)?.sync_all())?;
        std::fs::rename(&partial, &dir)?;
        berth_host::sync_dir(&self.dir("checkpoints"))
    }

    pub(super) fn expire(&self) {
        for dir in directories::entries(&self.dir("checkpoints")) {
            if let Ok(moved) = dir.metadata().and_then(|dir| dir.modified())
                && moved
                    .elapsed()
                    .is_ok_and(|age| age > Duration::from_millis(MOVED_RETENTION_MS))
                && let Err(error) = directories::remove(&dir)
            {
                tracing::warn!(%error, "an expired checkpoint of another node cannot be deleted");
            }
        }
        if self.dir("outputs").exists()
            && let Err(error) = self
                .archives()
                .and_then(|archives| archives.prune(wall_ms(), MOVED_RETENTION_MS, ..))
        {
            tracing::warn!(%error, "expired outputs of other nodes cannot be deleted");
        }
    }
}
