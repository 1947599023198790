//! The agent's dealings with individual tasks: finished preparations, socket connections, signals and clean-up.

use berth_agent_core::{
    AgentInput, PrepareError, PreparedTask, StopSignal, TaskMessage, TaskProcesses,
};
use berth_types::{MAX_RANKS_PER_TASK, TaskKey};
use rustix::process::geteuid;

use crate::daemon::agent::Agent;
use crate::daemon::event::AgentEvent;
use crate::keeper::protocol::Request;
use crate::launch::prepare::SpawnResult;
use crate::task::manifest::TaskManifest;
use crate::task::socket::{self, HelloClaim, TaskOutbox};
use crate::task::{output, signals, stacks, usage};

impl Agent {
    pub(super) fn on_prepared(
        &mut self,
        key: TaskKey,
        result: Result<(PreparedTask, SpawnResult), PrepareError>,
    ) {
        let result = result.map(|(prepared, spawn)| {
            // The task may have been cancelled during preparation, which removes it from `writers`.
            if self.writers.contains(key) {
                self.pending_spawns.insert(key, spawn);
            }
            prepared
        });
        if !self.writers.contains(key) {
            self.release_scratch(key);
        }
        self.push_input(AgentInput::Prepared { key, result });
    }

    /// Releases a finished task's scratch space unless a sibling still needs it. Consults `writers`, because tasks that
    /// end together are still live in the core.
    fn release_scratch(&self, key: TaskKey) {
        if let Some(scratch) = &self.preparer.scratch
            && !self
                .core
                .siblings(key)
                .any(|(other, is_waiting)| is_waiting || self.writers.contains(other))
        {
            scratch.remove(key);
        }
    }

    /// Releases the resources that a task holds only while it runs.
    pub(super) fn release(&mut self, key: TaskKey) {
        self.writers.set(key, false);
        self.task_outboxes.remove(&key);
        self.pending_spawns.remove(&key);
        self.stack_dumpers.remove(&key);
        self.umasks.remove(&key.job);
        self.release_scratch(key);
        // Checking here is cheaper than waking a thread.
        if TaskManifest::exists(&self.layout, key) {
            let layout = self.layout.clone();
            crate::blocking::spawn(move || output::record_end_offsets(&layout, key));
        }
        for task_mounts in self.preparer.task_mounts() {
            if task_mounts.path(key).exists() {
                let task_mounts = task_mounts.clone();
                crate::blocking::spawn(move || task_mounts.remove(key));
            }
        }
    }

    /// Identifies the task behind a new connection to the task socket, and registers the connection.
    pub(crate) fn on_task_hello(
        &mut self,
        claim: &HelloClaim,
        outbox: TaskOutbox,
    ) -> Result<TaskKey, String> {
        let uid_of = |key| {
            let manifest = TaskManifest::load(&self.layout, key).ok()?;
            Some(manifest.uid().unwrap_or(geteuid().as_raw()))
        };
        let key = claim.resolve(self.core.live_tasks(), uid_of)?;
        // A standby's fork connects only to be moved into the task's cgroup.
        if let Some(pid) = claim.standby_fork_pid() {
            return self.adopt_standby_fork(pid, key).map(|()| key);
        }
        if let Some(dumper) = claim.stack_dump_handler() {
            let dumpers = self.stack_dumpers.entry(key).or_default();
            dumpers.retain(|other| other.pid != dumper.pid);
            dumpers.push_front(dumper);
            dumpers.truncate(MAX_RANKS_PER_TASK);
        }
        let outboxes = self.task_outboxes.entry(key).or_default();
        outboxes.retain(|outbox| !outbox.is_closed());
        outboxes.push(outbox);
        Ok(key)
    }

    pub(crate) fn show_stacks(&mut self, task: TaskProcesses) {
        let TaskProcesses {
            key,
            pid,
            rank_pids: silent_pids,
        } = task;
        let line = socket::encode_message(&TaskMessage::ShowStacks, self.clock.now_ms());
        let outboxes = self.task_outboxes.get(&key).cloned().unwrap_or_default();
        let request_stacks = move || {
            for outbox in &outboxes {
                let _ = outbox.try_send(line.clone());
            }
        };
        let dumpers = self.stack_dumpers.get(&key).cloned().unwrap_or_default();
        tokio::spawn(stacks::dump_stacks(
            dumpers.into(),
            silent_pids,
            request_stacks,
            pid,
            self.layout.clone(),
            key,
        ));
    }

    pub(crate) fn sample_processes(&self, task: TaskProcesses) {
        let TaskProcesses {
            key,
            pid,
            rank_pids,
        } = task;
        let tasks_dir = self.layout.tasks_dir();
        let events = self.events.clone();
        crate::blocking::spawn(move || {
            let sample = usage::process_counters(key, pid, &rank_pids, &tasks_dir);
            events.send(AgentEvent::CoreInput(AgentInput::ProcessesSampled(
                key, sample,
            )));
        });
    }

    pub(crate) fn send_to_task(&mut self, key: TaskKey, message: &TaskMessage) {
        let line = socket::encode_message(message, self.clock.now_ms());
        if let Some(outboxes) = self.task_outboxes.get_mut(&key) {
            // A task that is not reading misses the message, but still gets the signal.
            outboxes.retain(|outbox| outbox.try_send(line.clone()).is_ok());
        }
    }

    /// Sends the job's warning signal, and tells the core if no process handles it yet.
    pub(crate) fn warn_before_time_limit(&self, key: TaskKey, signal: u8, is_retry: bool) {
        let layout = self.layout.clone();
        let first_pid = self.core.pid_of(key);
        let events = self.events.clone();
        crate::blocking::spawn(move || {
            if !signals::send_limit_warning(key, first_pid, signal, is_retry, &layout) {
                events.send(AgentEvent::CoreInput(AgentInput::SignalUnhandled(key)));
            }
        });
    }

    pub(crate) fn deliver_signal(&self, key: TaskKey, delivery: berth_types::SignalDelivery) {
        let layout = self.layout.clone();
        let first_pid = self.core.pid_of(key);
        crate::blocking::spawn(move || {
            signals::deliver(key, first_pid, (delivery.signal, delivery.to), &layout)
        });
    }

    /// Appends the cause of a stop to the task's error log, in Slurm's wording.
    pub(crate) fn log_stop_cause(&self, key: TaskKey, cause: berth_types::StopCause) {
        let layout = self.layout.clone();
        let node = self.node.name.clone();
        crate::blocking::spawn(move || {
            let now = jiff::ZonedDateTime::now().datetime();
            let line = cause.slurm_message(&format!("JOB {}", key.job), &node, now);
            crate::task::manifest::append_to_error_log(&layout, key, &line);
        });
    }

    /// Lets the keeper drop an ended task's record, and starts the retention period of the task's directory.
    pub(crate) fn forget_task(&mut self, key: TaskKey) {
        self.outputs.archiver.add(key);
        self.preparer.retention.on_forgotten(key);
        match self.keeper_requests.last_mut() {
            Some(Request::Forget { keys }) => keys.push(key),
            _ => self
                .keeper_requests
                .push(Request::Forget { keys: vec![key] }),
        }
    }

    /// `by_node` marks a stop that the node itself initiated, so that the job is not blamed.
    pub(crate) fn send_stop_signal(&mut self, key: TaskKey, signal: StopSignal, by_node: bool) {
        let kill = signal == StopSignal::Kill;
        self.keeper_requests
            .push(Request::Signal { key, kill, by_node });
    }
}
