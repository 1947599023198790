//! Downloading a snapshot of the cluster's state.

use std::io::Write;
use std::path::Path;

use berth_client::Client;
use berth_host::Output;
use sha2::{Digest, Sha256};

use crate::failure::Failure;
use crate::show::progress::Progress;

/// A snapshot that has been saved.
pub struct Saved {
    /// The log index of its state.
    pub index: u64,
    /// Its size.
    pub bytes: u64,
    /// Its hash, in hexadecimal.
    pub sha256: String,
}

/// Saves the cluster's state, whole and durable, or nothing.
pub async fn save(client: &Client, path: &Path) -> Result<Saved, Failure> {
    let mut stream = client.snapshot().await?;
    let failed = |e| Failure::file(path, e);
    // It has everybody's commands and variables.
    let mut target = Output::with_mode(path, 0o600).map_err(failed)?;
    let mut hash = Sha256::new();
    let (mut index, mut total, mut bytes) = (0, 0, 0u64);
    let progress = Progress::of_bytes("copying the cluster's state");
    while let Some(chunk) = stream
        .message()
        .await
        .map_err(|s| Failure::from(berth_proto::from_status(&s)))?
    {
        (index, total) = (chunk.index, chunk.total_bytes);
        bytes += chunk.data.len() as u64;
        progress.at(bytes, total);
        hash.update(&chunk.data);
        target.write_all(&chunk.data).map_err(failed)?;
    }
    if bytes != total || total == 0 {
        return Err(Failure::local(
            format!("the master sent {bytes} of {total} bytes"),
            "try again",
        ));
    }
    target.finish().map_err(failed)?;
    Ok(Saved {
        index,
        bytes,
        sha256: hash.finalize().iter().map(|b| format!("{b:02x}")).collect(),
    })
}
