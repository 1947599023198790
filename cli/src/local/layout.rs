//! Which file of a local cluster lies where.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use berth_client::local_cluster::cluster_file;

use crate::failure::Failure;

/// In a cluster's directory: the keys of its secrets.
pub(crate) const SECRET_KEYS: &str = "secret-keys";

/// The mode of a directory that is its owner's alone.
pub(crate) const PRIVATE: u32 = 0o700;

/// Makes a directory that other accounts cannot enter, unless it is there.
pub(crate) fn make_private(dir: &Path) -> Result<(), Failure> {
    let made = DirBuilder::new().recursive(true).mode(PRIVATE).create(dir);
    made.map_err(|e| Failure::file(dir, e))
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
        if is_daemon && place.config().exists()
            || name == "gateway" && place.dir.join("address").exists()
        {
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

#[cfg(test)]
pub(crate) mod tests {
    use berth_client::local_cluster::{AgentEntry, Cluster, MasterEntry};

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

    fn save_example(dir: &Path) {
        for place in [master(dir, 1), agent(dir, "n1")] {
            std::fs::create_dir_all(place.data()).unwrap();
            std::fs::write(place.config(), "").unwrap();
        }
        example().save(dir).unwrap();
    }

    #[test]
    fn what_is_not_the_clusters_survives_a_purge() {
        let root = tempfile::tempdir().unwrap();
        for foreign in [None, Some("train.py"), Some("agent-notes")] {
            let dir = root.path().join("cluster");
            save_example(&dir);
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
}
