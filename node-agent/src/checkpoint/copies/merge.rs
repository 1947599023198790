//! Merges the shards on several nodes into a whole copy. The copy keeps their manifests, by which it is verified later.
//! All I/O here is blocking.

use std::io::Read;
use std::path::Path;

use berth_agent_protocol::{LaunchTask, ShardHolder};
use berth_types::{CheckpointHolder, CheckpointRecord, CheckpointShard, JobId, UnixAccount};
use sha2::{Digest, Sha256};

use super::CheckpointCopier;
use super::fetch::{FetchError, TransferError};
use super::partial::PartialCheckpoint;
use super::serve::locate;
use crate::checkpoint::files::{self, CheckpointError, CheckpointManifest, io_error};
use crate::impersonate::as_account;

impl CheckpointCopier {
    /// The caller must hold the checkpoint's lock, and abandons the download after an error.
    pub(super) fn merge_shards(
        &self,
        launch: &LaunchTask,
        record: &CheckpointRecord,
        shards: &[ShardHolder],
        account: Option<&UnixAccount>,
    ) -> Result<CheckpointRecord, FetchError> {
        let job = launch.key.job;
        let dir = self.begin_download(job, record)?;
        let node_rank = launch.node_rank as usize;
        // Nodes begin at different shards, so that they do not all read from the same one.
        let first = node_rank * shards.len() / launch.node_names.len().max(1);
        for holder in shards.iter().cycle().skip(first).take(shards.len()) {
            let copied = if launch.node_names.get(node_rank) == Some(&holder.node) {
                self.copy_own_shard(&holder.shard, &dir, account)
            } else {
                self.fetch_shard(job, holder, &dir)
            };
            let explain = |reason: String| {
                format!(
                    "shard {} on node {}: {reason}",
                    holder.shard.index, holder.node
                )
            };
            copied.map_err(|error| match error {
                TransferError::Invalid(reason) => FetchError::Lost(explain(reason)),
                TransferError::Unreachable(reason) | TransferError::Local(reason) => {
                    FetchError::Transient(explain(reason))
                }
            })?;
        }
        let manifest = merged_manifest(&dir, shards)?;
        files::write_manifest(&dir, None, &manifest).map_err(io_error("write the manifest"))?;
        Ok(self
            .store
            .commit(job, &with_manifest(record, &manifest), &dir)?)
    }

    fn fetch_shard(
        &self,
        job: JobId,
        holder: &ShardHolder,
        dir: &Path,
    ) -> Result<(), TransferError> {
        let CheckpointShard { index, record, .. } = &holder.shard;
        let peer = CheckpointHolder {
            epoch: record.epoch,
            step: record.step,
            node: holder.node.clone(),
            address: holder.address.clone(),
        };
        let mut partial =
            PartialCheckpoint::new(dir.to_owned(), Some(*index), &record.manifest_sha256);
        self.runtime
            .block_on(self.download(job, record, &peer, &mut partial))?;
        partial.finish()?;
        Ok(())
    }

    /// Reads as `account`, and writes as the agent. Hard links would let the account change the copy.
    fn copy_own_shard(
        &self,
        shard: &CheckpointShard,
        dir: &Path,
        account: Option<&UnixAccount>,
    ) -> Result<(), TransferError> {
        let local_error = |error: std::io::Error| TransferError::Local(error.to_string());
        let CheckpointShard { index, record, .. } = shard;
        let find = || locate(&self.layout, record.path.as_ref(), record, Some(*index));
        let Some(original) = as_account(account, find).map_err(local_error)? else {
            return Err(TransferError::Invalid(
                "this node does not have the checkpoint".to_owned(),
            ));
        };
        for file in &original.manifest.files {
            let mut from = as_account(account, || files::open_file(&original.dir, file))
                .map_err(local_error)?
                .map_err(|error| TransferError::Invalid(error.to_string()))?
                .take(file.bytes);
            let mut to = files::create_file(dir, file)?;
            std::io::copy(&mut from, &mut to).map_err(local_error)?;
            to.sync_all().map_err(local_error)?;
        }
        files::write_manifest(dir, Some(*index), &original.manifest_bytes).map_err(local_error)
    }
}

/// Verifies and merges the shards' manifests in `dir`, to the same bytes as a store's commit. Fails without shards.
pub(super) fn merged_manifest(
    dir: &Path,
    shards: &[ShardHolder],
) -> Result<Vec<u8>, CheckpointError> {
    let mut manifests = Vec::new();
    for ShardHolder { shard, .. } in shards {
        let (text, manifest) = files::read_manifest(dir, Some(shard.index))?;
        if files::hex(&Sha256::digest(&text)) != shard.record.manifest_sha256 {
            return Err(CheckpointError::ManifestChanged);
        }
        manifests.push(manifest);
    }
    match CheckpointManifest::merge(manifests) {
        Ok(merged) => Ok(merged.to_bytes()),
        Err(error) => Err(CheckpointError::InvalidManifest(error.to_string())),
    }
}

pub(super) fn with_manifest(record: &CheckpointRecord, manifest: &[u8]) -> CheckpointRecord {
    CheckpointRecord {
        manifest_sha256: files::hex(&Sha256::digest(manifest)),
        ..record.clone()
    }
}
