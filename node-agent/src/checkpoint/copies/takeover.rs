//! The copier's part in taking over the checkpoints of a pool's node: see [`crate::outputs`].

use std::io;

use berth_types::{CheckpointCopyOrder, CheckpointKey, CheckpointRecord, JobId};

use super::CheckpointCopier;
use super::fetch::FetchError;
use crate::task::{directories, mounts};

impl CheckpointCopier {
    /// Returns the local copy, or `None` if the original is damaged and so not worth waiting for.
    pub(crate) fn fetch_if_intact(
        &self,
        order: &CheckpointCopyOrder,
    ) -> io::Result<Option<CheckpointRecord>> {
        match self.fetch(order) {
            Ok(copy) => Ok(Some(copy)),
            Err(FetchError::Lost(reason)) => {
                tracing::warn!(job = %order.job, reason, "a damaged checkpoint is not taken over");
                Ok(None)
            }
            Err(FetchError::Transient(reason) | FetchError::Outage(reason)) => {
                Err(io::Error::other(reason))
            }
        }
    }

    /// How much of a running fetch has arrived.
    pub(crate) fn partial_bytes(&self, key: CheckpointKey) -> u64 {
        let mut bytes = 0;
        // Fails if the fetch ends meanwhile.
        let _ = directories::walk(
            &self.store.path(key).with_extension("part"),
            &mut |_, metadata| {
                bytes += metadata.len();
                Ok(())
            },
        );
        bytes
    }

    /// Gives `job` a copy of a checkpoint that this node has taken over.
    pub(super) fn link_moved(
        &self,
        job: JobId,
        record: &CheckpointRecord,
    ) -> Option<CheckpointRecord> {
        let moved = self.moved.checkpoint_dir(record);
        if !moved.exists() {
            return None;
        }
        let partial = self.store.begin(record.key(job)).ok()?;
        if mounts::link_tree(&moved, &partial).is_ok()
            && let Ok(copy) = self.store.commit(job, record, &partial)
        {
            return Some(copy);
        }
        self.store.abandon(record.key(job));
        None
    }
}
