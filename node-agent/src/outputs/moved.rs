//! What this node has taken over from pools' nodes, in `moved/` of the directory for copies. All of it blocks.
//!
//! Checkpoints are named by their manifest's hash, because a requeued job asks for them under its own id.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use berth_agent_core::retention::SpaceDemand;
use berth_object_store::outputs::{ArchiveQuery, ArchiveReader, OutputArchives};
use berth_object_store::{StoreClient, StoreError, StoreErrorKind};
use berth_types::{CheckpointRecord, JobId, StoreCredentials, StoreOwner, StoreUrl};
use sha2::{Digest, Sha256};

use crate::checkpoint::files;
use crate::config::CopyConfig;
use crate::retention::RetentionHandle;
use crate::task::{directories, mounts};

#[derive(Debug)]
pub(crate) struct MovedOutputs {
    copies_dir: PathBuf,
    reserve_bytes: u64,
    retention: RetentionHandle,
}

impl MovedOutputs {
    pub(crate) fn new(config: &CopyConfig, retention: RetentionHandle) -> io::Result<Self> {
        // A previous agent may have left a checkpoint half linked.
        for dir in directories::entries(&config.dir.join("moved/checkpoints")) {
            if dir.extension().is_some() {
                directories::remove(&dir)?;
            }
        }
        Ok(Self {
            retention,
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
        let demand = SpaceDemand {
            free_bytes: self.reserve_bytes,
            is_optional: true,
        };
        if !self.retention.ensure_room(&self.copies_dir, demand)? {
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

    pub(crate) fn outputs_of(&self, job: JobId) -> PathBuf {
        self.dir("outputs").join(format!("job-{job}"))
    }

    pub(crate) fn jobs_with_outputs(&self) -> impl Iterator<Item = JobId> + use<> {
        directories::entries(&self.dir("outputs")).filter_map(|dir| {
            dir.file_name()?
                .to_str()?
                .strip_prefix("job-")?
                .parse()
                .ok()
                .map(JobId)
        })
    }

    pub(crate) fn named_checkpoint(&self, name: &str) -> PathBuf {
        self.dir("checkpoints").join(name)
    }

    /// The checkpoints with wanted names, each with the job that wrote it.
    pub(crate) fn checkpoints(&self, is_wanted: &dyn Fn(&str) -> bool) -> Vec<(JobId, String)> {
        let describe = |dir: PathBuf| {
            let name = dir
                .file_name()?
                .to_str()
                .filter(|name| !name.contains('.') && is_wanted(name))?;
            let (_, manifest) = files::read_manifest(&dir, None).ok()?;
            Some((JobId(manifest.job), name.to_owned()))
        };
        directories::entries(&self.dir("checkpoints"))
            .filter_map(describe)
            .collect()
    }
}
