//! Copies of other nodes' checkpoints: the shell has them, leaders hear of all of them and say what to copy and what to drop.

use berth_agent_protocol::TaskEvent;
use berth_types::host::MAX_HOST_TEXT_BYTES;
use berth_types::{CheckpointKey, CopyStore};

use crate::core::AgentCore;

impl AgentCore {
    pub(crate) fn on_copy_store(&mut self, store: CopyStore) {
        self.events.push(TaskEvent::CopyStore(store.clone()));
        self.copy_store = Some(store);
    }

    pub(crate) fn on_copy_failed(&mut self, checkpoint: CheckpointKey, mut reason: String) {
        berth_types::host::shorten(&mut reason, MAX_HOST_TEXT_BYTES);
        self.events
            .push(TaskEvent::CopyFailed { checkpoint, reason });
    }
}
