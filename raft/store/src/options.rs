//! Settings of a store.

use berth_raft::PeerId;

use crate::{StoreError, journal};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StoreBackend {
    /// redb 4, the default, which needs no second copy of its data.
    #[default]
    Redb,
    /// sled 0.34 for the log, rebuilt at every start.
    Sled,
}

impl StoreBackend {
    /// The name used in configuration files.
    pub fn name(self) -> &'static str {
        match self {
            StoreBackend::Sled => "sled",
            StoreBackend::Redb => "redb",
        }
    }
}

impl std::str::FromStr for StoreBackend {
    type Err = String;

    fn from_str(s: &str) -> Result<StoreBackend, String> {
        match s {
            "sled" => Ok(StoreBackend::Sled),
            "redb" => Ok(StoreBackend::Redb),
            other => Err(format!("unknown storage `{other}`; use redb or sled")),
        }
    }
}

#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// The member that owns the directory. Recorded at creation and checked at every start.
    pub member: PeerId,
    /// The cluster id, if known. Checked only if both the directory and the caller have one.
    pub cluster: Option<String>,
    /// Size of the engine's page cache. It can be small: the log is read only at start-up, and the kernel caches the
    /// history.
    pub cache_bytes: u64,
    /// Size of each of the two journals. A journal is reused once the engine has flushed what it holds.
    pub journal_bytes: u64,
}

impl StoreOptions {
    /// Default settings for a member.
    pub fn new(member: PeerId) -> StoreOptions {
        StoreOptions {
            member,
            cluster: None,
            cache_bytes: 4 << 20,
            journal_bytes: 8 << 20,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), StoreError> {
        let invalid = |reason: &str| Err(StoreError::Invalid(reason.to_owned()));
        if self.member == 0 {
            return invalid("a member id is never 0");
        }
        if self.journal_bytes < journal::MIN_FILE_BYTES {
            return invalid("a journal must have at least 4096 bytes");
        }
        if let Some(cluster) = &self.cluster
            && (cluster.is_empty() || cluster.contains('\n'))
        {
            return invalid("a cluster id must be one line of text");
        }
        Ok(())
    }
}
