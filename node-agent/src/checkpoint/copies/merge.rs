//! Merges the shards on several nodes into a whole copy. The copy keeps their manifests, by which it is verified later.
//! All I/O here is blocking.

use std::io::Read;
use std::path::Path;

use berth_agent_protocol::{LaunchTask, ShardHolder};
use berth_types::{
    CheckpointCopyOrder, CheckpointHolder, CheckpointRecord, CheckpointShard, JobId, UnixAccount,
};
use sha2::{Digest, Sha256};

use super::CheckpointCopier;
use super::fetch::{FetchError, TransferError};
use super::partial::PartialCheckpoint;
use super::serve::locate;
use crate::checkpoint::files::{self, CheckpointError, CheckpointManifest, io_error};
use crate::impersonate::as_account;

impl CheckpointCopier {
    /// Makes a copy that can stand in for any of the shards. The caller must hold the checkpoint's lock.
    pub(super) fn copy_shards(
        &self,
        order: &CheckpointCopyOrder,
    ) -> Result<CheckpointRecord, FetchError> {
        if let Ok(manifest) = merged_manifest(&self.store.path(order.key()), &order.shards)
            && let Some(copy) = self
                .store
                .find_valid(order.job, &with_manifest(&order.record, &manifest))
        {
            return Ok(copy);
        }
        let merged = self.merge_shards(order, None, None);
        if merged.is_err() {
            self.store.abandon(order.key());
        }
        merged
    }

    /// Without a launch, this node's own shards also come through its server, which finds out whose they are.
    ///
    /// The caller must hold the checkpoint's lock, and abandons the download after an error.
    pub(super) fn merge_shards(
        &self,
        order: &CheckpointCopyOrder,
        launch: Option<&LaunchTask>,
        account: Option<&UnixAccount>,
    ) -> Result<CheckpointRecord, FetchError> {
        let CheckpointCopyOrder { record, shards, .. } = order;
        let job = order.job;
        let dir = self.begin_download(job, record)?;
        let node_rank = launch.map_or(0, |launch| launch.node_rank as usize);
        let node_names = launch
            .map(|launch| &launch.node_names[..])
            .unwrap_or_default();
        // Nodes begin at different shards, so that they do not all read from the same one.
        let first = node_rank * shards.len() / node_names.len().max(1);
        for holder in shards.iter().cycle().skip(first).take(shards.len()) {
            let copied = if node_names.get(node_rank) == Some(&holder.node) {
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
