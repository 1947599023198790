//! The event loop's side of retention.

use std::sync::Arc;
use std::time::Duration;

use berth_agent_core::retention::RetentionConfig;
use berth_types::{TaskExit, TaskKey};

use crate::daemon::agent::Agent;
use crate::daemon::event::AgentEvent;
use crate::retention::{self, JanitorSetup, RetentionInbox};
use crate::task::log_cap::LogCapper;

/// The longest that a failed task's exit waits for the janitor.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(5);

impl Agent {
    pub(super) fn start_retention(
        &self,
        config: RetentionConfig,
        inbox: RetentionInbox,
    ) -> std::io::Result<()> {
        let setup = JanitorSetup {
            config,
            preparer: Arc::clone(&self.preparer),
            archiver: Arc::clone(&self.outputs.archiver),
            writers: self.writers.clone(),
            log_capper: LogCapper::start(
                self.layout.clone(),
                self.writers.clone(),
                self.disk.max_log,
            )?,
            clock: self.clock,
            events: self.events.clone(),
        };
        retention::start(setup, inbox)
    }

    /// A task can fill the disk and fail for that between two looks of the janitor, so a failure waits for another.
    pub(super) fn on_process_exited(&mut self, key: TaskKey, exit: TaskExit) {
        let is_short = || {
            retention::read_space(self.layout.root())
                .is_ok_and(|space| space.check(self.disk.reserve, false).is_err())
        };
        if exit.code == 0 || self.core.active_pid(key).is_none() || !is_short() {
            return self.on_exited(key, exit);
        }
        let verdict = self.preparer.retention.on_task_failed();
        let events = self.events.clone();
        tokio::spawn(async move {
            let _ = tokio::time::timeout(VERDICT_TIMEOUT, verdict).await;
            events.send(AgentEvent::ExitExamined(key, exit));
        });
    }
}
