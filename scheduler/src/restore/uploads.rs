//! Restores the uploads of unfinished jobs from an object store.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::panic::resume_unwind;
use std::path::Path;

use anyhow::{Context, Result};
use berth_proto::CHUNK_BYTES;
use berth_proto::chunk::parse_index;
use berth_state::{State, query};
use berth_types::job_inputs::hex;
use sha2::{Digest, Sha256};

use crate::backups::PARALLEL_CHUNKS;
use crate::backups::series::BackupSeries;
use crate::chunk_store::chunk_path;

/// Downloads the uploads that `state` needs into `data_dir`, and returns a warning for each that is incomplete.
pub(super) fn download(
    series: &BackupSeries,
    state: &State,
    data_dir: &Path,
) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for (user, index) in query::referenced_uploads(state) {
        let fetcher = ChunkFetcher {
            series,
            data_dir,
            user: &user,
        };
        if !fetcher
            .fetch_upload(&index)
            .context("cannot restore the uploads")?
        {
            warnings.push(format!(
                "an upload of {user} is missing or damaged, so its jobs must be submitted again"
            ));
        }
    }
    Ok(warnings)
}

/// Its methods return false if the store lacks a chunk, or has a damaged one.
struct ChunkFetcher<'a> {
    series: &'a BackupSeries,
    data_dir: &'a Path,
    user: &'a str,
}

impl ChunkFetcher<'_> {
    fn fetch_upload(&self, index: &str) -> Result<bool> {
        if !self.fetch_chunk(index)? {
            return Ok(false);
        }
        let mut hashes = parse_index(&fs::read(self.data_dir.join(chunk_path(self.user, index)))?);
        hashes.sort();
        hashes.dedup();
        let per_thread = hashes.len().div_ceil(PARALLEL_CHUNKS).max(1);
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for share in hashes.chunks(per_thread) {
                threads.push(scope.spawn(move || self.fetch_chunks(share)));
            }
            let mut is_complete = true;
            for thread in threads {
                is_complete &= thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            }
            Ok(is_complete)
        })
    }

    fn fetch_chunks(&self, hashes: &[String]) -> Result<bool> {
        for sha256 in hashes {
            if !self.fetch_chunk(sha256)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn fetch_chunk(&self, sha256: &str) -> Result<bool> {
        let relative = chunk_path(self.user, sha256);
        let path = self.data_dir.join(&relative);
        if path.exists() {
            return Ok(true);
        }
        let url = self.series.url.join(&relative)?;
        let data = match self.series.store.get(&url, CHUNK_BYTES as u64) {
            Ok(data) if hex(&Sha256::digest(&data)) == sha256 => data,
            Err(error) if !error.is_damage() => return Err(error.into()),
            _ => return Ok(false),
        };
        if let Some(dir) = path.parent()
            && !dir.exists()
        {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            // `uploads` may be new too.
            for parent in dir.ancestors().skip(1).take(2) {
                berth_host::sync_dir(parent)?;
            }
        }
        berth_host::write_atomically(&path, &data)?;
        Ok(true)
    }
}
