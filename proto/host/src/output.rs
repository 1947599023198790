//! What a person named to write to.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::NewFile;
use crate::file::ANYBODY;

/// A file is replaced as a whole, behind whatever links lead to it. A pipe or a device takes what is written, and stays.
#[derive(Debug)]
pub enum Output {
    /// A file; nothing comes of it unless it is finished.
    File(NewFile),
    /// Anything else.
    Stream(File),
}

impl Output {
    /// Begins to write.
    ///
    /// # Errors
    /// If that cannot be written, as a directory cannot.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::with_mode(path, ANYBODY)
    }

    /// The same for a file with these permissions.
    ///
    /// # Errors
    /// If that cannot be written.
    pub fn with_mode(path: &Path, mode: u32) -> io::Result<Self> {
        match fs::metadata(path) {
            Ok(found) if found.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
            Ok(found) if !found.is_file() => {
                Ok(Self::Stream(File::options().write(true).open(path)?))
            }
            _ => Ok(Self::File(NewFile::with_mode(&behind_links(path), mode)?)),
        }
    }

    /// All is written.
    ///
    /// # Errors
    /// If the file cannot be put in its place.
    pub fn finish(self) -> io::Result<()> {
        match self {
            Self::File(file) => file.finish().map(drop),
            Self::Stream(_) => Ok(()),
        }
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::File(file) => file.write(bytes),
            Self::Stream(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::File(file) => file.flush(),
            Self::Stream(stream) => stream.flush(),
        }
    }
}

/// The file that is meant, which need not be there yet.
fn behind_links(path: &Path) -> PathBuf {
    /// As many as the kernel follows.
    const MOST: usize = 40;
    let mut path = path.to_owned();
    for _ in 0..MOST {
        let Ok(to) = fs::read_link(&path) else { break };
        path = path.parent().unwrap_or(Path::new("")).join(to);
    }
    path
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileTypeExt, symlink};

    use super::*;

    fn write(path: &Path) -> io::Result<()> {
        let mut output = Output::open(path)?;
        output.write_all(b"new")?;
        output.finish()
    }

    #[test]
    fn links_and_devices_stay_what_they_are() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        symlink("newest", at("link")).unwrap();
        symlink("file", at("newest")).unwrap();
        // The first time there is no file behind the links.
        for _ in 0..2 {
            write(&at("link")).unwrap();
            assert_eq!(fs::read(at("file")).unwrap(), b"new");
            assert!(at("link").is_symlink() && at("newest").is_symlink());
        }
        // As whoever may not make files in /dev, this would fail if it tried to.
        symlink("/dev/null", at("null")).unwrap();
        write(&at("null")).unwrap();
        let null = fs::metadata("/dev/null").unwrap().file_type();
        assert!(at("null").is_symlink() && null.is_char_device());
        assert!(write(dir.path()).is_err(), "a directory");
    }
}
