//! Tracks which nodes have each registered checkpoint on local disk, and the addresses at which they serve it.

use std::sync::Arc;

use berth_types::{CheckpointKey, JobId, NodeId};

use crate::apply::{Rejection, transition::Transition};
use crate::command::CheckpointCopyUpdate;

/// Maximum number of copies recorded per checkpoint. Every node of a large gang fetches it, but a few are enough to
/// resume from.
pub const MAX_CHECKPOINT_HOLDERS: usize = 16;
/// Longest `host:port`.
const MAX_ADDRESS_BYTES: usize = 300;

impl Transition<'_> {
    pub(in crate::apply) fn record_checkpoint_copy(
        &mut self,
        node: NodeId,
        update: &CheckpointCopyUpdate,
    ) -> Result<(), Rejection> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Rejection::NoSuchNode(node));
        }
        match update {
            CheckpointCopyUpdate::Served(address) => {
                self.set_copy_store(node, address);
                Ok(())
            }
            CheckpointCopyUpdate::Written(key)
            | CheckpointCopyUpdate::Copied(key)
            | CheckpointCopyUpdate::Lost(key) => self.update_holders(node, *key, update),
        }
    }

    /// Sets the address at which a node serves checkpoints. An empty or overlong one means that it serves none.
    fn set_copy_store(&mut self, node: NodeId, address: &str) {
        if address.is_empty() || address.len() > MAX_ADDRESS_BYTES {
            self.state.copy_stores.remove(&node);
        } else {
            self.state.copy_stores.insert(node, Arc::from(address));
        }
    }

    fn update_holders(
        &mut self,
        node: NodeId,
        checkpoint: CheckpointKey,
        update: &CheckpointCopyUpdate,
    ) -> Result<(), Rejection> {
        let CheckpointKey { job, epoch, step } = checkpoint;
        let record = self.require_job(job)?;
        if !record.checkpoints.iter().any(|c| c.key(job) == checkpoint) {
            return Err(Rejection::NoSuchCheckpoint { job, epoch, step });
        }
        let stored = self.state.checkpoint_copies.get(&checkpoint);
        let mut copies = stored.cloned().unwrap_or_default();
        let mut is_new_copy = false;
        // `origin` is the node that wrote the checkpoint, and `nodes` holds only the others.
        match update {
            CheckpointCopyUpdate::Written(_) => {
                copies.origin = Some(node);
                copies.nodes.remove(&node);
            }
            CheckpointCopyUpdate::Copied(_) => {
                let has_room = copies.nodes.len() < MAX_CHECKPOINT_HOLDERS;
                if has_room && copies.origin != Some(node) {
                    is_new_copy = copies.nodes.insert(node);
                }
            }
            CheckpointCopyUpdate::Lost(_) => {
                if copies.origin == Some(node) {
                    copies.origin = None;
                }
                copies.nodes.remove(&node);
            }
            // Handled by the caller.
            CheckpointCopyUpdate::Served(_) => {}
        }

        if copies.holders().next().is_some() {
            self.state.checkpoint_copies.insert(checkpoint, copies);
        } else {
            self.state.checkpoint_copies.remove(&checkpoint);
        }
        self.refresh_store_needs(job);
        if is_new_copy {
            let name = self.node_name(node);
            let text = format!("has a copy of its checkpoint at step {step} on node {name}");
            self.job_event("job.checkpoint_copied", job, &text);
        }
        Ok(())
    }

    /// Drops the locations of checkpoints that the job no longer has.
    pub(in crate::apply) fn prune_checkpoint_copies(&mut self, id: JobId) {
        self.prune_shards(id);
        let job = self.state.job(id);
        let is_gone = |key: &CheckpointKey| {
            job.is_none_or(|job| job.checkpoints.iter().all(|kept| kept.key(id) != *key))
        };
        let keys = self.state.copies_of(id).map(|(key, _)| *key);
        let gone: Vec<_> = keys.filter(is_gone).collect();
        for key in gone {
            self.state.checkpoint_copies.remove(&key);
        }
    }
}
