//! Errors of the store.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use berth_raft::PeerId;

/// Why the store could not be opened or written. After a failed write a replica must stop, because acknowledged data
/// may be lost.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot {operation} {}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Acknowledged data is missing or altered. This member must not vote again.
    #[error("the store is damaged: {reason} ({}); repair it from another master: {repair}", path.display())]
    Corrupt {
        reason: String,
        path: PathBuf,
        /// The command that replaces this master.
        repair: String,
    },
    /// The directory belongs to another member, cluster, backend or format version.
    #[error("{} belongs to another store: {reason}", path.display())]
    Mismatch { reason: String, path: PathBuf },
    #[error("storage engine: {operation}: {message}")]
    Engine {
        operation: &'static str,
        message: String,
    },
    #[error("{} is not a usable backup: {reason}", path.display())]
    Backup { reason: String, path: PathBuf },
    /// The target directory of a restore is not empty.
    #[error("{} is not empty", path.display())]
    NotEmpty { path: PathBuf },
    /// The arguments are invalid.
    #[error("{0}")]
    Invalid(String),
    /// An earlier operation failed, and nothing has been written since.
    #[error("the store has failed before: {0}")]
    Failed(String),
}

impl StoreError {
    pub(crate) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
        let path = path.to_owned();
        move |source| StoreError::Io {
            operation,
            path,
            source,
        }
    }

    pub(crate) fn engine(operation: &'static str, cause: impl Display) -> StoreError {
        let message = cause.to_string();
        StoreError::Engine { operation, message }
    }

    pub(crate) fn corrupt(reason: impl Into<String>, path: &Path, member: PeerId) -> StoreError {
        StoreError::Corrupt {
            reason: reason.into(),
            path: path.to_owned(),
            repair: format!("berth masters replace {member}"),
        }
    }
}
