//! Secrets: values that a user keeps with the masters, for that user's tasks.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::job::MAX_NAME_LEN;
use crate::{JobId, ValidationError};

/// Large enough for a cloud provider's key file, which has a few kilobytes.
pub const MAX_SECRET_BYTES: usize = 16 << 10;

/// A secret's value, encrypted or in plaintext. Its `Debug` output is redacted.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretValue(pub Vec<u8>);

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// An encrypted secret, as masters store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedSecret {
    pub user: String,
    pub name: String,
    /// Encrypted with a key that is not in the log.
    pub sealed: SecretValue,
    /// When the user last set the value.
    pub set_ms: u64,
}

/// The script and environment of a batch job, as masters keep them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedScript {
    pub job: JobId,
    /// The job's owner, to whom the encryption is bound.
    pub user: String,
    /// Encrypted, if the cluster has a key.
    pub sealed: SecretValue,
}

/// Sets or deletes a secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretChange {
    pub user: String,
    pub name: String,
    /// The new value; `None` deletes the secret.
    pub sealed: Option<SecretValue>,
    /// For re-encryption: the stored value under the older key. The change is dropped if it does not match, because
    /// the user has set another value meanwhile.
    pub replaces: Option<SecretValue>,
}

/// A secret for a task. It stays encrypted until it leaves the master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSecret {
    pub name: String,
    /// The value, or why it is unavailable.
    pub value: Result<SecretValue, String>,
}

/// Validates a name that becomes part of an environment variable's name.
pub fn variable_name_error(field: &str, name: &str) -> Option<ValidationError> {
    let is_valid = (1..=MAX_NAME_LEN).contains(&name.len())
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_valid {
        return None;
    }
    // If the user wrote `NAME=value`, keep the value out of the error message.
    let shown = match name.split_once('=') {
        Some((variable, _)) => format!("{variable}=…"),
        None => name.to_owned(),
    };
    let problem = format!("`{}` is no name of a variable", shown.escape_debug());
    let hint = format!("up to {MAX_NAME_LEN} letters, digits and `_`, and no digit first");
    Some(ValidationError::new(field, problem, hint))
}

pub(crate) fn validate_variable_name(field: &str, name: &str, errors: &mut Vec<ValidationError>) {
    if let Some(error) = variable_name_error(field, name) {
        errors.push(error);
    }
}
