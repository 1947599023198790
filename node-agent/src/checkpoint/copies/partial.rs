//! Assembles an incoming checkpoint from chunks of its manifest and files.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

use berth_types::CheckpointFile;
use sha2::{Digest, Sha256};

use crate::checkpoint::files::{self, CheckpointError, MAX_MANIFEST_BYTES, io_error};

/// A checkpoint download in progress. After a broken connection, it can resume from another holder.
#[derive(Debug)]
pub(super) struct PartialCheckpoint {
    dir: PathBuf,
    /// Set if only one shard is downloaded.
    pub(super) shard: Option<u32>,
    manifest_sha256: String,
    manifest: Vec<u8>,
    /// The manifest's file list; `None` until the manifest is complete.
    files: Option<Vec<CheckpointFile>>,
    files_done: usize,
    /// The file being written, and its length so far.
    open_file: Option<(File, u64)>,
    received_bytes: u64,
}

fn invalid_manifest(reason: &str) -> CheckpointError {
    CheckpointError::InvalidManifest(reason.to_owned())
}

impl PartialCheckpoint {
    /// `dir` must be empty, apart from other shards.
    pub(super) fn new(dir: PathBuf, shard: Option<u32>, manifest_sha256: &str) -> Self {
        Self {
            dir,
            shard,
            manifest_sha256: manifest_sha256.to_owned(),
            manifest: Vec::new(),
            files: None,
            files_done: 0,
            open_file: None,
            received_bytes: 0,
        }
    }

    /// File bytes received so far, excluding the manifest.
    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Discards an incomplete manifest, since each connection sends the manifest from the start.
    pub(super) fn begin_transfer(&mut self) {
        if self.files.is_none() {
            self.manifest.clear();
        }
    }

    pub(super) fn on_manifest_chunk(&mut self, chunk: &[u8]) -> Result<(), CheckpointError> {
        // A resumed transfer repeats the manifest.
        if self.files.is_some() {
            return Ok(());
        }
        if self.manifest.len() as u64 + chunk.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(invalid_manifest("it is too long"));
        }
        self.manifest.extend_from_slice(chunk);
        Ok(())
    }

    /// Verifies and parses the manifest, unless that is already done.
    fn finish_manifest(&mut self) -> Result<(), CheckpointError> {
        if self.files.is_some() {
            return Ok(());
        }
        if files::hex(&Sha256::digest(&self.manifest)) != self.manifest_sha256 {
            return Err(CheckpointError::ManifestChanged);
        }
        self.files = Some(files::parse_manifest(&self.manifest)?.files);
        self.close_complete_files()
    }

    pub(super) fn on_file_chunk(&mut self, mut chunk: &[u8]) -> Result<(), CheckpointError> {
        // Nothing but the first file chunk marks the end of the manifest.
        self.finish_manifest()?;
        while !chunk.is_empty() {
            let files = self.files.as_deref().unwrap_or_default();
            let (Some(file), Some((writer, written))) =
                (files.get(self.files_done), &mut self.open_file)
            else {
                return Err(invalid_manifest("received more data than it lists"));
            };
            let missing = usize::try_from(file.bytes - *written).unwrap_or(usize::MAX);
            let (head, rest) = chunk.split_at(missing.min(chunk.len()));
            writer
                .write_all(head)
                .map_err(io_error(format!("write `{}`", file.path)))?;
            *written += head.len() as u64;
            self.received_bytes += head.len() as u64;
            chunk = rest;
            self.close_complete_files()?;
        }
        Ok(())
    }

    /// Checks that all files have arrived, writes the manifest, and returns the directory.
    pub(super) fn finish(&mut self) -> Result<&PathBuf, CheckpointError> {
        self.finish_manifest()?;
        let listed = self.files.as_deref().unwrap_or_default();
        if self.files_done < listed.len() {
            return Err(invalid_manifest("received less data than it lists"));
        }
        files::write_manifest(&self.dir, self.shard, &self.manifest)
            .map_err(io_error("write the manifest"))?;
        Ok(&self.dir)
    }

    /// Flushes files that have all their bytes, and opens the next one.
    fn close_complete_files(&mut self) -> Result<(), CheckpointError> {
        let listed = self.files.as_deref().unwrap_or_default();
        while let Some(file) = listed.get(self.files_done) {
            let write_error = || io_error(format!("write `{}`", file.path));
            let (writer, written) = match &mut self.open_file {
                Some(open_file) => open_file,
                None => self
                    .open_file
                    .insert((files::create_file(&self.dir, file)?, 0)),
            };
            if *written < file.bytes {
                return Ok(());
            }
            writer.sync_all().map_err(write_error())?;
            self.open_file = None;
            self.files_done += 1;
        }
        Ok(())
    }
}
