//! What the reader of job files is told of this host.

#[cfg(test)]
mod laws;

use std::io;
use std::path::{Path, PathBuf};

use berth_job::launchers::Launchers;
use berth_job::{Files, NoFiles};
use jiff::tz::TimeZone;

/// Where an operator's own launchers are.
const SITE_LAUNCHERS: &str = "/etc/berth/launchers";

/// The files of this host.
pub(crate) struct LocalFiles;

impl Files for LocalFiles {
    fn read(&self, path: &Path) -> io::Result<String> {
        berth_job::jobfile::decode(&std::fs::read(path)?)
            .map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
    }

    fn list(&self, directory: &Path) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    /// The host's own rules are kept up to date; a container may have none.
    fn time_zone(&self, name: &str) -> Option<TimeZone> {
        TimeZone::get(name).ok().or_else(|| NoFiles.time_zone(name))
    }
}

/// The user's own, the site's, and those that come with Berth.
pub(crate) fn launchers() -> Launchers {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let home = set("XDG_CONFIG_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(Path::new(&set("HOME")?).join(".config")));
    let own = home.map(|home| home.join("berth/launchers"));
    Launchers::new(own.into_iter().chain([SITE_LAUNCHERS.into()]).collect())
}
