//! What agents say: what they have when they connect, and what has happened since.

use std::sync::Arc;

use berth_agent_protocol::{AgentReport, TaskEvent, Tombstone};
use berth_types::{
    AttemptEnd, AttemptPhase, HostLoad, JobId, NodeId, Progress, TaskExit, TaskInventory, TaskKey,
    TaskPhase, TaskProgress,
};

use super::MAX_TASKS_PER_COMMAND;
use super::speculation::copies_on;
use super::task_validity::{Standing, is_awaited, judge};
use crate::launch;
use crate::leader::Leader;
use berth_state::Job;
use berth_state::command::Command;

/// An agent's words on why a task ended; more would only make entries large.
const MAX_REASON_BYTES: usize = 512;

/// Exit code of a task that SIGTERM has ended.
const EXIT_SIGTERM: i32 = 143;

impl Leader<'_> {
    /// Sorts everything that a newly connected agent has into current, stale, and unknown.
    pub(super) fn take_inventory(&mut self, id: u64, inventory: AgentReport) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        for event in &inventory.events {
            let TaskEvent::State(key, task) = event else {
                continue;
            };
            session.known.insert(*key);
            if matches!(task, TaskInventory::Ended(_)) {
                continue;
            }
            if let Standing::Stale = judge(self.state, session.node, *key) {
                session.stale.insert(*key);
                // A tombstone would bar the tasks that its attempt starts here later.
                let job = self.state.job(key.job).filter(|job| job.epoch == key.epoch);
                if job.is_some_and(|job| {
                    job.generation().is_some() && job.state() != berth_types::JobState::Stopping
                }) {
                    session.out.stop_tasks.push(*key);
                    continue;
                }
                let tombstone = Tombstone {
                    job: key.job,
                    through: key.epoch,
                };
                if session.told_to_stop.insert(tombstone) {
                    session.out.stop.push(tombstone);
                }
            }
        }
        self.find_orphans(id);
        let missing = self.missing_tasks(id);
        self.take_events(id, inventory.events);
        if let Some(session) = self.agents.sessions.get_mut(&id) {
            // They must not be launched while their end is being recorded.
            let unlaunched = missing.iter().map(|(_, key)| *key).filter(|key| {
                let task = self
                    .state
                    .job(key.job)
                    .filter(|job| job.epoch == key.epoch)
                    .and_then(|job| job.task_and_group(key.rank));
                task.is_some_and(|(task, _)| task.phase == TaskPhase::Assigned)
            });
            session.known.extend(unlaunched);
        }
        for (node, key) in missing {
            let exit = TaskExit {
                code: -1,
                at_ms: self.now_ms,
                reason: "the node has no trace of it any more".to_owned(),
                node_fault: true,
                usage: None,
            };
            self.agents
                .reports
                .entry(node)
                .or_default()
                .push((key, TaskInventory::Ended(exit)));
        }
        if let Some(node) = self.agents.node_of(id) {
            self.agents.touched.insert(node);
        }
    }

    /// Tasks that were seen to run on this node and of which its agent, unchanged since, knows nothing.
    ///
    /// A task that was starting when a backup was taken may have run since, and its agent would never launch it again.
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
            .filter(|(_, attempt, task)| match task.phase {
                TaskPhase::Assigned => {
                    attempt.phase == AttemptPhase::Starting
                        && attempt.epoch.0 <= self.state.epoch_floor
                }
                _ => matches!(task.phase, TaskPhase::Running { .. }),
            })
            .map(|(job, attempt, task)| TaskKey {
                job: job.id,
                epoch: attempt.epoch,
                rank: task.placement.rank,
            })
            .chain(node.orphans.iter().copied())
            .filter(|key| !session.known.contains(key))
            .map(|key| (node.id, key))
            .collect()
    }

    pub(crate) fn on_agent_report(&mut self, id: u64, report: AgentReport) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };

        // A busy agent renews its lease by what it is told anyway; an idle one needs an answer.
        if report.events.is_empty() || session.sent_ms + 500 <= self.now_ms {
            session.answer_due = true;
            self.agents.dirty.insert(id);
        }
        if let Some(node) = session.node {
            self.hear_node(node);
        }
        self.take_events(id, report.events);
        self.register_if_clean(id);
        self.heed_fitness(id);
    }

    pub(super) fn take_events(&mut self, id: u64, events: Vec<TaskEvent>) {
        for event in events {
            let Some(event) = self.defer_for_orphan(id, event) else {
                continue;
            };
            match event {
                TaskEvent::Described(task) => self.on_described(id, *task),
                TaskEvent::Completing(key) => self.on_completing(id, key),
                TaskEvent::State(key, task) => self.on_task_state(id, key, task),
                TaskEvent::Progress { key, progress } => self.on_progress(id, key, &progress),
                TaskEvent::Usage(key, report) => self.on_usage(id, key, &report),
                TaskEvent::Figures(key, report) => self.on_figures(id, key, &report),
                TaskEvent::Readiness(key, said) => self.on_readiness(id, key, said),
                TaskEvent::HostLoad(load) => self.on_host_load(id, load),
                TaskEvent::Gpu(event) => self.on_gpu_event(id, event),
                TaskEvent::Membership(key, said) => self.on_membership(id, key, said),
                TaskEvent::Imports(key, imports) => self.on_imports(id, key, imports),
                TaskEvent::Standbys(ready) => self.on_standbys(id, ready),
                TaskEvent::CheckpointVerified { job, record, .. }
                    if self.is_left_behind(id, job, record.epoch) => {}
                TaskEvent::CheckpointVerified {
                    job,
                    record,
                    trains_on,
                } => {
                    let trains_on = trains_on && self.state.has_guarantees();
                    let checkpoint = record.key(job);
                    self.proposals.push(
                        Command::RecordCheckpoint {
                            job,
                            record,
                            trains_on,
                        },
                        None,
                    );
                    self.on_checkpoint_written(id, checkpoint);
                }
                TaskEvent::CheckpointDamaged {
                    job,
                    epoch,
                    step,
                    reason,
                } => {
                    self.proposals.push(
                        Command::RejectCheckpoint {
                            job,
                            epoch,
                            step,
                            reason,
                        },
                        None,
                    );
                }
                TaskEvent::NotResumed(TaskKey { job, epoch, .. }) => {
                    let command = Command::RecordFreshStart { job, epoch };
                    if command.since() <= self.state.cluster_version {
                        self.proposals.push(command, None);
                    }
                }
                TaskEvent::CopyStore(store) => self.on_copy_store(id, store),
                TaskEvent::CopyFailed { checkpoint, .. } => self.on_copy_failed(id, checkpoint),
                TaskEvent::Host(report) => self.on_host_report(id, report),
                TaskEvent::HookFailed { key, hook, reason } => {
                    self.on_hook_failed(id, key, hook, &reason)
                }
            }
        }
    }

    /// True if an attempt has regrouped without this session's node. What its tasks there have done since does not count.
    fn is_left_behind(&self, id: u64, job: JobId, epoch: berth_types::Epoch) -> bool {
        let job = self
            .state
            .job(job)
            .filter(|job| job.epoch == epoch && job.generation().is_some());
        let node = self.agents.node_of(id);
        job.is_some_and(|job| {
            node.is_none_or(|node| self.state.tasks_on(job, node).next().is_none())
        })
    }

    fn on_task_state(&mut self, id: u64, key: TaskKey, mut task: TaskInventory) {
        if let TaskInventory::Ended(exit) = &mut task {
            let whole = (0..=MAX_REASON_BYTES.min(exit.reason.len()))
                .rfind(|at| exit.reason.is_char_boundary(*at));
            exit.reason.truncate(whole.unwrap_or(0));
            // The earliest failure counts as the cause. What was stopped for it came later, whatever its node's clock says.
            // An agent that has restarted since no longer knows that it sent the signal.
            if exit.reason.contains(TaskExit::STOPPED) || exit.code == EXIT_SIGTERM {
                let failed_ms = self.state.job(key.job).and_then(|job| failed_at_ms(job));
                exit.at_ms = exit.at_ms.max(failed_ms.unwrap_or(0));
            }
        }
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        // An elastic attempt may come back to a node that it has left.
        if matches!(task, TaskInventory::Running { .. })
            && let Some((nodes, node)) = self.agents.epilogs.get_mut(&key.job).zip(session.node)
        {
            nodes.remove(&node);
        }
        let awaited = is_awaited(self.state, session.node, key);
        match &task {
            TaskInventory::Preparing => {}
            TaskInventory::Running { .. } => {
                session.known.insert(key);
            }
            TaskInventory::Ended(_) => {
                session.ended.insert(key);
                if session.stale.remove(&key) {
                    // Others may have waited for its place.
                    self.agents.touched.extend(session.node);
                }
                let known_to_state = self.state.was_issued(key.job);
                if !awaited && known_to_state {
                    session.known.remove(&key);
                    session.ended.remove(&key);
                    session.out.forget.push(key);
                    self.agents.dirty.insert(id);
                }
            }
        }
        if let (true, Some(node), false) = (awaited, session.node, task == TaskInventory::Preparing)
        {
            self.agents
                .reports
                .entry(node)
                .or_default()
                .push((key, task));
        }
    }

    fn on_progress(&mut self, id: u64, key: TaskKey, said: &TaskProgress) {
        let job = self.state.jobs.get(&key.job);
        let is_current = |job: &&Arc<Job>| job.epoch == key.epoch && job.attempt.is_some();
        let Some(job) = job.filter(is_current) else {
            return;
        };
        if job
            .generation()
            .is_some_and(|own| !own.members.contains(&key.rank))
        {
            return;
        }
        if job
            .task_and_group(key.rank)
            .is_some_and(|(_, group)| !job.spec.trains(group))
        {
            return;
        }
        // Two copies of a task would be taken for one that goes back and forth.
        let node = self.agents.node_of(id);
        let copy = self.state.speculation(key.job, key.rank);
        if copy.is_some_and(|copy| Some(copy.task.placement.node) == node) {
            return;
        }
        if works_with_others(job, key) {
            self.agents.paces.hear(self.now_ms, job, key, said);
        }
        let reported = &mut self.agents.reported;
        reported.hear(self.now_ms, self.state, job, key.rank, said);
        self.on_loss(key, said);
        let progress = Progress {
            step: said.step,
            samples: said.samples,
            loss_micros: said.loss_micros,
            step_us: said.step_us,
            at_ms: self.now_ms,
        };
        let newest = self
            .agents
            .progress
            .entry(key.job)
            .or_insert((key.epoch, progress));
        // Ranks of a gang report the same step one after the other; the furthest is the gang's.
        if newest.0 != key.epoch || newest.1.step <= progress.step {
            *newest = (key.epoch, progress);
            self.agents.progress_changed.insert(key.job);
        }
    }

    fn on_host_load(&mut self, id: u64, load: HostLoad) {
        if let Some(node) = self.agents.node_of(id) {
            self.agents.paces.on_host_load(node, load);
        }
    }

    /// Proposes what agents reported, as one command per node.
    pub(crate) fn propose_reports(&mut self) {
        self.propose_regroups();
        // The last step of an attempt counts only before its end, and so do its last readings.
        let agents = &mut *self.agents;
        let tasks = agents.reports.values().flatten();
        let ended = tasks.filter(|(_, task)| matches!(task, TaskInventory::Ended(_)));
        let ended = Vec::from_iter(ended.map(|(key, _)| *key));
        let changed = ended
            .iter()
            .filter_map(|key| agents.progress_changed.take(&key.job));
        let changed: Vec<JobId> = changed.collect();
        self.propose_progress_of(changed);
        self.propose_figures_of(ended.iter().map(|key| key.job));
        self.propose_usage_of(ended.iter().map(|key| key.job).collect(), &ended);
        for (node, tasks) in std::mem::take(&mut self.agents.reports) {
            for part in tasks.chunks(MAX_TASKS_PER_COMMAND) {
                self.proposals.push(
                    Command::RecordTasks {
                        node,
                        tasks: part.to_vec(),
                    },
                    None,
                );
            }
        }
    }

    /// Puts the progress that changed into the log, as one entry for all jobs.
    pub(crate) fn propose_progress(&mut self) {
        let changed = std::mem::take(&mut self.agents.progress_changed);
        self.propose_progress_of(changed);
    }

    fn propose_progress_of(&mut self, jobs: impl IntoIterator<Item = JobId>) {
        let entry = |job| (self.agents.progress.get(&job)).map(|(epoch, p)| (job, *epoch, *p));
        let progress: Vec<_> = jobs.into_iter().filter_map(entry).collect();
        for part in progress.chunks(MAX_TASKS_PER_COMMAND) {
            self.proposals.push(
                Command::RecordProgress {
                    progress: part.to_vec(),
                },
                None,
            );
        }
    }
}

/// When the rank ended for whose failure a job's attempt is being stopped.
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

/// True if a task's steps are those of its whole attempt. Independent tasks have each their own: one that is behind the others
/// neither hangs nor holds anybody up.
fn works_with_others(job: &Job, key: TaskKey) -> bool {
    let attempt = job.attempt.as_ref();
    attempt.is_some_and(|attempt| {
        let index = usize::try_from(key.rank.0).unwrap_or(usize::MAX);
        let task = attempt.tasks.get(index);
        let group = task.and_then(|task| job.spec.groups.get(usize::from(task.placement.group)));
        attempt.tasks.len() == 1 || group.is_some_and(|group| group.gang)
    })
}
