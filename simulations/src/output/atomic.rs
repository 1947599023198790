//! Writes results to a file atomically, or to standard output.

use std::io::{self, BufWriter, IntoInnerError, Write};
use std::path::{Path, PathBuf};

use berth_host::OutputTarget;
use serde::Serialize;
use thiserror::Error;

/// A file could not be written.
#[derive(Debug, Error)]
pub enum OutputError {
    #[error("{}: the folder {} does not exist; hint: create it first", path.display(), folder.display())]
    MissingFolder { path: PathBuf, folder: PathBuf },
    #[error("{}: this is a folder; hint: name a file in it", path.display())]
    IsFolder { path: PathBuf },
    #[error("{}: cannot be written", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Checks an output path before there is anything to write.
///
/// # Errors
/// Fails if `path` is a folder, or if its parent is missing.
pub fn check_writable(path: &Path) -> Result<(), OutputError> {
    if is_stdout(path) {
        return Ok(());
    }
    if path.is_dir() {
        let path = path.to_owned();
        return Err(OutputError::IsFolder { path });
    }
    let folder = parent_folder(path);
    if !folder.is_dir() {
        let path = path.to_owned();
        let folder = folder.to_owned();
        return Err(OutputError::MissingFolder { path, folder });
    }
    Ok(())
}

/// Writes a file with `fill`; `-` means standard output. Readers see either the complete file or its previous contents,
/// and a failure leaves no partial file.
pub fn write(
    path: &Path,
    fill: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<(), OutputError> {
    check_writable(path)?;
    let written = if is_stdout(path) {
        let mut out = io::stdout().lock();
        fill(&mut out).and_then(|()| out.flush())
    } else {
        OutputTarget::open(path).and_then(|out| {
            let mut out = BufWriter::new(out);
            fill(&mut out)?;
            out.into_inner()
                .map_err(IntoInnerError::into_error)?
                .finish()
        })
    };
    written.map_err(|source| OutputError::Write {
        path: path.to_owned(),
        source,
    })
}

pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), OutputError> {
    write(path, |out| {
        serde_json::to_writer_pretty(&mut *out, value)?;
        writeln!(out)
    })
}

/// Checks that `--report` names a writable file, beside which plots can go.
pub(crate) fn check_report_path(report: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        !is_stdout(report),
        "--report -: a report with plots cannot go to standard output; hint: name a file, such as report.md"
    );
    check_writable(report)?;
    Ok(())
}

/// Writes a plot beside `report`, and returns the plot's file name.
pub(crate) fn write_plot(report: &Path, name: &str, svg: &str) -> anyhow::Result<String> {
    let stem = report.file_stem().unwrap_or_default().to_string_lossy();
    let name = format!("{stem}-{name}.svg");
    let path = report.with_file_name(&name);
    write(&path, |out| out.write_all(svg.as_bytes()))?;
    Ok(name)
}

fn is_stdout(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn parent_folder(path: &Path) -> &Path {
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn failed_write_keeps_previous_contents() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("out.json");
        write(&path, |out| out.write_all(b"first")).unwrap();
        let failed = write(&path, |out| {
            out.write_all(b"half")?;
            Err(io::Error::other("the disk is full"))
        });
        assert!(failed.is_err());
        assert_eq!(fs::read(&path).unwrap(), b"first");
        let files = fs::read_dir(folder.path()).unwrap().count();
        assert_eq!(files, 1, "no temporary file is left");
    }

    #[test]
    fn missing_folder_is_reported_with_hint() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let nowhere = folder.path().join("nowhere/out.json");
        let error = write(&nowhere, |_| Ok(())).expect_err("no such folder");
        assert!(
            error.to_string().contains("hint: create it first"),
            "{error}"
        );
    }
}
