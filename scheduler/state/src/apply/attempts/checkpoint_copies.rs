//! Which nodes have a registered checkpoint on their own disks, and where others fetch it from them.

use std::sync::Arc;

use berth_types::{CheckpointKey, JobId, NodeId};

use crate::State;
use crate::apply::{Rejection, transition::Transition};
use crate::command::CopyNote;

/// Most nodes that are remembered for one checkpoint: every node of a large gang fetches it, and a few are enough to go on
/// from.
pub const MAX_HOLDERS: usize = 16;
/// Longest `host:port`.
const MAX_ADDRESS_BYTES: usize = 300;

impl Transition<'_> {
    pub(in crate::apply) fn record_copy(
        &mut self,
        node: NodeId,
        note: &CopyNote,
    ) -> Result<(), Rejection> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Rejection::NoSuchNode(node));
        }
        match note {
            CopyNote::Served(address) => {
                self.set_copy_store(node, address);
                Ok(())
            }
            CopyNote::Written(key) | CopyNote::Copied(key) | CopyNote::Lost(key) => {
                self.place_copy(node, *key, note)
            }
        }
    }

    fn set_copy_store(&mut self, node: NodeId, address: &str) {
        if address.is_empty() || address.len() > MAX_ADDRESS_BYTES {
            self.state.copy_stores.remove(&node);
        } else {
            self.state.copy_stores.insert(node, Arc::from(address));
        }
    }

    fn place_copy(
        &mut self,
        node: NodeId,
        checkpoint: CheckpointKey,
        note: &CopyNote,
    ) -> Result<(), Rejection> {
        let CheckpointKey { job, epoch, step } = checkpoint;
        let known = self.known_job(job)?;
        if !known.checkpoints.iter().any(|c| c.key(job) == checkpoint) {
            return Err(Rejection::NoSuchCheckpoint { job, epoch, step });
        }
        let mut copies = self
            .state
            .copies
            .get(&checkpoint)
            .cloned()
            .unwrap_or_default();
        let mut is_new = false;
        match note {
            CopyNote::Written(_) => {
                copies.origin = Some(node);
                copies.nodes.remove(&node);
            }
            CopyNote::Copied(_) if copies.origin == Some(node) => {}
            CopyNote::Copied(_) if copies.nodes.len() >= MAX_HOLDERS => {}
            CopyNote::Copied(_) => is_new = copies.nodes.insert(node),
            CopyNote::Lost(_) => {
                copies.origin = copies.origin.filter(|origin| *origin != node);
                copies.nodes.remove(&node);
            }
            CopyNote::Served(_) => {}
        }
        if copies.holders().next().is_some() {
            self.state.copies.insert(checkpoint, copies);
        } else {
            self.state.copies.remove(&checkpoint);
        }
        if is_new {
            let on = self.node_name(node);
            let text = format!("has a copy of its checkpoint at step {step} on node {on}");
            self.job_event("job.checkpoint_copied", job, &text);
        }
        Ok(())
    }

    /// Forgets where checkpoints lie that the job has no more.
    pub(in crate::apply) fn forget_copies(&mut self, job: JobId) {
        let is_gone = |state: &State, key: &CheckpointKey| {
            let job = state.jobs.get(&key.job);
            !job.is_some_and(|job| job.checkpoints.iter().any(|c| c.key(key.job) == *key))
        };
        let state = &*self.state;
        let gone: Vec<CheckpointKey> = (state.copies_of(job))
            .map(|(key, _)| *key)
            .filter(|key| is_gone(state, key))
            .collect();
        for key in gone {
            self.state.copies.remove(&key);
        }
    }
}
