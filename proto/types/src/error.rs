//! The error that a refused call or command returns.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ValidationError;

/// Why a call failed; maps one to one to a gRPC status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiError {
    pub kind: ErrorKind,
    /// Machine-readable reason, upper case, such as `JOB_NOT_FOUND`. Stable.
    pub reason: String,
    /// Describes the problem.
    pub message: String,
    /// Suggests a fix.
    pub hint: String,
    /// Invalid fields, as path, problem and hint.
    pub fields: Vec<(String, String, String)>,
}

impl ApiError {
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

    /// An `InvalidArgument` error that lists all validation errors of a request.
    pub fn validation(reason: &str, errors: Vec<ValidationError>) -> Self {
        let messages: Vec<_> = errors.iter().map(ToString::to_string).collect();
        Self {
            kind: ErrorKind::InvalidArgument,
            reason: reason.to_owned(),
            message: messages.join("; "),
            hint: "correct the fields named and submit again".to_owned(),
            fields: errors
                .into_iter()
                .map(|error| (error.field, error.problem, error.hint))
                .collect(),
        }
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ApiError {}

/// Class of an [`ApiError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The request itself is invalid.
    InvalidArgument,
    /// The named object does not exist.
    NotFound,
    /// The request conflicts with an existing object, such as a master or an idempotency key with another payload.
    AlreadyExists,
    /// The operation is not allowed in the current state.
    FailedPrecondition,
    /// A limit is reached; try later.
    ResourceExhausted,
    /// There is no leader, or leadership changed during the call. Retry with the same idempotency key.
    Unavailable,
    /// An error in Berth itself.
    Internal,
    /// The caller's credentials are missing or no longer valid.
    Unauthenticated,
    /// The caller may not do this.
    PermissionDenied,
}
