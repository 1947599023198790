//! A checkpoint on its way here: pieces of its manifest and of its files become files.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

use berth_types::CheckpointFile;
use sha2::{Digest, Sha256};

use crate::checkpoint::files::{self, Fault, MAX_MANIFEST_BYTES, io};

/// What has come so far. After a broken connection another holder can go on where it ended.
#[derive(Debug)]
pub(super) struct Part {
    dir: PathBuf,
    manifest_sha256: String,
    manifest: Vec<u8>,
    /// From the manifest, once that is whole.
    files: Option<Vec<CheckpointFile>>,
    /// Files that are whole.
    done: usize,
    /// The next one, and what it has.
    open: Option<(File, u64)>,
    bytes: u64,
}

impl Part {
    /// Goes into an empty directory.
    pub(super) fn new(dir: PathBuf, manifest_sha256: &str) -> Self {
        Self {
            dir,
            manifest_sha256: manifest_sha256.to_owned(),
            manifest: Vec::new(),
            files: None,
            done: 0,
            open: None,
            bytes: 0,
        }
    }

    /// Bytes of files that have come.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// A new connection begins with the manifest.
    pub(super) fn begin(&mut self) {
        if self.files.is_none() {
            self.manifest.clear();
        }
    }

    pub(super) fn on_manifest(&mut self, piece: &[u8]) -> Result<(), Fault> {
        if self.files.is_some() {
            return Ok(());
        }
        if self.manifest.len() as u64 + piece.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(Fault::Manifest("it is too long".to_owned()));
        }
        self.manifest.extend_from_slice(piece);
        Ok(())
    }

    /// The manifest is whole: from here on its files come.
    fn files(&mut self) -> Result<(), Fault> {
        if self.files.is_some() {
            return Ok(());
        }
        if files::hex(&Sha256::digest(&self.manifest)) != self.manifest_sha256 {
            return Err(Fault::ManifestChanged);
        }
        self.files = Some(files::parse_manifest(&self.manifest)?.files);
        self.close_whole()
    }

    pub(super) fn on_files(&mut self, mut piece: &[u8]) -> Result<(), Fault> {
        self.files()?;
        while !piece.is_empty() {
            let files = self.files.as_deref().unwrap_or_default();
            let Some((file, (open, has))) = files.get(self.done).zip(self.open.as_mut()) else {
                return Err(Fault::Manifest(
                    "received more data than it lists".to_owned(),
                ));
            };
            let missing = usize::try_from(file.bytes - *has).unwrap_or(usize::MAX);
            let (own, rest) = piece.split_at(missing.min(piece.len()));
            open.write_all(own)
                .map_err(io(format!("write `{}`", file.path)))?;
            *has += own.len() as u64;
            self.bytes += own.len() as u64;
            piece = rest;
            self.close_whole()?;
        }
        Ok(())
    }

    /// Nothing more comes. Says where it is.
    pub(super) fn finish(&mut self) -> Result<&PathBuf, Fault> {
        self.files()?;
        if self.files.as_ref().is_some_and(|f| f.len() > self.done) {
            return Err(Fault::Manifest(
                "received less data than it lists".to_owned(),
            ));
        }
        files::write_manifest(&self.dir, &self.manifest).map_err(io("write the manifest"))?;
        Ok(&self.dir)
    }

    /// Flushes files that have all their bytes, and opens the next one.
    fn close_whole(&mut self) -> Result<(), Fault> {
        while let Some(file) = self.files.as_deref().and_then(|files| files.get(self.done)) {
            let what = || io(format!("write `{}`", file.path));
            let (open, has) = match &mut self.open {
                Some(open) => open,
                None => {
                    let path = self.dir.join(files::relative(file)?);
                    if let Some(parent) = path.parent() {
                        std::fs::create_dir_all(parent).map_err(what())?;
                    }
                    let fresh = File::create_new(&path).map_err(what())?;
                    self.open.insert((fresh, 0))
                }
            };
            if *has < file.bytes {
                return Ok(());
            }
            open.sync_all().map_err(what())?;
            self.open = None;
            self.done += 1;
        }
        Ok(())
    }
}
