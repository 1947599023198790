//! Errors in input files, with their locations.

use std::fmt;
use std::io;
use std::sync::Arc;

use berth_config::LocatedError;
use thiserror::Error;

/// An input that cannot be used.
#[derive(Debug, Error)]
pub enum InputError {
    /// The file cannot be opened or read.
    #[error("{file}: cannot be read; hint: check that the path is right and readable")]
    Unreadable {
        /// The path as given.
        file: Arc<str>,
        #[source]
        source: io::Error,
    },
    /// Compressed data that ends too early or is damaged.
    #[error(
        "{location}: the compressed data is cut short or damaged; hint: fetch or copy the file again"
    )]
    Compressed {
        /// The position that reading had reached.
        location: InputLocation,
        #[source]
        source: io::Error,
    },
    /// The file's content is invalid.
    #[error("{location}: {message}; hint: {hint}")]
    Content {
        location: InputLocation,
        message: String,
        /// How to fix the problem.
        hint: String,
    },
    /// All errors in the keys of a TOML file.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Keys(Vec<InputError>),
}

impl InputError {
    pub fn from_key_errors(file: &Arc<str>, errors: Vec<LocatedError>) -> Self {
        let convert = |LocatedError { line, error }| {
            let location = InputLocation::line(file, line).key(&error.field);
            location.error(error.problem, error.hint)
        };
        Self::Keys(errors.into_iter().map(convert).collect())
    }
}

/// A file, and optionally a line and a field in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputLocation {
    /// Path as given.
    pub file: Arc<str>,
    /// Line from 1; 0 if the whole file is meant.
    pub line: u64,
    /// The column or key, formatted for display; empty if the whole line is meant.
    pub field: String,
}

impl InputLocation {
    /// The whole file.
    pub fn file(file: &Arc<str>) -> Self {
        Self::line(file, 0)
    }

    /// A whole line.
    pub fn line(file: &Arc<str>, line: u64) -> Self {
        Self {
            file: Arc::clone(file),
            line,
            field: String::new(),
        }
    }

    /// Narrows the location to a table column.
    #[must_use]
    pub fn column(mut self, name: &str) -> Self {
        self.field = format!("column `{name}`");
        self
    }

    /// Narrows the location to a key.
    #[must_use]
    pub fn key(mut self, path: &str) -> Self {
        self.field = format!("key `{path}`");
        self
    }

    /// Creates an error at this location.
    pub fn error(self, message: impl Into<String>, hint: impl Into<String>) -> InputError {
        InputError::Content {
            location: self,
            message: message.into(),
            hint: hint.into(),
        }
    }
}

impl fmt::Display for InputLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.file)?;
        if self.line > 0 {
            write!(f, ":{}", self.line)?;
        }
        if !self.field.is_empty() {
            write!(f, ": {}", self.field)?;
        }
        Ok(())
    }
}
