//! The marker file `berth.format`, which names a store's owner and format. It is written last during creation, so its
//! presence proves that the store was once complete.

use std::path::Path;

use berth_raft::PeerId;

use crate::options::{StoreBackend, StoreOptions};
use crate::{StoreError, file};

pub(crate) const FILE_NAME: &str = "berth.format";
/// Stands for the cluster id in the marker until the id is known.
const UNKNOWN_CLUSTER: &str = "-";

/// The current on-disk format. sled's format 1 kept everything in sled's own files, and is migrated on opening.
fn format_version(backend: StoreBackend) -> u32 {
    match backend {
        StoreBackend::Sled => 2,
        StoreBackend::Redb => 1,
    }
}

/// Returns the backend of the store in `dir`, or `None` if its marker is missing or unreadable.
pub fn read_backend(dir: &Path) -> Result<Option<StoreBackend>, StoreError> {
    read_field(dir, "backend ")
}

/// Returns the member that owns the store in `dir`, or `None` if its marker is missing or unreadable.
pub fn read_member_id(dir: &Path) -> Result<Option<PeerId>, StoreError> {
    read_field(dir, "member ")
}

/// Reads one line of the marker without verifying the checksum, which `StoreIdentity::check` does on opening.
fn read_field<T: std::str::FromStr>(dir: &Path, prefix: &str) -> Result<Option<T>, StoreError> {
    let marker = file::read_if_exists(&dir.join(FILE_NAME))?.unwrap_or_default();
    let text = String::from_utf8_lossy(&marker);
    let value = text.lines().find_map(|l| l.strip_prefix(prefix));
    Ok(value.and_then(|value| value.parse().ok()))
}

fn checksum_line(body: &str) -> String {
    format!("crc32 {:08x}\n", crc32fast::hash(body.as_bytes()))
}

/// The contents of the marker file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoreIdentity {
    pub(crate) member: PeerId,
    pub(crate) cluster: Option<String>,
    pub(crate) backend: StoreBackend,
    pub(crate) version: u32,
}

impl StoreIdentity {
    pub(crate) fn new(options: &StoreOptions, backend: StoreBackend) -> StoreIdentity {
        StoreIdentity {
            member: options.member,
            cluster: options.cluster.clone(),
            backend,
            version: format_version(backend),
        }
    }

    /// Writes the marker, durably.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), StoreError> {
        let body = self.body();
        let checksum = checksum_line(&body);
        file::write_atomically(
            &dir.join(FILE_NAME),
            &[body.as_bytes(), checksum.as_bytes()],
        )
    }

    fn body(&self) -> String {
        let cluster = self.cluster.as_deref().unwrap_or(UNKNOWN_CLUSTER);
        format!(
            "berth-raft-store {}\nmember {}\ncluster {cluster}\nbackend {}\n",
            self.version,
            self.member,
            self.backend.name()
        )
    }

    /// Parses a marker, or says why it is corrupt.
    fn parse(bytes: &[u8]) -> Result<StoreIdentity, &'static str> {
        let text = str::from_utf8(bytes).map_err(|_| "the format file is not text")?;
        let (body, checksum) = text.split_at(text.rfind("crc32 ").unwrap_or(0));
        if checksum != checksum_line(body) {
            return Err("the format file is torn or empty");
        }
        let field = |name: &str| {
            body.lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
        };
        let version = field("berth-raft-store ").and_then(|text| text.parse().ok());
        let member = field("member ").and_then(|text| text.parse().ok());
        let backend = field("backend ").and_then(|text| text.parse().ok());
        Ok(StoreIdentity {
            version: version.ok_or("no version")?,
            member: member.ok_or("no member id")?,
            backend: backend.ok_or("no backend")?,
            cluster: field("cluster ")
                .filter(|id| *id != UNKNOWN_CLUSTER)
                .map(str::to_owned),
        })
    }

    /// Reads the marker and compares it with what the caller expects; `None` if there is no store.
    pub(crate) fn check(&self, dir: &Path) -> Result<Option<StoreIdentity>, StoreError> {
        let path = dir.join(FILE_NAME);
        let Some(bytes) = file::read_if_exists(&path)? else {
            return Ok(None);
        };
        let stored = StoreIdentity::parse(&bytes)
            .map_err(|reason| StoreError::corrupt(reason, &path, self.member))?;
        match self.describe_mismatch(&stored) {
            Some(reason) => Err(StoreError::Mismatch {
                reason,
                path: dir.to_owned(),
            }),
            None => Ok(Some(stored)),
        }
    }

    fn describe_mismatch(&self, stored: &StoreIdentity) -> Option<String> {
        let max_version = format_version(stored.backend);
        if !(1..=max_version).contains(&stored.version) {
            return Some(format!(
                "format {}, and this version of berth reads up to {max_version}: upgrade it",
                stored.version
            ));
        }
        if stored.member != self.member {
            return Some(format!(
                "it is member {}, not {}",
                stored.member, self.member
            ));
        }
        if stored.backend != self.backend {
            return Some(format!(
                "it was made by {}, not {}",
                stored.backend.name(),
                self.backend.name()
            ));
        }
        match (&stored.cluster, &self.cluster) {
            (Some(actual), Some(expected)) if actual != expected => {
                Some(format!("it belongs to cluster {actual}, not {expected}"))
            }
            _ => None,
        }
    }
}
