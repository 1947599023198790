//! Supplies: the uploads, images and datasets that nodes keep in their stores.

use serde::{Deserialize, Serialize};

use crate::{Account, JobId};

/// Most datasets of one node that masters know of.
pub const MAX_STORED_DATASETS: usize = 64;
/// Longest path or URL of a dataset.
pub const MAX_SOURCE_BYTES: usize = 400;

/// What the log is told about supplies. The list is append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SupplyNote {
    /// A job's image is in the cluster, or cannot be had.
    Imported {
        /// The job.
        job: JobId,
        /// What it is pinned to, or why the job fails.
        result: Result<String, String>,
    },
    /// A node has these datasets and no others.
    Datasets {
        /// Its name.
        node: String,
        /// Their paths or URLs.
        sources: Vec<String>,
    },
}

/// A job that waits for its image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The job.
    pub job: JobId,
    /// Whose rights count.
    pub user: String,
    /// That user's account, where masters send it.
    pub account: Option<Account>,
    /// The image as the job names it.
    pub source: String,
    /// Some nodes that can import it, best first.
    pub nodes: Vec<String>,
}

/// True for a SHA-256 in lower-case hexadecimal, which is safe as the name of a file.
pub fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

/// Lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}
