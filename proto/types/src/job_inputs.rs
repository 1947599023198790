//! Job inputs that nodes cache: uploads, images and datasets.

use std::fmt::Write;

use serde::{Deserialize, Serialize};

use crate::builds::BuildUpdate;
use crate::{JobId, UnixAccount};

/// Maximum number of cached datasets that masters track per node.
pub const MAX_STORED_DATASETS: usize = 64;
/// Longest path or URL of a dataset.
pub const MAX_SOURCE_BYTES: usize = 400;

/// An update about images, cached datasets or built environments. Stored in the log, so variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputUpdate {
    /// The import of a job's image has succeeded or failed.
    Imported {
        job: JobId,
        /// The pinned image, or the error that fails the job.
        result: Result<String, String>,
    },
    /// The complete list of a node's cached datasets.
    Datasets {
        /// The node's name.
        node: String,
        /// The datasets' paths or URLs.
        sources: Vec<String>,
    },
    Build(BuildUpdate),
}

/// A pending import of a job's image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageImport {
    pub job: JobId,
    /// The user whose permissions apply.
    pub user: String,
    /// The user's Unix account, on clusters whose masters send it.
    pub account: Option<UnixAccount>,
    /// The image as the job names it.
    pub source: String,
    /// Candidate nodes for the import, best first.
    pub nodes: Vec<String>,
}

/// True for a SHA-256 in lower-case hexadecimal, which is safe as the name of a file.
pub fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

/// Encodes bytes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}
