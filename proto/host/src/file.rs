//! Files that are there whole or not at all.
//!
//! `tempfile` makes the file beside, renames it and removes it on the way out. Here it also gets permissions and a name that
//! tells what it is, and is flushed with its directory, so that all this holds for a power cut, too.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use tempfile::{Builder, NamedTempFile};

/// How the names of files end that are being written. Only a writer that was killed leaves one.
pub const UNFINISHED: &str = ".unfinished";

/// Whoever the process's mask lets.
pub(crate) const ANYBODY: u32 = 0o666;

/// A file that is being written. It gets its name when it is finished, and leaves nothing if it never is.
#[derive(Debug)]
pub struct NewFile {
    file: NamedTempFile,
    path: PathBuf,
}

impl NewFile {
    /// Begins a file that will replace what has this name.
    ///
    /// # Errors
    /// If none can be made in that directory.
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::with_mode(path, ANYBODY)
    }

    /// The same for a file with these permissions, from its first byte on.
    ///
    /// # Errors
    /// If none can be made in that directory.
    pub fn with_mode(path: &Path, mode: u32) -> io::Result<Self> {
        let mut prefix = path.file_name().unwrap_or_default().to_owned();
        prefix.push(".");
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(mode);
        let mut names = Builder::new();
        names.prefix(&prefix).suffix(UNFINISHED);
        Ok(Self {
            file: names.make_in(folder_of(path), |beside| options.open(beside))?,
            path: path.to_owned(),
        })
    }

    /// Puts it in its place: after a crash there is what was there before, or all of this.
    ///
    /// # Errors
    /// If it cannot be flushed or renamed.
    pub fn finish(self) -> io::Result<File> {
        self.file.as_file().sync_all()?;
        let file = self.file.persist(&self.path)?;
        sync_dir(folder_of(&self.path))?;
        Ok(file)
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.as_file_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.as_file_mut().flush()
    }
}

/// Writes a file, or replaces it.
///
/// # Errors
/// If the system says no; what was there before then stays.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = NewFile::create(path)?;
    file.write_all(bytes)?;
    file.finish().map(drop)
}

/// Makes what happened to a directory's names durable.
///
/// # Errors
/// If the system says no.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn what_is_not_finished_leaves_what_was_there() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace(&path, b"first").unwrap();
        let mut second = NewFile::create(&path).unwrap();
        second.write_all(b"sec").unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        drop(second);
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        fs::create_dir(dir.path().join("taken")).unwrap();
        assert!(replace(&dir.path().join("taken"), b"x").is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_secret_is_one_from_the_beginning() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        replace(&path, b"old").unwrap();
        let file = NewFile::with_mode(&path, 0o600).unwrap();
        let mode = |file: &File| file.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(file.file.as_file()), 0o600);
        assert_eq!(mode(&file.finish().unwrap()), 0o600);
        assert_eq!(fs::read(&path).unwrap(), b"");
    }
}
