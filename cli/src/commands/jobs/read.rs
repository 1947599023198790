//! Job files from this host's disk or from standard input.

use std::io::Read;
use std::path::{Path, PathBuf};

use berth_job::jobfile::{self, Format, MAX_FILE_BYTES};
use berth_types::{JobSpec, Workflow};
use uuid::Uuid;

use crate::failure::Failure;
use crate::submitter::read_document;

/// The file's name that means standard input.
const STDIN: &str = "-";

pub(super) fn current_dir() -> Result<PathBuf, Failure> {
    std::env::current_dir().map_err(|e| Failure::file(".", e))
}

/// What relative paths of a job file start from.
pub(super) fn directory_of(path: &Path) -> Result<PathBuf, Failure> {
    match path.parent() {
        Some(parent) if path != Path::new(STDIN) => {
            let parent = if parent.as_os_str().is_empty() {
                Path::new(".")
            } else {
                parent
            };
            parent.canonicalize().map_err(|e| Failure::file(parent, e))
        }
        _ => current_dir(),
    }
}

/// Reads a job file with a single job, with `--set` applied.
pub(crate) fn read_file(path: &Path, set: &[String]) -> Result<JobSpec, Failure> {
    let mut jobs = read_all_file(path, set, None)?.jobs;
    match jobs.len() {
        1 => Ok(std::sync::Arc::unwrap_or_clone(jobs.remove(0).spec)),
        several => Err(Failure::usage(
            format!("{} has {several} jobs", path.display()),
            "give a file with one",
        )),
    }
}

/// Reads a job file, with `--set` applied.
pub(super) fn read_all_file(
    path: &Path,
    set: &[String],
    key: Option<Uuid>,
) -> Result<Workflow, Failure> {
    let from_stdin = path == Path::new(STDIN);
    let bytes = if from_stdin {
        read_limited(std::io::stdin().lock()).map_err(|e| Failure::file(path, e))?
    } else {
        let file = std::fs::File::open(path).map_err(|e| Failure::file(path, e))?;
        read_limited(file).map_err(|e| Failure::file(path, e))?
    };
    let name = if from_stdin {
        "standard input".into()
    } else {
        path.display().to_string()
    };
    let with_name = |faults| Failure::JobFile {
        file: name.clone(),
        faults,
    };
    let format = match Format::of(path) {
        None if bytes.starts_with(b"#!") => {
            return berth_slurm_commands::script_workflow(path, bytes, set);
        }
        Some(format) => format,
        None if from_stdin => Format::guess(&bytes),
        None => {
            return Err(Failure::usage(
                format!("{name}: neither .toml nor .yaml, and no script"),
                "rename it, or pass it on standard input: `berth submit - < FILE`",
            ));
        }
    };
    let document = jobfile::parse(&bytes, format).map_err(with_name)?;
    let directory = directory_of(path)?;
    let stem = path
        .file_stem()
        .and_then(|s| s.to_str())
        .filter(|_| !from_stdin);
    let job_name = stem.unwrap_or("job").to_owned();
    read_document(document, set, &name, (job_name, key), directory)
}

/// One byte more than is allowed, so that a file that is too long is noticed.
fn read_limited(input: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input
        .take(MAX_FILE_BYTES as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::exit;

    #[test]
    fn a_file_is_read_with_its_name_and_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("night.toml");
        std::fs::write(&path, "command = \"true\"\nwork_dir = \"data\"").unwrap();
        let spec = read_file(&path, &["workers=3".into()]).unwrap();
        assert_eq!((spec.name.as_str(), spec.min_workers()), ("night", 3));
        let directory = dir.path().canonicalize().unwrap().join("data");
        assert_eq!(Path::new(&spec.work_dir), directory);
    }

    #[test]
    fn unknown_extensions_and_missing_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("job.txt");
        let missing = read_file(&path, &[]).unwrap_err();
        assert!(matches!(missing, Failure::File { .. }));
        std::fs::write(&path, "").unwrap();
        assert_eq!(read_file(&path, &[]).unwrap_err().exit_code(), exit::USAGE);
    }
}
