//! Creates a master's data directory for a new cluster from a backup.
//!
//! All new masters are restored from the same backup with the same member list, so they agree from the start. Their
//! Raft term is far ahead of the old cluster's, so that agents accept their directives.

use std::fs;
use std::path::{Path, PathBuf};

use berth_raft::{Membership, PersistBatch, RaftSnapshot};
use berth_raft_store::{StoreBackend, StoreError, StoreOptions};
use berth_state::codec::{self, CodecError};
use berth_types::{MasterId, MasterInfo};
use thiserror::Error;

#[derive(Clone, Debug)]
pub struct RestoreOptions {
    pub backup: PathBuf,
    /// The directory to create; must not exist or be empty.
    pub data_dir: PathBuf,
    /// The master that will use the directory.
    pub id: MasterId,
    /// All masters of the new cluster.
    pub masters: Vec<(MasterId, MasterInfo)>,
    pub backend: StoreBackend,
    /// How many job ids to skip: more than were issued after the backup.
    pub bump: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreSummary {
    /// Number of unfinished jobs.
    pub jobs: usize,
    /// Number of finished jobs.
    pub finished: u64,
    /// Log index at which the backup was taken.
    pub index: u64,
    /// Id of the next job.
    pub next_job: u64,
}

#[derive(Debug, Error)]
pub enum RestoreError {
    /// The list of masters is invalid.
    #[error("{0}")]
    Masters(String),
    #[error("{path} is not empty; name a new directory")]
    NotEmpty { path: PathBuf },
    /// Reading the backup or writing the new store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the state in the backup cannot be read")]
    State(#[from] CodecError),
    #[error("cannot make {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// Creates the data directory atomically: an error leaves no partial directory behind.
pub fn restore(options: &RestoreOptions) -> Result<RestoreSummary, RestoreError> {
    check_masters(options)?;
    let io_error = |path: &Path, source| RestoreError::Io {
        path: path.to_owned(),
        source,
    };
    if options.data_dir.exists() {
        // Succeeds on an empty directory only.
        fs::remove_dir(&options.data_dir).map_err(|_| RestoreError::NotEmpty {
            path: options.data_dir.clone(),
        })?;
    }

    // Build under another name, and rename at the end. An interrupted restore may have left that directory behind.
    let mut staging = options.data_dir.clone().into_os_string();
    staging.push(".restoring");
    let staging = PathBuf::from(staging);
    if staging.exists() {
        fs::remove_dir_all(&staging).map_err(|e| io_error(&staging, e))?;
    }
    if let Some(parent) = options.data_dir.parent() {
        fs::create_dir_all(parent).map_err(|e| io_error(parent, e))?;
    }

    let restored = build_data_dir(options, &staging).inspect_err(|_| {
        let _ = fs::remove_dir_all(&staging);
    })?;
    fs::rename(&staging, &options.data_dir).map_err(|e| io_error(&options.data_dir, e))?;
    Ok(restored)
}

fn check_masters(options: &RestoreOptions) -> Result<(), RestoreError> {
    let masters = &options.masters;
    if !masters.iter().any(|(id, _)| *id == options.id) {
        let text = format!(
            "master {} is not among the masters of the new cluster",
            options.id
        );
        return Err(RestoreError::Masters(text));
    }
    for (index, (id, info)) in masters.iter().enumerate() {
        if id.0 == 0 || masters[..index].iter().any(|(other, _)| other == id) {
            return Err(RestoreError::Masters(format!(
                "master {id} is listed twice, or is 0"
            )));
        }
        // Allow other hosts here. Only the daemon knows whether TLS is configured.
        let has_tls = true;
        if let Err((message, hint)) = crate::config::check_master_address(&info.address, has_tls) {
            return Err(RestoreError::Masters(format!("{message}; {hint}")));
        }
    }
    Ok(())
}

fn build_data_dir(options: &RestoreOptions, dir: &Path) -> Result<RestoreSummary, RestoreError> {
    let store_options = StoreOptions::new(options.id.0);
    let voters = Membership::from_voters(options.masters.iter().map(|(id, _)| id.0));
    berth_raft_store::restore(
        &options.backup,
        dir,
        options.backend,
        store_options.clone(),
        voters,
    )?;
    let (recovered, mut store, _history) =
        berth_raft_store::open(dir, options.backend, store_options)?;

    let no_state = || StoreError::Invalid("the backup holds no state".to_owned());
    let RaftSnapshot { mut meta, data } = recovered.snapshot.ok_or_else(no_state)?;
    let mut state = codec::decode_state(&data)?;
    // Replace the old cluster's members with the new ones.
    state.masters = options.masters.iter().cloned().collect();
    state.restore(options.bump);

    // The store's restore put its snapshot one index after the backup's. The edited state supersedes it at the next.
    let backup_index = meta.index - 1;
    meta.index += 1;
    let mut hard_state = recovered.hard_state;
    hard_state.commit = meta.index;
    store.persist(&[PersistBatch {
        number: 1,
        reset_log: true,
        hard_state: Some(hard_state),
        membership: Some(meta.membership.clone()),
        snapshot: Some(RaftSnapshot {
            meta,
            data: codec::encode_state(&state),
        }),
        must_sync: true,
        ..PersistBatch::default()
    }])?;
    Ok(RestoreSummary {
        jobs: state.jobs.len(),
        finished: state.finished,
        index: backup_index,
        next_job: state.next_job,
    })
}
