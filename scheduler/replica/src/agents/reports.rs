//! Processes agents' reports: the inventory on connection, and the task events after it.

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_types::cluster_version::OUTAGES_SINCE;
use berth_types::{
    AttemptEnd, AttemptPhase, Epoch, HostLoad, JobId, JobProgress, JobState, NodeId, RankReport,
    TaskActivity, TaskExit, TaskInventory, TaskKey, TaskPhase, TaskProgress,
};

use super::MAX_TASKS_PER_COMMAND;
use super::directives::NO_EXIT_CODE;
use super::session::NodeSession;
use super::speculation::{copies_on, is_copy};
use super::step_rate::steps_in_lockstep;
use super::task_validity::{TaskValidity, classify_task, is_awaited};
use crate::launch;
use crate::leader::Leader;
use berth_state::command::Command;
use berth_state::{Job, State};

/// Bounds a task's exit reason, to keep log entries small.
const MAX_REASON_BYTES: usize = 512;

/// Exit code of a task that SIGTERM has ended.
const EXIT_SIGTERM: i32 = 143;

/// A report is answered if the agent has had no directive for this long.
const REPLY_INTERVAL_MS: u64 = 500;

impl<'r> Leader<'r> {
    /// Processes a newly connected agent's tasks: stops the stale ones, looks for orphans, and fails the missing ones.
    pub(super) fn process_inventory(&mut self, id: u64, inventory: AgentReport) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        for event in &inventory.events {
            let TaskEvent::State(key, task) = event else {
                continue;
            };
            session.tasks.insert(*key);
            if matches!(task, TaskInventory::Ended(_)) {
                continue;
            }
            if let TaskValidity::Stale = classify_task(self.state, session.node, *key) {
                stop_stale_task(self.state, session, *key);
            }
        }

