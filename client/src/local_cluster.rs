//! `cluster.toml`, which says what a cluster on this machine consists of, and where its masters listen.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::Error;

/// What a local cluster consists of; `cluster.toml` in its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// Its masters.
    #[serde(default)]
    pub masters: Vec<MasterEntry>,
    /// Its agents.
    #[serde(default)]
    pub agents: Vec<AgentEntry>,
}

/// A master of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MasterEntry {
    /// Its id.
    pub id: u64,
    /// `host:port`.
    pub address: String,
}

/// An agent of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentEntry {
    /// Its node's name.
    pub name: String,
}

/// Where a cluster's own file lies.
pub fn cluster_file(dir: &Path) -> PathBuf {
    dir.join("cluster.toml")
}

impl Cluster {
    /// True if `dir` holds a cluster.
    pub fn exists(dir: &Path) -> bool {
        cluster_file(dir).exists()
    }

    /// Reads what the cluster in `dir` consists of.
    pub fn load(dir: &Path) -> Result<Self, Error> {
        let path = cluster_file(dir);
        let text = std::fs::read_to_string(&path).map_err(|e| match e.kind() {
            std::io::ErrorKind::NotFound => Error::failed(
                format!("there is no cluster in {}", dir.display()),
                format!("start one with `berth up --dir {}`", dir.display()),
            ),
            _ => Error::file(&path, e),
        })?;
        toml::from_str(&text).map_err(|e| Error::failed(format!("{}: {e}", path.display()), ""))
    }

    /// Writes it, so that a reader sees the old or the new file and never half of one.
    pub fn save(&self, dir: &Path) -> Result<(), Error> {
        let text = toml::to_string(self).map_err(|e| Error::failed(e.to_string(), ""))?;
        let path = cluster_file(dir);
        berth_host::replace(&path, text.as_bytes()).map_err(|e| Error::file(&path, e))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn example() -> Cluster {
        Cluster {
            masters: vec![MasterEntry {
                id: 1,
                address: "127.0.0.1:7001".into(),
            }],
            agents: vec![AgentEntry { name: "n1".into() }],
        }
    }

    #[test]
    fn a_cluster_is_read_as_it_was_written() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!Cluster::exists(dir.path()));
        example().save(dir.path()).unwrap();
        assert_eq!(Cluster::load(dir.path()).unwrap(), example());
        let files = std::fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(files, 1, "no half-written file is left");
    }
}
