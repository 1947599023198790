//! The Unix account that a task runs as.

use serde::{Deserialize, Serialize};

/// A Unix account, with the attributes that a login would get.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
// The codec identifies records by name, so this must not become `Account`, which is a ledger record.
#[serde(rename = "UnixAccount")]
pub struct UnixAccount {
    pub name: String,
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    /// All groups that the user belongs to.
    pub groups: Vec<u32>,
    pub home: String,
    pub shell: String,
}
