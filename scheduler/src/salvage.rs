//! Makes a backup from the data directory of a stopped master, for a cluster that cannot elect a leader any more.
//!
//! The whole log is replayed, not only what this master knew to be committed: a client may have been told of a commit
//! that this follower had not yet heard of.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use berth_raft::{RaftSnapshot, SnapshotMeta};
use berth_raft_store::{BackupInfo, StoreError, StoreOptions, read_backend, read_member_id};
use berth_state::State;
use berth_state::apply::apply;
use berth_state::codec::{self, CodecError};
use thiserror::Error;

use crate::history;
use crate::service::backup::HistoryPrefix;

#[derive(Debug, Error)]
pub enum SalvageError {
    /// The directory has no store, or one that never had a leader.
    #[error("{0} holds no cluster's data; name a master's `data_dir`")]
    Empty(PathBuf),
    /// Opening a store writes to it, and files created by another user would be unreadable to the master.
    #[error("{dir} belongs to uid {uid}; run this as that user, for example with `sudo -u berth`")]
    OtherOwner { dir: PathBuf, uid: u32 },
    /// The store is damaged or in use, or the file cannot be written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The snapshot or a log entry cannot be decoded.
    #[error("the data cannot be read; is this binary too old?")]
    Codec(#[from] CodecError),
}

/// Replays the log in `dir`, and writes the state and history to a backup file. An error leaves no file.
pub fn salvage(dir: &Path, file: &Path) -> Result<BackupInfo, SalvageError> {
    if let Ok(uid) = dir.metadata().map(|metadata| metadata.uid())
        && uid != rustix::process::geteuid().as_raw()
    {
        let dir = dir.to_owned();
        return Err(SalvageError::OtherOwner { dir, uid });
    }
    let (Some(backend), Some(member)) = (read_backend(dir)?, read_member_id(dir)?) else {
        return Err(SalvageError::Empty(dir.to_owned()));
    };
    let (recovered, _log, stored) =
        berth_raft_store::open(dir, backend, StoreOptions::new(member))?;

    let (mut state, snapshot_index) = match &recovered.snapshot {
        Some(snapshot) => (codec::decode_state(&snapshot.data)?, snapshot.meta.index),
        None => (State::new(), 0),
    };
    let mut finished = Vec::new();
    let entries = recovered.entries.iter();
    // Empty entries, such as the one that opens a leader's term, carry no commands.
    for entry in entries.filter(|entry| entry.index > snapshot_index && !entry.data.is_empty()) {
        let applied = apply(&mut state, entry.index, &codec::decode_entry(&entry.data)?);
        let layout = codec::layout(state.cluster_version);
        for job in &applied.finished {
            finished.push(history::encode_record(job, layout));
        }
    }
    // A cluster gets its id from its first leader.
    if state.cluster_id == 0 {
        return Err(SalvageError::Empty(dir.to_owned()));
    }

    let snapshot = RaftSnapshot {
        meta: SnapshotMeta {
            index: recovered.last_index(),
            term: recovered.hard_state.term,
            membership: recovered.membership.clone(),
        },
        data: codec::encode_state(&state),
    };
    let history = HistoryPrefix::followed_by(stored, finished);
    let cluster = format!("{:016x}", state.cluster_id);
    let now_ms = berth_tls::now_ms();
    berth_raft_store::backup(file, &cluster, now_ms, &snapshot, &history).map_err(Into::into)
}
