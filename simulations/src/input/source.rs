//! Input sources: a file, standard input or memory. Gzip is detected from the first bytes.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::bufread::MultiGzDecoder;

use super::{InputError, InputLocation};
use crate::output::ProgressReporter;

const BUFFER_BYTES: usize = 1 << 16;
const KIB: u64 = 1 << 10;
/// Enough leading bytes to detect a file's format.
pub(crate) const SNIFF_BYTES: u64 = 4096;
/// First bytes of a gzip member (RFC 1952, section 2.3.1).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The folder with recorded traces: `BERTH_TRACES`, if it is set and not empty.
pub fn traces_dir() -> Option<PathBuf> {
    std::env::var_os("BERTH_TRACES")
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}

fn display_name(path: &Path) -> Arc<str> {
    path.display().to_string().into()
}

fn open_file(path: &Path) -> Result<File, InputError> {
    let file = display_name(path);
    File::open(path).map_err(|source| InputError::Unreadable { file, source })
}

/// A file reader that updates a progress bar.
struct ProgressReader {
    file: File,
    bytes_read: u64,
    bar: ProgressReporter,
}

impl Read for ProgressReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read(buffer)?;
        self.bytes_read += bytes as u64;
        self.bar.set_done(self.bytes_read / KIB);
        Ok(bytes)
    }
}

/// A named byte stream, already decompressed.
pub struct InputSource {
    pub(super) name: Arc<str>,
    path: PathBuf,
    /// `None` if it is unknown, or the source is not a file.
    size_on_disk: Option<u64>,
    pub(super) bytes: Box<dyn Read + Send>,
}

impl fmt::Debug for InputSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Source").field(&self.name).finish()
    }
}

impl InputSource {
    /// Opens a file; `-` is standard input.
    pub fn open(path: &Path) -> Result<Self, InputError> {
        if path.as_os_str() == "-" {
            Self::with_decoders("standard input".into(), path, None, io::stdin())
        } else {
            let size = path.metadata().ok().map(|data| data.len());
            Self::with_decoders(display_name(path), path, size, open_file(path)?)
        }
    }

    /// Like [`open`](Self::open), but shows progress on standard error if reading is slow.
    pub fn open_with_progress(path: &Path) -> Result<Self, InputError> {
        if path.as_os_str() == "-" {
            return Self::open(path);
        }
        let file = open_file(path)?;
        let size = file.metadata().ok().map(|data| data.len());
        let unit = format!("KiB of {} read", path.display());
        let reader = ProgressReader {
            file,
            bytes_read: 0,
            bar: ProgressReporter::new(size.unwrap_or(0).div_ceil(KIB), &unit),
        };
        Self::with_decoders(display_name(path), path, size, reader)
    }

    /// Wraps bytes in memory. `name` appears in errors.
    pub fn from_bytes(name: &str, bytes: impl Into<Vec<u8>>) -> Result<Self, InputError> {
        Self::with_decoders(
            name.into(),
            Path::new(name),
            None,
            Cursor::new(bytes.into()),
        )
    }

