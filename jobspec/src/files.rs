//! The submitter's files, as far as a job file refers to them.

use std::io;
use std::path::{Path, PathBuf};

use jiff::tz::{TimeZone, TimeZoneDatabase};

/// What a front end lets the reader see of the submitter's files.
pub trait Files {
    /// The text of a file.
    ///
    /// # Errors
    /// If it is missing, cannot be read, or is not UTF-8.
    fn read(&self, path: &Path) -> io::Result<String>;

    /// The paths in a directory, in any order; none if it cannot be read.
    fn list(&self, directory: &Path) -> Vec<PathBuf>;

    /// True if there is a file or a directory.
    fn exists(&self, path: &Path) -> bool;

    /// The rules of a zone such as `Europe/Berlin`. Those that come with Berth are as old as its build.
    fn time_zone(&self, name: &str) -> Option<TimeZone> {
        TimeZoneDatabase::bundled().get(name).ok()
    }
}

/// For a front end that gets a job file and nothing else.
#[derive(Clone, Copy, Debug)]
pub struct NoFiles;

impl Files for NoFiles {
    fn read(&self, _: &Path) -> io::Result<String> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn list(&self, _: &Path) -> Vec<PathBuf> {
        Vec::new()
    }

    fn exists(&self, _: &Path) -> bool {
        false
    }
}
