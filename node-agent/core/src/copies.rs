//! Reports this node's copies of other nodes' checkpoints. The I/O shell stores them, and the leader decides which to
//! fetch and drop.

use berth_agent_protocol::TaskEvent;
use berth_types::host::{MAX_HOST_TEXT_BYTES, truncate_utf8};
use berth_types::{CheckpointCopyStore, CheckpointKey};

use crate::core::{AgentCore, job_range};
use crate::effect::AgentEffect;
use crate::task::LocalPhase;

impl AgentCore {
    pub(crate) fn on_copy_store(&mut self, store: CheckpointCopyStore) {
        self.events.push(TaskEvent::CopyStore(store.clone()));
        self.copy_store = Some(store);
    }

    pub(crate) fn on_copy_error(&mut self, checkpoint: CheckpointKey, mut reason: String) {
        truncate_utf8(&mut reason, MAX_HOST_TEXT_BYTES);
        self.events
            .push(TaskEvent::CopyFailed { checkpoint, reason });
    }

    /// Deletes the copies that the leader has dropped, once they are no longer in use.
    pub(crate) fn drop_unused_copies(&mut self, effects: &mut Vec<AgentEffect>) {
        let mut unused = Vec::new();
        for key in std::mem::take(&mut self.obsolete_copies) {
            if self.uploads.pinned(key.job) == Some(key) || self.is_resuming_from(key) {
                self.obsolete_copies.insert(key);
            } else {
                unused.push(key);
            }
        }
        if !unused.is_empty() {
            effects.push(AgentEffect::DropCopies(unused));
        }
    }

    /// True if a task that is not prepared yet would have to fetch the checkpoint again.
    fn is_resuming_from(&self, key: CheckpointKey) -> bool {
        self.tasks
            .range(job_range(key.job))
            .any(|(_, task)| match &task.phase {
                LocalPhase::Waiting(launch) | LocalPhase::Preparing(launch) => launch
                    .resume_from
                    .iter()
                    .any(|record| record.key(key.job) == key),
                _ => false,
            })
    }
}
