//! What the reader of job files is told of this host.

#[cfg(test)]
mod proptests;

use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use berth_job::jobfile::{self, Document, Submitter};
use berth_job::launchers::Launchers;
use berth_job::{Files, NoFiles};
use berth_types::Workflow;
use jiff::tz::TimeZone;
use uuid::Uuid;

use crate::context::user_name;
use crate::failure::Failure;

/// Where an operator's own launchers are.
const SITE_LAUNCHERS: &str = "/etc/berth/launchers";

/// The files of this host.
pub struct LocalFiles;

impl Files for LocalFiles {
    fn read(&self, path: &Path) -> io::Result<String> {
        berth_job::jobfile::decode(&berth_host::read_small(path)?)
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
pub fn launchers() -> Launchers {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let home = set("XDG_CONFIG_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(Path::new(&set("HOME")?).join(".config")));
    let own = home.map(|home| home.join("berth/launchers"));
    Launchers::new(own.into_iter().chain([SITE_LAUNCHERS.into()]).collect())
}

/// What faults call the document that `berth run` makes.
pub const COMMAND_LINE: &str = "command line";

/// Reads the jobs of a parsed job file for this host and user, with `--set` applied.
pub fn read_document(
    mut document: Document,
    set: &[String],
    file: &str,
    (job_name, key): (String, Option<Uuid>),
    directory: PathBuf,
) -> Result<Workflow, Failure> {
    let wrong = |faults| Failure::JobFile {
        file: file.to_owned(),
        faults,
    };
    let mut faults = Vec::new();
    for assignment in set {
        faults.extend(jobfile::set(&mut document, assignment).err());
    }
    if !faults.is_empty() {
        return Err(wrong(faults));
    }
    let submitter = Submitter {
        user: user_name(),
        job_name,
        directory,
        now: SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default(),
        variable: &|name| std::env::var(name).ok(),
        // Whoever submits the same again under the same key has to come to the same.
        secret: key.unwrap_or_else(Uuid::now_v7).to_string(),
        launchers: launchers(),
        files: &LocalFiles,
        from_shell: file == COMMAND_LINE,
    };
    jobfile::read_all(&document, &submitter).map_err(wrong)
}