        self.find_orphans(id);
        let missing = self.missing_tasks(id);
        self.process_events(id, inventory.events);
        if let Some(node) = self.agents.node_of(id) {
            self.delay_exits(node);
        }
        for (node, key) in missing {
            // Missing tasks must not be launched while their end is being recorded.
            if let Some(task) = self.state.task_on(node, key)
                && task.phase == TaskPhase::Assigned
                && let Some(session) = self.agents.sessions.get_mut(&id)
            {
                session.tasks.insert(key);
            }
            let exit = TaskExit {
                code: NO_EXIT_CODE,
                at_ms: self.now_ms,
                reason: "the node has no trace of it any more".to_owned(),
                node_fault: true,
                usage: None,
                flags: None,
            };
            let reports = self.agents.pending_reports.entry(node).or_default();
            reports.push((key, TaskInventory::Ended(exit)));
        }
        if let Some(node) = self.agents.node_of(id) {
            self.agents.dirty_nodes.insert(node);
        }
    }

    /// Tasks that the state has as running on this node, but that its agent does not list.
    ///
    /// Includes tasks and copies that were starting when a backup was taken: they may have run since, and the agent
    /// would never launch them again.
    fn missing_tasks(&self, id: u64) -> Vec<(NodeId, TaskKey)> {
        let Some(session) = self.agents.sessions.get(&id) else {
            return Vec::new();
        };
        let Some(node) = session.node.and_then(|node| self.state.nodes.get(&node)) else {
            return Vec::new();
        };
        let copies =
            copies_on(self.state, node).map(|(job, attempt, copy)| (job, attempt, &copy.task));
        launch::tasks_on(self.state, node)
            .chain(copies)
            .filter(|(job, attempt, task)| match task.phase {
                TaskPhase::Assigned => {
                    let key = launch::task_key(job, attempt, task);
                    let was_starting =
                        attempt.phase == AttemptPhase::Starting || is_copy(self.state, key, task);
                    was_starting && self.state.predates_restore(attempt.epoch)
                }
                _ => matches!(task.phase, TaskPhase::Running { .. }),
            })
            .map(|(job, attempt, task)| launch::task_key(job, attempt, task))
            .chain(node.orphans.iter().copied())
            .filter(|key| !session.tasks.contains(key))
            .map(|key| (node.id, key))
            .collect()
    }

    pub(crate) fn on_agent_report(&mut self, id: u64, report: AgentReport) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };

        // Directives renew a busy agent's lease anyway; an idle agent needs a reply.
        if report.events.is_empty() || session.sent_ms + REPLY_INTERVAL_MS <= self.now_ms {
            session.reply_due = true;
            self.agents.dirty_sessions.insert(id);
        }
        if let Some(node) = session.node {
            self.record_heartbeat(node);
        }
        self.process_events(id, report.events);
        self.register_if_clean(id);
        self.sync_health_drain(id);
    }

    pub(super) fn process_events(&mut self, id: u64, mut events: Vec<TaskEvent>) {
        self.drop_foreign_events(id, &mut events);
        for event in events {
            let Some(event) = self.defer_for_orphan(id, event) else {
                continue;
            };
            match event {
                TaskEvent::Described(task) => self.on_described(id, *task),
                TaskEvent::Completing(key) => self.on_completing(id, key),
                TaskEvent::State(key, task) => self.on_task_state(id, key, task),
                TaskEvent::Progress { key, progress } => self.on_progress(id, key, &progress),
                TaskEvent::Ranks(key, reports) => self.on_ranks(id, key, &reports),
                TaskEvent::Activity(key, activity) => self.on_activity(id, key, activity),
                TaskEvent::Usage(key, report) => self.on_usage(id, key, &report),
                TaskEvent::Metrics(key, report) => self.on_metrics(id, key, &report),
                TaskEvent::Readiness(key, readiness) => self.on_readiness(id, key, readiness),
                TaskEvent::HostLoad(load) => self.on_host_load(id, load),
                TaskEvent::Gpu(event) => self.on_gpu_event(id, event),
                TaskEvent::Membership(key, membership) => self.on_membership(id, key, membership),
                TaskEvent::Imports(key, imports) => self.on_imports(id, key, imports),
                TaskEvent::Builds(report) => self.on_build_report(id, *report),
                TaskEvent::AddressProbed(result) => self.on_address_probed(id, result),
                TaskEvent::FileOwners(query) => self.on_file_owner_query(id, &query),
                TaskEvent::Standbys(ready) => self.on_standbys(id, ready),
                TaskEvent::CheckpointVerified { job, record, .. }
                    if self.is_regrouped_out(id, job, record.epoch) => {}
                TaskEvent::CheckpointVerified {
                    job,
                    record,
                    trains_on,
                } => {
                    self.open_store_from(id, job);
                    let checkpoint = record.key(job);
                    let command = Command::RecordCheckpoint {
                        job,
                        record,
                        trains_on: trains_on && self.state.has_guarantees(),
                    };
                    self.proposals.push(command, None);
                    self.on_checkpoint_written(id, checkpoint);
                }
                TaskEvent::CheckpointDamaged {
                    job,
                    epoch,
                    step,
                    reason,
                    scope,
                } => {
                    let command = Command::RejectCheckpoint {
                        job,
                        epoch,
                        step,
                        reason,
                        scope,
                    };
                    self.proposals.push(command, None);
                }
                TaskEvent::NotResumed(key) => self.on_not_resumed(key),
                TaskEvent::ShardVerified(shard) => self.on_shard_verified(id, shard),
                TaskEvent::UploadEnded(result) => self.on_upload_ended(id, result),
                TaskEvent::CopyStore(store) => self.on_copy_store(id, store),
                TaskEvent::CopyFailed { checkpoint, .. } => self.on_copy_failed(id, checkpoint),
                TaskEvent::OutputProgress(progress) => self.on_output_progress(id, progress),
                TaskEvent::Host(report) => self.on_host_report(id, report),
                TaskEvent::HookFailed { key, hook, reason } => {
                    self.on_hook_failed(id, key, hook, &reason)
                }
            }
        }
    }

    fn on_not_resumed(&mut self, TaskKey { job, epoch, .. }: TaskKey) {
        let command = Command::RecordFreshStart { job, epoch };
        if command.min_cluster_version() <= self.state.cluster_version {
            self.proposals.push(command, None);
        }
    }

    /// Whether the attempt has regrouped without this session's node, whose later results then do not count.
    pub(super) fn is_regrouped_out(&self, id: u64, job: JobId, epoch: Epoch) -> bool {
        let Some(job) = self.state.job(job) else {
            return false;
        };
        let node = self.agents.node_of(id);
        let has_task = node.is_some_and(|node| self.state.tasks_on(job, node).next().is_some());
        job.epoch == epoch && job.generation().is_some() && !has_task
    }

    fn on_task_state(&mut self, id: u64, key: TaskKey, mut task: TaskInventory) {
        if let TaskInventory::Ended(exit) = &mut task {
            let end = exit.reason.floor_char_boundary(MAX_REASON_BYTES);
            exit.reason.truncate(end);
            // The earliest failure counts as the cause, so a task that was stopped for it must end later, whatever its
            // node's clock says. The exit code is checked too, since a restarted agent no longer knows that it sent the
            // signal.
            if exit.flags().stop.is_some() || exit.code == EXIT_SIGTERM {
                let failed_ms = self.state.job(key.job).and_then(|job| failed_at_ms(job));
                exit.at_ms = exit.at_ms.max(failed_ms.unwrap_or(0));
            }
        }

        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        let awaited = is_awaited(self.state, session.node, key);
        match &task {
            TaskInventory::Preparing => return,
            TaskInventory::Running { .. } => {
                session.tasks.insert(key);
                // An elastic attempt may come back to a node that it has left.
                if let Some(node) = session.node
                    && let Some(nodes) = self.agents.epilogs.get_mut(&key.job)
                {
                    nodes.remove(&node);
                }
            }
            TaskInventory::Ended(_) => {
                session.ended.insert(key);
                let was_stale = session.stale.remove(&key);
                if was_stale && let Some(node) = session.node {
                    // Other tasks may be waiting for its resources.
                    self.agents.dirty_nodes.insert(node);
                }
                // This end will not be logged, so the agent may forget it at once. Tasks of unknown jobs are kept.
                if !awaited && self.state.was_issued(key.job) {
                    session.tasks.remove(&key);
                    session.ended.remove(&key);
                    session.outbox.forget.push(key);
                    self.agents.dirty_sessions.insert(id);
                }
            }
        }
        if awaited && let Some(node) = session.node {
            let reports = self.agents.pending_reports.entry(node).or_default();
            reports.push((key, task));
        }
    }

    /// The job of a task that trains in it. A speculative copy does not, or the task's progress would seem to jump back
    /// and forth.
    fn training_job(&self, id: u64, key: TaskKey) -> Option<&'r Job> {
        let job = self
            .state
            .job(key.job)
            .filter(|job| is_training_member(job, key))?;
        let node = self.agents.node_of(id);
        let copy = self.state.speculation(key.job, key.rank);
        copy.is_none_or(|copy| Some(copy.task.placement.node) != node)
            .then_some(job)
    }

    fn on_ranks(&mut self, id: u64, key: TaskKey, reports: &[RankReport]) {
        let Some(job) = self.training_job(id, key) else {
            return;
        };
        let step_rates = &mut self.agents.step_rates;
        step_rates.disabled_hooks.on_reports(job, reports);
        if steps_in_lockstep(job, key.rank) {
            step_rates.on_ranks(self.now_ms, job, key, reports);
        }
    }

    fn on_activity(&mut self, id: u64, key: TaskKey, activity: TaskActivity) {
        if self.training_job(id, key).is_some() {
            self.agents
                .step_rates
                .on_activity(self.now_ms, key, activity);
        }
    }

    fn on_progress(&mut self, id: u64, key: TaskKey, report: &TaskProgress) {
        let Some(job) = self.training_job(id, key) else {
            return;
        };
        if steps_in_lockstep(job, key.rank) {
            self.agents
                .step_rates
                .on_progress(self.now_ms, job, key, report);
        }
        if report.process_rank.is_none_or(|rank| rank == 0) {
            let estimator = &mut self.agents.estimator;
            estimator.record_progress(self.now_ms, self.state, job, key.rank, report);
        }
        self.on_training_loss(key, report);

        // Inventories repeat the last report, which must not make a hung job's step look recent.
        let started_ms = job.attempt.as_ref().map_or(0, |attempt| attempt.started_ms);
        let logged = job
            .progress
            .as_deref()
            .copied()
            .filter(|logged| logged.at_ms > started_ms);
        let known = self.agents.progress(key.job, key.epoch).or(logged);
        let repeated = known.filter(|known| known.step == report.step);
        let progress = JobProgress {
            step: report.step,
            samples: report.samples,
            loss_micros: report.loss_micros,
            step_us: report.step_us,
            at_ms: repeated.map_or(self.now_ms, |known| known.at_ms),
        };
        let entry = self.agents.progress.entry(key.job);
        let (epoch, newest) = entry.or_insert((key.epoch, progress));
        // Ranks of a gang report the same step one after the other; the furthest is the gang's.
        if *epoch != key.epoch || newest.step <= progress.step {
            *epoch = key.epoch;
            *newest = progress;
            self.agents.progress_changed.insert(key.job);
        }
    }

    fn on_host_load(&mut self, id: u64, load: HostLoad) {
        if let Some(node) = self.agents.node_of(id) {
            self.agents.step_rates.on_host_load(node, load);
        }
    }

    /// Proposes what agents reported, as one command per node.
    pub(crate) fn propose_reports(&mut self) {
        self.propose_regroups();
        self.agents.release_delayed_exits(self.now_ms);
        // An attempt's last progress, metrics and usage count only if logged before its end.
        let agents = &mut *self.agents;
        let tasks = agents.pending_reports.values().flatten();
        let ended = tasks.filter(|(_, task)| matches!(task, TaskInventory::Ended(_)));
        let ended = Vec::from_iter(ended.map(|(key, _)| *key));
        let changed = ended
            .iter()
            .filter_map(|key| agents.progress_changed.take(&key.job));
        let changed: Vec<JobId> = changed.collect();
        self.propose_progress_of(changed);
        self.propose_metrics_of(ended.iter().map(|key| key.job));
        self.propose_usage_of(ended.iter().map(|key| key.job).collect(), &ended);
        for (node, mut tasks) in std::mem::take(&mut self.agents.pending_reports) {
            for (_, task) in &mut tasks {
                // Older masters would read the reason instead, and might decide otherwise.
                if let TaskInventory::Ended(exit) = task
                    && self.state.cluster_version < OUTAGES_SINCE
                {
                    exit.flags = None;
                }
            }
            for chunk in tasks.chunks(MAX_TASKS_PER_COMMAND) {
                let tasks = chunk.to_vec();
                self.proposals
                    .push(Command::RecordTasks { node, tasks }, None);
            }
        }
    }

    /// Puts the progress that changed into the log, as one entry for all jobs.
    pub(crate) fn propose_progress(&mut self) {
        let changed = std::mem::take(&mut self.agents.progress_changed);
        self.propose_progress_of(changed);
    }

    fn propose_progress_of(&mut self, jobs: impl IntoIterator<Item = JobId>) {
        let entry = |job| {
            let &(epoch, progress) = self.agents.progress.get(&job)?;
            Some((job, epoch, progress))
        };
        let entries: Vec<_> = jobs.into_iter().filter_map(entry).collect();
        for chunk in entries.chunks(MAX_TASKS_PER_COMMAND) {
            let progress = chunk.to_vec();
            self.proposals
                .push(Command::RecordProgress { progress }, None);
        }
    }
}

