//! Creates a master's data directory for a new cluster from a backup.
//!
//! All new masters are restored from the same backup with the same member list, so they agree from the start. Their
//! Raft term is far ahead of the old cluster's, so that agents accept their directives.

mod stored;
mod uploads;

use std::fs;
use std::path::{Path, PathBuf};

use berth_raft::{Membership, PersistBatch, RaftSnapshot};
use berth_raft_store::{StoreBackend, StoreError, StoreOptions};
use berth_state::codec::{self, CodecError};
use berth_state::{State, query};
use berth_tls::{CertAuthority, SealingKeys, TlsError};
use berth_types::{MasterId, MasterInfo, StoreUrl};
use thiserror::Error;

use crate::MasterConfig;
use stored::StoredBackup;

#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// A file, or the URL of a backup or of its store.
    pub backup: PathBuf,
    /// Has the keys of the store and of the secrets.
    pub config: Option<MasterConfig>,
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
    /// The backup that was used, if it came from a store.
    pub url: Option<StoreUrl>,
    /// What was skipped, or is still missing.
    pub warnings: Vec<String>,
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
    /// Finding or downloading a backup failed.
    #[error(transparent)]
    Download(#[from] anyhow::Error),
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
    let mut warnings = Vec::new();
    // Holds the downloaded file until the end.
    let scratch;
    let mut stored = None;
    if let Some(url) = stored::store_url(&options.backup)? {
        scratch = berth_host::private_temp_dir("berth-restore-")
            .map_err(|e| io_error(&std::env::temp_dir(), e))?;
        let config = options.config.as_ref();
        stored = Some(stored::fetch(&url, config, scratch.path(), &mut warnings)?);
    }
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

    let mut restored = build_data_dir(options, stored.as_ref(), &staging).inspect_err(|_| {
        let _ = fs::remove_dir_all(&staging);
    })?;
    fs::rename(&staging, &options.data_dir).map_err(|e| io_error(&options.data_dir, e))?;
    restored.warnings.append(&mut warnings);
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

/// Counts the secrets that a master with `config` could not decrypt.
fn unreadable_secrets(config: &MasterConfig, state: &State) -> Result<usize, TlsError> {
    let authority = config
        .tls_dir
        .as_deref()
        .map(CertAuthority::load)
        .transpose()?;
    let keys = SealingKeys::load(config.users.secret_keys.as_deref(), authority.as_ref())?;
    let unreadable = state.secrets.values().filter(|secret| {
        keys.open(&secret.user, &secret.name, &secret.sealed)
            .is_none()
    });
    Ok(unreadable.count())
}

fn key_warning(config: &MasterConfig, state: &State) -> Option<String> {
    let problem = match unreadable_secrets(config, state) {
        Ok(0) => return None,
        Ok(count) => format!("this master's keys cannot decrypt {count} of the secrets"),
        Err(error) => berth_tls::describe_failure(&error),
    };
    Some(format!(
        "{problem}; put the old cluster's `tls_dir` and `secret_keys` in place before the master starts"
    ))
}

fn build_data_dir(
    options: &RestoreOptions,
    stored: Option<&StoredBackup>,
    dir: &Path,
) -> Result<RestoreSummary, RestoreError> {
    let store_options = StoreOptions::new(options.id.0);
    let voters = Membership::from_voters(options.masters.iter().map(|(id, _)| id.0));
    berth_raft_store::restore(
        stored.map_or(&options.backup, |stored| &stored.file),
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

    let mut warnings = Vec::new();
    if let Some(stored) = stored {
        warnings = uploads::download(&stored.series, &state, dir)?;
    } else if !query::referenced_uploads(&state).is_empty() {
        let target = options.data_dir.display();
        warnings.push(format!(
            "a backup file has no uploads; copy `uploads/` from an old data directory into {target}"
        ));
    }
    if let Some(config) = &options.config {
        warnings.extend(key_warning(config, &state));
    }
    Ok(RestoreSummary {
        jobs: state.jobs.len(),
        finished: state.finished,
        index: backup_index,
        next_job: state.next_job,
        url: stored.map(|stored| stored.url.clone()),
        warnings,
    })
}
