//! Reads text line by line, with any line ending.

use std::borrow::Cow;
use std::io::{BufRead, BufReader, Read};
use std::sync::Arc;

use crate::input::{InputError, InputLocation, InputSource, read_error};

/// Longer lines are truncated.
const MAX_LINE_BYTES: u64 = 1 << 20;

/// A streaming reader that keeps one line in memory.
pub(super) struct LineReader {
    file: Arc<str>,
    reader: BufReader<Box<dyn Read + Send>>,
    /// A line feed (also for CRLF), or a carriage return as on old Macs; `None` until detected.
    terminator: Option<u8>,
    number: u64,
    line: Vec<u8>,
}

impl LineReader {
    pub(super) fn new(source: InputSource) -> Self {
        let (file, bytes) = source.into_reader();
        Self {
            file,
            reader: BufReader::new(bytes),
            terminator: None,
            number: 0,
            line: Vec::new(),
        }
    }

    pub(super) fn file(&self) -> &Arc<str> {
        &self.file
    }

    /// Returns the next line and its number from 1, or `None` at the end. Invalid UTF-8 is replaced.
    pub(super) fn next_line(&mut self) -> Result<Option<(u64, Cow<'_, str>)>, InputError> {
        self.number += 1;
        self.line.clear();
        self.fill_line()
            .map_err(|error| read_error(InputLocation::line(&self.file, self.number), error))?;
        if self.line.is_empty() {
            return Ok(None);
        }
        // Trim only line endings, because trailing tabs delimit empty fields.
        while let [.., b'\n' | b'\r'] = self.line.as_slice() {
            self.line.pop();
        }
        Ok(Some((self.number, String::from_utf8_lossy(&self.line))))
    }

    fn fill_line(&mut self) -> std::io::Result<()> {
        let terminator = match self.terminator {
            Some(terminator) => terminator,
            None => detect_terminator(self.reader.fill_buf()?),
        };
        self.terminator = Some(terminator);

        let read = (&mut self.reader)
            .take(MAX_LINE_BYTES)
            .read_until(terminator, &mut self.line)?;
        if read as u64 == MAX_LINE_BYTES && self.line.last() != Some(&terminator) {
            self.reader.skip_until(terminator)?;
        }
        Ok(())
    }
}

fn detect_terminator(head: &[u8]) -> u8 {
    // A carriage return at the very end of `head` may be the first half of a CRLF.
    match head {
        [start @ .., _] if start.contains(&b'\r') && !head.contains(&b'\n') => b'\r',
        _ => b'\n',
    }
}