/// Orders a stale task to stop: by a tombstone for its whole attempt, or on its own if the attempt needs the node.
fn stop_stale_task(state: &State, session: &mut NodeSession, key: TaskKey) {
    session.stale.insert(key);
    let node = session.node.and_then(|node| state.nodes.get(&node));
    // A copy that the backup lacks may run beside tasks that it has.
    let has_siblings = state.predates_restore(key.epoch)
        && node.is_some_and(|node| node.jobs.contains_key(&key.job));
    let needs_node = state.job(key.job).is_some_and(|job| {
        let continues = job.epoch == key.epoch && job.state() != JobState::Stopping;
        continues && (has_siblings || job.generation().is_some())
    });
    if needs_node {
        // A tombstone would also hit the tasks that its attempt runs here, or starts here later.
        session.outbox.stop_tasks.push(key);
    } else {
        session.queue_tombstone(key.job, key.epoch);
    }
}

/// Whether a task belongs to the job's current attempt, its current generation and its main world.
fn is_training_member(job: &Job, key: TaskKey) -> bool {
    let generation = job.generation();
    let task = job.task_and_group(key.rank);
    job.epoch == key.epoch
        && job.attempt.is_some()
        && generation.is_none_or(|generation| generation.members.contains(&key.rank))
        && task.is_none_or(|(_, group)| job.spec.is_in_main_world(group))
}

/// The end time of the failed rank, if the attempt is stopping because of a failure.
fn failed_at_ms(job: &Job) -> Option<u64> {
    let attempt = job.attempt.as_ref()?;
    let AttemptPhase::Stopping(AttemptEnd::Failed { rank, .. }) = &attempt.phase else {
        return None;
    };
    match attempt.tasks.get(rank.0 as usize)?.phase {
        TaskPhase::Ended { at_ms, .. } => Some(at_ms),
        _ => None,
    }
}
