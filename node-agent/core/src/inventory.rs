//! Builds the full inventories and progress reports that the agent sends to the leader.

use berth_agent_protocol::TaskEvent;
use berth_types::{TaskExit, TaskInventory, TaskKey};

use crate::core::AgentCore;
use crate::lifecycle::damaged_events;
use crate::task::{LatestProgress, LocalTask};

/// Longest reason in an inventory.
const INVENTORY_REASON_BYTES: usize = 180;
/// Recent points of each metric series that an inventory repeats, in case the previous leader lost them.
const INVENTORY_POINTS: usize = 16;

impl AgentCore {
    /// The state of every task, and everything else that a leader must know and has not acknowledged.
    pub(crate) fn inventory(&mut self) -> Vec<TaskEvent> {
        let mut events = Vec::with_capacity(self.tasks.len());
        for ((job, _), attempt) in &self.checkpoints {
            events.extend(attempt.unrecorded(*job));
        }
        events.extend(self.host.clone().map(TaskEvent::Host));
        events.extend(self.host_load.map(TaskEvent::HostLoad));
        events.extend(self.failed_hooks());
        for (key, task) in &mut self.tasks {
            events.extend(damaged_events(*key, task));
            events.extend(task.progress.as_mut().map(|p| progress_event(*key, p)));
            let metrics = task.metrics.take_reports(INVENTORY_POINTS).into_iter();
            events.extend(metrics.map(|report| TaskEvent::Metrics(*key, report)));
            events.push(TaskEvent::State(*key, truncate_reason(task.inventory())));
        }
        events.extend(self.resizing_events());
        events.extend(self.gpu_events());
        events.extend(self.copy_store.clone().map(TaskEvent::CopyStore));
        events
    }

    /// Queues the progress that is not reported yet.
    pub(crate) fn report_progress(&mut self) {
        for (key, task) in &mut self.tasks {
            let metrics = task.metrics.take_reports(0).into_iter();
            self.events
                .extend(metrics.map(|report| TaskEvent::Metrics(*key, report)));
            if let LocalTask {
                progress: Some(progress),
                ..
            } = task
                && progress.is_unreported
            {
                self.events.push(progress_event(*key, progress));
            }
        }
    }
}

/// Keeps an inventory with many records within the message limit. The full reason was sent with the original exit.
fn truncate_reason(state: TaskInventory) -> TaskInventory {
    let TaskInventory::Ended(mut exit) = state else {
        return state;
    };
    if exit.reason.len() > INVENTORY_REASON_BYTES {
        let end = (0..=INVENTORY_REASON_BYTES)
            .rev()
            .find(|index| exit.reason.is_char_boundary(*index));
        exit.reason.truncate(end.unwrap_or(0));
    }
    TaskInventory::Ended(exit)
}

fn progress_event(key: TaskKey, progress: &mut LatestProgress) -> TaskEvent {
    progress.is_unreported = false;
    TaskEvent::Progress {
        key,
        progress: progress.latest,
    }
}

/// The record of a task that vanished with its keeper.
pub(crate) fn lost_with_keeper(at_ms: u64) -> TaskExit {
    TaskExit {
        code: -1,
        at_ms,
        reason: "lost with the keeper".into(),
        node_fault: true,
        usage: None,
    }
}
