//! Secrets: values that a user keeps with the masters, for that user's tasks.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Fault;

/// Largest value: a key file of a cloud has a few kilobytes.
pub const MAX_SECRET_BYTES: usize = 16 << 10;

/// A secret's value, sealed or open. It cannot be printed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretValue(pub Vec<u8>);

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// A secret as masters keep it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedSecret {
    /// Whose it is.
    pub user: String,
    /// Its name.
    pub name: String,
    /// Encrypted under a key that the log does not have.
    pub sealed: SecretValue,
    /// When its user last set it.
    pub set_ms: u64,
}

/// The script and environment of a batch job, as masters keep them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedScript {
    /// The job.
    pub job: crate::JobId,
    /// Its owner, to whom the encryption is bound.
    pub user: String,
    /// Encrypted, if the cluster has a key.
    pub sealed: SecretValue,
}

/// A new value of a secret, or its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretChange {
    /// Whose it is.
    pub user: String,
    /// Its name.
    pub name: String,
    /// `None` deletes it.
    pub sealed: Option<SecretValue>,
    /// The same value under an older key. The change is dropped if the user has set another value meanwhile.
    pub replaces: Option<SecretValue>,
}

/// A secret on its way to a task: sealed until it leaves the master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSecret {
    /// Its name.
    pub name: String,
    /// Its value, or why there is none.
    pub value: Result<SecretValue, String>,
}

/// What is wrong with a name that becomes part of a variable's name.
pub fn variable_fault(field: &str, name: &str) -> Option<Fault> {
    let is_sound = (1..=crate::job::MAX_NAME_LEN).contains(&name.len())
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    // In `NAME=value`, the value must not be repeated.
    let shown = name
        .split_once('=')
        .map_or(name.to_owned(), |(name, _)| format!("{name}=…"));
    (!is_sound).then(|| {
        let what = format!("`{}` is no name of a variable", shown.escape_debug());
        Fault::new(
            field,
            what,
            "up to 128 letters, digits and `_`, and no digit first",
        )
    })
}