    /// Wraps `bytes` in the decoders that their first bytes call for.
    fn with_decoders(
        name: Arc<str>,
        path: &Path,
        size_on_disk: Option<u64>,
        bytes: impl Read + Send + 'static,
    ) -> Result<Self, InputError> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, bytes);
        let first = match reader.fill_buf() {
            Ok(first) => first,
            Err(source) => return Err(InputError::Unreadable { file: name, source }),
        };
        let bytes: Box<dyn Read + Send> = if first.starts_with(&GZIP_MAGIC) {
            Box::new(GzipReader(MultiGzDecoder::new(reader)))
        } else {
            Box::new(reader)
        };
        // Transcode UTF-16 if a byte order mark announces it, and drop the mark. Other input passes unchanged.
        let decoded = DecodeReaderBytesBuilder::new().strip_bom(true).build(bytes);
        Ok(Self {
            name,
            path: path.to_owned(),
            size_on_disk,
            bytes: Box::new(decoded),
        })
    }

    /// The name to show in errors.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// The path as given.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The bare file name: `jobs` for `traces/jobs.csv.gz`.
    pub fn stem(&self) -> String {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let name = name.strip_suffix(".gz").unwrap_or(&name);
        name.rsplit_once('.')
            .map_or(name, |(stem, _)| stem)
            .to_owned()
    }

    /// The stem with the folder it is in, such as `philly/workload-1`, for reports.
    pub fn title(&self) -> String {
        match self.path.parent().and_then(Path::file_name) {
            Some(folder) => format!("{}/{}", folder.to_string_lossy(), self.stem()),
            None => self.stem(),
        }
    }

    /// Returns up to `max_bytes` leading bytes without consuming them.
    pub fn peek(&mut self, max_bytes: u64) -> Result<Vec<u8>, InputError> {
        let mut head = Vec::new();
        let read = self.bytes.by_ref().take(max_bytes).read_to_end(&mut head);
        read.map_err(|error| read_error(InputLocation::file(&self.name), error))?;
        let rest = std::mem::replace(&mut self.bytes, Box::new(io::empty()));
        self.bytes = Box::new(Cursor::new(head.clone()).chain(rest));
        Ok(head)
    }

    /// True if the first non-whitespace byte is `first`, such as the `{` or `[` of JSON.
    pub fn begins_with(&mut self, first: u8) -> Result<bool, InputError> {
        let head = self.peek(SNIFF_BYTES)?;
        Ok(head.trim_ascii_start().first() == Some(&first))
    }

    /// Reads the whole input, which must be UTF-8 and at most `limit` bytes long.
    pub fn read_text(self, limit: u64) -> Result<String, InputError> {
        let name = Arc::clone(&self.name);
        let too_long = || {
            let message = format!("longer than {limit} bytes");
            InputLocation::file(&name).error(message, "is this the right file?")
        };
        if self.size_on_disk.is_some_and(|size| size > limit) {
            return Err(too_long());
        }
        let mut bytes = Vec::new();
        // Reading one byte beyond the limit reveals longer input, whose size on disk may be smaller or unknown.
        self.bytes
            .take(limit.saturating_add(1))
            .read_to_end(&mut bytes)
            .map_err(|error| read_error(InputLocation::file(&name), error))?;
        if bytes.len() as u64 > limit {
            return Err(too_long());
        }
        String::from_utf8(bytes).map_err(|error| {
            let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = 1 + before.iter().filter(|byte| **byte == b'\n').count() as u64;
            InputLocation::line(&name, line).error("not UTF-8 text", "is this the right file?")
        })
    }

    /// Returns the name and the byte stream.
    pub fn into_reader(self) -> (Arc<str>, Box<dyn Read + Send>) {
        (self.name, self.bytes)
    }
}

/// Converts an I/O error, distinguishing corrupt compressed data from an unreadable file.
pub(crate) fn read_error(location: InputLocation, source: io::Error) -> InputError {
    let cause = source.get_ref();
    if cause.is_some_and(|cause| cause.is::<CorruptData>()) {
        InputError::Compressed { location, source }
    } else {
        let file = location.file;
        InputError::Unreadable { file, source }
    }
}

/// Tags the decoder's errors, so that they can be distinguished from disk errors.
struct GzipReader<R>(MultiGzDecoder<R>);

impl<R: BufRead> Read for GzipReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::InvalidData
            | io::ErrorKind::InvalidInput => io::Error::new(error.kind(), CorruptData(error)),
            _ => error,
        })
    }
}

/// The error for compressed or archived data that ends too early.
pub(super) fn truncated_error() -> io::Error {
    let kind = io::ErrorKind::UnexpectedEof;
    io::Error::new(kind, CorruptData(kind.into()))
}

/// Marks an I/O error as caused by the data, for [`read_error`].
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct CorruptData(io::Error);
