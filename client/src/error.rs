//! What can go wrong for a client.

use std::path::PathBuf;

use berth_tls::TlsError;
use berth_types::{ApiError, ErrorKind};

/// Why a client could not do what it was asked. A `hint` says what to do, and is empty if nothing is known.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A master refused the call.
    #[error("{0}")]
    Api(Box<ApiError>),
    /// No master answered.
    #[error("no master answers at {}: {last}", addresses.join(", "))]
    Unreachable {
        /// Those that were tried.
        addresses: Vec<String>,
        /// What the last of them said.
        last: String,
        /// True if one of them is there but cannot answer.
        alive: bool,
    },
    /// A name means nothing, or several things.
    #[error("{what}")]
    NotFound {
        /// The name, and what it could mean.
        what: String,
        /// How to find the right one.
        hint: String,
    },
    /// The caller asks for something that makes no sense.
    #[error("{what}")]
    Invalid {
        /// The value at fault.
        what: String,
        /// What would be right.
        hint: String,
    },
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    File {
        /// The file, or the directory that was to hold it.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// Other input or output failed, that of the caller's sink included.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// Anything else.
    #[error("{what}")]
    Failed {
        /// What happened.
        what: String,
        /// What to do about it.
        hint: String,
    },
}

impl Error {
    pub(crate) fn failed(what: impl Into<String>, hint: impl Into<String>) -> Self {
        let (what, hint) = (what.into(), hint.into());
        Self::Failed { what, hint }
    }

    pub(crate) fn invalid(what: impl Into<String>, hint: impl Into<String>) -> Self {
        let (what, hint) = (what.into(), hint.into());
        Self::Invalid { what, hint }
    }

    pub(crate) fn file(path: impl Into<PathBuf>, source: std::io::Error) -> Self {
        let path = path.into();
        Self::File { path, source }
    }

    /// True if the call has reached no leader, or the leader not the node.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Unreachable { .. }) || self.is_refusal(ErrorKind::Unavailable)
    }

    /// True if a master refused the call with an error of this kind.
    pub fn is_refusal(&self, kind: ErrorKind) -> bool {
        matches!(self, Self::Api(error) if error.kind == kind)
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        Self::Api(Box::new(error))
    }
}

impl From<berth_proto::DecodeError> for Error {
    fn from(error: berth_proto::DecodeError) -> Self {
        Error::from(ApiError::new(
            ErrorKind::Internal,
            "MALFORMED_ANSWER",
            format!("the master's answer makes no sense: {error}"),
            "client and master may be of different versions",
        ))
    }
}

impl From<TlsError> for Error {
    fn from(error: TlsError) -> Self {
        match error {
            TlsError::Call(error) => Error::Api(error),
            TlsError::Connect { address, why } => Error::Unreachable {
                addresses: vec![address],
                last: why,
                alive: false,
            },
            TlsError::Token(_) => {
                let hint = "ask an admin for a new one: `berth token create`";
                Error::invalid(error.to_string(), hint)
            }
            other => {
                let source = std::error::Error::source(&other);
                let why = source.map(|s| format!(": {s}")).unwrap_or_default();
                Error::failed(
                    format!("{other}{why}"),
                    "docs/operate/security.md explains the files",
                )
            }
        }
    }
}
