//! Reports this node's copies of other nodes' checkpoints. The I/O shell stores them, and the leader decides which to
//! fetch and drop.

use berth_agent_protocol::TaskEvent;
use berth_types::host::{MAX_HOST_TEXT_BYTES, truncate_utf8};
use berth_types::{CheckpointCopyStore, CheckpointKey};

use crate::core::AgentCore;

impl AgentCore {
    pub(crate) fn on_copy_store(&mut self, store: CheckpointCopyStore) {
        self.events.push(TaskEvent::CopyStore(store.clone()));
        self.copy_store = Some(store);
    }

    pub(crate) fn on_copy_failed(&mut self, checkpoint: CheckpointKey, mut reason: String) {
        truncate_utf8(&mut reason, MAX_HOST_TEXT_BYTES);
        self.events
            .push(TaskEvent::CopyFailed { checkpoint, reason });
    }
}
