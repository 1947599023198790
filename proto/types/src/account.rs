//! Accounts: who a process is on its node.

use serde::{Deserialize, Serialize};

/// An account of the operating system, as a login gets it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
// The codec knows records by name, and the ledger has an `Account`.
#[serde(rename = "UnixAccount")]
pub struct Account {
    /// Its login name.
    pub name: String,
    /// Its user id.
    pub uid: u32,
    /// Its primary group.
    pub gid: u32,
    /// All its groups.
    pub groups: Vec<u32>,
    /// Its home directory.
    pub home: String,
    /// Its login shell.
    pub shell: String,
}
