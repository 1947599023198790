//! Which file of a local cluster lies where, and `cluster.toml`, which says what the cluster consists of.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// In a cluster's directory: the keys of its secrets.
pub(crate) const SECRET_KEYS: &str = "secret-keys";

/// What a local cluster consists of; `cluster.toml` in its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Cluster {
    /// Its masters.
    #[serde(default)]
    pub(crate) masters: Vec<MasterEntry>,
    /// Its agents.
    #[serde(default)]
    pub(crate) agents: Vec<AgentEntry>,
}

/// A master of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MasterEntry {
    /// Its id.
    pub(crate) id: u64,
    /// `host:port`.
    pub(crate) address: String,
}

/// An agent of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AgentEntry {
    /// Its node's name.
    pub(crate) name: String,
}

/// The files of one daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// Its directory.
    pub(crate) dir: PathBuf,
}

impl Place {
    /// Its configuration.
    pub(crate) fn config(&self) -> PathBuf {
        self.dir.join("config.toml")
    }

    /// Where it keeps what it must not forget.
    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// What it says.
    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Its pid and start time.
    pub(crate) fn pid(&self) -> PathBuf {
        self.dir.join("pid")
    }
}

/// Where a cluster's own file lies.
fn cluster_file(dir: &Path) -> PathBuf {
    dir.join("cluster.toml")
}

/// The files of a master.
pub(crate) fn master(dir: &Path, id: u64) -> Place {
    Place {
        dir: dir.join(format!("master-{id}")),
    }
}

/// The files of an agent.
pub(crate) fn agent(dir: &Path, name: &str) -> Place {
    Place {
        dir: dir.join(format!("agent-{name}")),
    }
}

/// Deletes a directory with all in it. Datasets are read-only.
pub(crate) fn remove_tree(dir: &Path) -> std::io::Result<()> {
    std::fs::remove_dir_all(dir).or_else(|_| {
        let mut chmod = std::process::Command::new("chmod");
        chmod.args(["-R", "u+rwX", "--"]).arg(dir).output()?;
        std::fs::remove_dir_all(dir)
    })
}

/// Removes all files of a cluster that has ended, and the folder itself unless something else is in it.
pub(crate) fn purge(dir: &Path) -> Result<(), Failure> {
    // `.` itself cannot be removed by that name.
    let dir = &dir.canonicalize().map_err(|e| Failure::file(dir, e))?;
    let entries = std::fs::read_dir(dir).map_err(|e| Failure::file(dir, e))?;
    for entry in entries {
        let place = Place {
            dir: entry.map_err(|e| Failure::file(dir, e))?.path(),
        };
        let name = place.dir.file_name().unwrap_or_default();
        let name = name.to_string_lossy();
        // Those of masters that were replaced, too.
        let is_daemon = name.starts_with("master-") || name.starts_with("agent-");
        if is_daemon && place.config().exists() {
            remove_tree(&place.dir).map_err(|e| Failure::file(&place.dir, e))?;
        }
    }
    // Clusters of 0.1.0 have none.
    let _ = std::fs::remove_file(dir.join(SECRET_KEYS));
    let file = cluster_file(dir);
    std::fs::remove_file(&file).map_err(|e| Failure::file(&file, e))?;
    match std::fs::remove_dir(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::DirectoryNotEmpty => {
            Err(Failure::file(dir, error))
        }
        _ => Ok(()),
    }
}

impl Cluster {
    /// True if `dir` holds a cluster.
    pub(crate) fn exists(dir: &Path) -> bool {
        cluster_file(dir).exists()
    }

    /// Reads what the cluster in `dir` consists of.
    pub(crate) fn load(dir: &Path) -> Result<Self, Failure> {
        let path = cluster_file(dir);
        let text = std::fs::read_to_string(&path).map_err(|e| match e.kind() {
            std::io::ErrorKind::NotFound => Failure::local(
                format!("there is no cluster in {}", dir.display()),
                format!("start one with `berth up --dir {}`", dir.display()),
            ),
            _ => Failure::file(&path, e),
        })?;
        toml::from_str(&text).map_err(|e| Failure::local(format!("{}: {e}", path.display()), ""))
    }

    /// Writes it, so that a reader sees the old or the new file and never half of one.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), Failure> {
        let text = toml::to_string(self).map_err(|e| Failure::local(e.to_string(), ""))?;
        let path = cluster_file(dir);
        berth_host::replace(&path, text.as_bytes()).map_err(|e| Failure::file(&path, e))
    }

    #[cfg(test)]
    fn save_all(&self, dir: &Path) {
        let masters = self.masters.iter().map(|m| master(dir, m.id));
        let agents = self.agents.iter().map(|a| agent(dir, &a.name));
        for place in masters.chain(agents) {
            std::fs::create_dir_all(place.data()).unwrap();
            std::fs::write(place.config(), "").unwrap();
        }
        self.save(dir).unwrap();
    }

    #[cfg(test)]
    pub(crate) fn example() -> Self {
        Self {
            masters: vec![MasterEntry {
                id: 1,
                address: "127.0.0.1:7001".into(),
            }],
            agents: vec![AgentEntry { name: "n1".into() }],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_the_clusters_survives_a_purge() {
        let root = tempfile::tempdir().unwrap();
        for foreign in [None, Some("train.py"), Some("agent-notes")] {
            let dir = root.path().join("cluster");
            Cluster::example().save_all(&dir);
            if let Some(name) = foreign {
                std::fs::write(dir.join(name), "mine").unwrap();
            }
            purge(&dir).unwrap();
            let left = std::fs::read_dir(&dir).into_iter().flatten();
            let left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
            assert_eq!(left, foreign.into_iter().collect::<Vec<_>>());
            assert_eq!(dir.exists(), foreign.is_some());
            let _ = std::fs::remove_dir_all(&dir);
        }
    }

    #[test]
    fn a_cluster_is_read_as_it_was_written() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!Cluster::exists(dir.path()));
        Cluster::example().save(dir.path()).unwrap();
        assert_eq!(Cluster::load(dir.path()).unwrap(), Cluster::example());
        let files = std::fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(files, 1, "no half-written file is left");
    }
}
