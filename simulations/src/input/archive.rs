//! Reads a trace from inside a tar archive.

use std::io::{self, Read};

use super::source::{read_error, truncated_error};
use super::{InputError, InputLocation, InputSource};

/// Size of a tar header. Files are padded to a multiple of it.
const BLOCK_BYTES: usize = 512;
/// Offset and value of a header's magic bytes (POSIX.1-1988, ustar).
const MAGIC_OFFSET: usize = 257;
const MAGIC_BYTES: &[u8] = b"ustar";

impl InputSource {
    /// If the source is a tar archive, narrows it to the first file with one of these names, in any directory. Other
    /// sources are unchanged.
    ///
    /// # Errors
    /// Fails if the archive is damaged or has no such file.
    pub fn enter_archive(&mut self, names: &[&str]) -> Result<(), InputError> {
        let head = self.peek(BLOCK_BYTES as u64)?;
        if head.get(MAGIC_OFFSET..MAGIC_OFFSET + MAGIC_BYTES.len()) != Some(MAGIC_BYTES) {
            return Ok(());
        }
        let location = InputLocation::file(&self.name);
        match self.find_entry(names) {
            Ok(Some(size)) => {
                let archive = std::mem::replace(&mut self.bytes, Box::new(io::empty()));
                self.bytes = Box::new(TarEntryReader {
                    archive,
                    remaining: size,
                });
                Ok(())
            }
            Ok(None) => {
                let message = format!("the archive has no file {}", names.join(" or "));
                Err(location.error(message, "is this the right one?"))
            }
            Err(error) => Err(read_error(location, error)),
        }
    }

    /// Skips to the contents of the first file with one of these names, and returns its size. This walks the headers
    /// itself, because a `tar::Entry` borrows its archive and so could not replace `self.bytes`.
    fn find_entry(&mut self, names: &[&str]) -> io::Result<Option<u64>> {
        let mut block = [0; BLOCK_BYTES];
        loop {
            self.bytes
                .read_exact(&mut block)
                .map_err(|error| match error.kind() {
                    io::ErrorKind::UnexpectedEof => truncated_error(),
                    _ => error,
                })?;
            // A block of zeros ends the archive.
            if block == [0; BLOCK_BYTES] {
                return Ok(None);
            }
            let header = tar::Header::from_byte_slice(&block);
            let size = header.entry_size().map_err(|_| truncated_error())?;
            let path = header.path_bytes();
            let name = path.rsplit(|byte| *byte == b'/').next();
            let is_wanted = names.iter().any(|wanted| name == Some(wanted.as_bytes()));
            if header.entry_type().is_file() && is_wanted {
                return Ok(Some(size));
            }
            let padded = size
                .checked_next_multiple_of(BLOCK_BYTES as u64)
                .ok_or_else(truncated_error)?;
            io::copy(&mut self.bytes.by_ref().take(padded), &mut io::sink())?;
        }
    }
}

/// Reads one file of an archive, and fails if it is truncated.
struct TarEntryReader {
    archive: Box<dyn Read + Send>,
    remaining: u64,
}

impl Read for TarEntryReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max = self.remaining.min(buffer.len() as u64) as usize;
        let read = self.archive.read(&mut buffer[..max])?;
        if read == 0 && max > 0 {
            return Err(truncated_error());
        }
        self.remaining -= read as u64;
        Ok(read)
    }
}
