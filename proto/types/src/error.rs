//! The error that a refused call or command returns.

use serde::{Deserialize, Serialize};

use crate::Fault;

/// Why a call failed; maps one to one to a gRPC status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiError {
    /// Class of the error.
    pub kind: ErrorKind,
    /// Machine-readable reason, upper case, such as `JOB_NOT_FOUND`. Stable.
    pub reason: String,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub hint: String,
    /// The fields at fault: path, what is wrong, what would be right.
    pub fields: Vec<(String, String, String)>,
}

impl ApiError {
    /// An error of `kind`.
    pub fn new(
        kind: ErrorKind,
        reason: &str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            reason: reason.to_owned(),
            message: message.into(),
            hint: hint.into(),
            fields: Vec::new(),
        }
    }

    /// An error for every fault of a request.
    pub fn faults(reason: &str, faults: Vec<Fault>) -> Self {
        let message = faults
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("; ");
        let fields = faults
            .into_iter()
            .map(|f| (f.field, f.what, f.hint))
            .collect();
        let hint = "correct the fields named and submit again".to_owned();
        Self {
            kind: ErrorKind::InvalidArgument,
            reason: reason.to_owned(),
            message,
            hint,
            fields,
        }
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.message)
    }
}

impl std::error::Error for ApiError {}

/// Class of an [`ApiError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The request itself is wrong.
    InvalidArgument,
    /// What it names does not exist.
    NotFound,
    /// It contradicts what exists (a key used with another payload, a master that exists).
    AlreadyExists,
    /// Not in this state.
    FailedPrecondition,
    /// A limit is reached; try later.
    ResourceExhausted,
    /// No leader, leadership lost on the way; try again with the same key.
    Unavailable,
    /// Berth is at fault.
    Internal,
    /// The caller did not say who it is, or what says so is no longer good.
    Unauthenticated,
    /// The caller may not do this.
    PermissionDenied,
}
