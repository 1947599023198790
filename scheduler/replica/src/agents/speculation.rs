//! Speculative execution: copies of independent (non-gang) tasks that are much slower than their peers, or were lost.
//!
//! Everything follows from the replicated state, so a new leader continues where the old one stopped.

use berth_types::units::pluralise;
use berth_types::{Attempt, Epoch, JobId, TaskKey, TaskPhase, TaskRecord};

use super::session::NodeSession;
use crate::launch::{self, LaunchBuilder, task_key};
use crate::leader::Leader;
use crate::stragglers::LateTasks;
use berth_planner::{SpareCapacity, all_free_capacity, uncontended_capacity};
use berth_state::apply::check_extra_task;
use berth_state::command::{Command, SpeculationChange, SpeculationCommand};
use berth_state::{CopyRole, Job, JobConcern, Node, SpeculativeCopy, State};

/// A placement search reads every node. After a failed one, the leader pauses for a millisecond per this many nodes,
/// which is less than a tick up to 1,000 nodes.
const NODES_PER_MS: u64 = 5;

/// When the next placement search of each kind may begin.
#[derive(Default)]
pub(super) struct SearchBackoff {
    stragglers_ms: u64,
    lost_tasks_ms: u64,
}

fn next_search_ms(state: &State, now_ms: u64) -> u64 {
    now_ms + state.nodes.len() as u64 / NODES_PER_MS
}

/// Copies that hold resources on a node, with their jobs and attempts.
pub(super) fn copies_on<'a>(
    state: &'a State,
    node: &'a Node,
) -> impl Iterator<Item = (&'a Job, &'a Attempt, &'a SpeculativeCopy)> + 'a {
    node.jobs.keys().flat_map(move |id| {
        let job = state.job(*id).map(AsRef::as_ref);
        let attempt = job.and_then(|job| Some((job, job.attempt.as_deref()?)));
        let copies = state.speculations_of(*id).map(|(_, copy)| copy.as_ref());
        let on_node = copies.filter(|copy| copy.is_live() && copy.task.placement.node == node.id);
        on_node.filter_map(move |copy| attempt.map(|(job, attempt)| (job, attempt, copy)))
    })
}

/// True if this record is that of the task's copy.
pub(super) fn is_copy(state: &State, key: TaskKey, task: &TaskRecord) -> bool {
    let copy = state.speculation(key.job, key.rank);
    copy.is_some_and(|copy| copy.task.placement.node == task.placement.node)
}

/// Whether the task's copy has finished first, so that the original is no longer needed.
pub(super) fn is_superseded(state: &State, original: TaskKey) -> bool {
    let copy = state.speculation(original.job, original.rank);
    copy.is_some_and(SpeculativeCopy::has_won)
}

/// Adds the launches and stops of copies, and the stops of superseded originals, to the session's next directive.
/// Returns whether anything was added.
pub(super) fn refresh(
    launcher: &LaunchBuilder<'_>,
    node: &Node,
    session: &mut NodeSession,
    may_launch: bool,
) -> bool {
    let state = launcher.state();
    let mut added = false;
    for (job, attempt, copy) in copies_on(state, node) {
        let key = task_key(job, attempt, &copy.task);
        let is_unsent = copy.task.phase == TaskPhase::Assigned && !session.tasks.contains(&key);
        if !copy.is_needed() {
            added |= session.queue_task_stop(key);
        } else if is_unsent && may_launch {
            session.tasks.insert(key);
            let launch = launcher.speculative_copy(job, attempt, copy);
            session.outbox.launch.push(launch);
            added = true;
        }
    }
    for (job, attempt) in launch::attempts_on(state, node) {
        for (rank, copy) in state.speculations_of(job.id) {
            let key = TaskKey {
                job: job.id,
                epoch: attempt.epoch,
                rank,
            };
            if copy.has_won()
                && let Some(task) = state.task_on(node.id, key)
                && !matches!(task.phase, TaskPhase::Ended { .. })
                && !is_copy(state, key, task)
            {
                added |= session.queue_task_stop(key);
            }
        }
    }
    added
}

impl Leader<'_> {
    /// Copies a group's late tasks onto GPUs that no job waits for, and stops copies whose GPUs are needed. Proposes
    /// one change at a time, so that the next sees its result.
    pub(crate) fn poll_speculation(&mut self) {
        let state = self.state;
        let now_ms = self.now_ms;
        if now_ms < self.agents.search_backoff.stragglers_ms {
            return;
        }
        let mut search = StragglerSearch {
            state,
            now_ms,
            spare: None,
        };
        let command = state.jobs_with(JobConcern::Stragglers).find_map(|job| {
            let attempt = job.attempt.as_deref()?;
            let stop = search.stop_blocking_copy(job, attempt);
            stop.or_else(|| search.copy_late_task(job, attempt))
        });
        if let Some(command) = command {
            self.agents.search_backoff.stragglers_ms = 0;
            self.proposals.push(command, None);
        } else if search.spare.is_some() {
            // Only a search that had to compute the spare capacity is costly enough for a pause.
            self.agents.search_backoff.stragglers_ms = next_search_ms(state, now_ms);
        }
    }

    /// Reruns tasks that were lost with their nodes, one at a time, while the rest of the attempt continues.
    pub(crate) fn replace_lost_tasks(&mut self) {
        let state = self.state;
        let now_ms = self.now_ms;
        if now_ms < self.agents.search_backoff.lost_tasks_ms {
            return;
        }
        let mut free = None;
        let mut jobs = state.jobs_with(JobConcern::LostTasks);
        let command = jobs.find_map(|job| copy_lost_task(state, job, &mut free));
        if let Some(command) = command {
            self.agents.search_backoff.lost_tasks_ms = 0;
            self.proposals.push(command, None);
        } else if free.is_some() {
            self.agents.search_backoff.lost_tasks_ms = next_search_ms(state, now_ms);
        }
    }
}

fn speculation_command(
    job: JobId,
    epoch: Epoch,
    change: SpeculationChange,
    reason: String,
) -> Command {
    Command::Speculate(SpeculationCommand {
        job,
        epoch,
        change,
        reason,
    })
}

/// Whether an attempt may get new copies. After a restore, any agent may have run or stopped its tasks already, and
/// would ignore the launch.
fn may_copy(state: &State, attempt: &Attempt) -> bool {
    !state.predates_restore(attempt.epoch)
}

/// Starts a copy of the first lost task that can be placed. Computes `free` on first use.
fn copy_lost_task<'s>(
    state: &'s State,
    job: &Job,
    free: &mut Option<SpareCapacity<'s>>,
) -> Option<Command> {
    let attempt = job.attempt.as_deref()?;
    if !may_copy(state, attempt) {
        return None;
    }
    job.lost_tasks.iter().find_map(|&rank| {
        // A copy that is stopping still holds its resources.
        let copy = state.speculation(job.id, rank);
        if copy.is_some_and(SpeculativeCopy::is_live) {
            return None;
        }
        let task = attempt.tasks.get(rank.0 as usize)?;
        let capacity = free.get_or_insert_with(|| all_free_capacity(state));
        let placement = capacity.place_copy(job, attempt, &task.placement)?;
        check_extra_task(state, job, &placement).ok()?;
        let reason = "its node was lost".to_owned();
        let start = SpeculationChange::JobStart(placement);
        Some(speculation_command(job.id, attempt.epoch, start, reason))
    })
}

/// One pass over the jobs that may have late tasks.
struct StragglerSearch<'s> {
    state: &'s State,
    now_ms: u64,
    /// Computed on first use, since that reads every node.
    spare: Option<SpareCapacity<'s>>,
}

impl<'s> StragglerSearch<'s> {
    fn spare(&mut self) -> &mut SpareCapacity<'s> {
        self.spare
            .get_or_insert_with(|| uncontended_capacity(self.state, self.now_ms))
    }

    /// Stops a copy on a node that a pending job needs.
    fn stop_blocking_copy(&mut self, job: &Job, attempt: &Attempt) -> Option<Command> {
        let state = self.state;
        let is_racing = |copy: &SpeculativeCopy| copy.is_live() && copy.role == CopyRole::Race;
        let mut copies = state.speculations_of(job.id);
        let (rank, _) = copies.find(|(_, copy)| {
            is_racing(copy) && self.spare().is_contended(copy.task.placement.node)
        })?;
        let reason = "other jobs wait for what it holds".to_owned();
        let stop = SpeculationChange::Stop(rank);
        Some(speculation_command(job.id, attempt.epoch, stop, reason))
    }

    /// Starts a copy of the first late task without one, if that is worthwhile.
    fn copy_late_task(&mut self, job: &Job, attempt: &Attempt) -> Option<Command> {
        let state = self.state;
        if !may_copy(state, attempt) {
            return None;
        }
        let ran_ms = self.now_ms.saturating_sub(attempt.started_ms);
        let groups = (0u16..).zip(&job.spec.groups);
        for (index, _) in groups.filter(|(_, group)| !group.gang) {
            let tasks = attempt.tasks.iter();
            let tasks: Vec<&TaskRecord> =
                tasks.filter(|task| task.placement.group == index).collect();
            let finished_ms = tasks.iter().filter_map(|task| match task.phase {
                TaskPhase::Ended { code: 0, at_ms } => {
                    Some(at_ms.saturating_sub(attempt.started_ms))
                }
                _ => None,
            });
            let Some(late) = LateTasks::detect(tasks.len(), ran_ms, finished_ms.collect()) else {
                continue;
            };
            let copies = state.speculations_of(job.id);
            let live =
                copies.filter(|(_, copy)| copy.is_live() && copy.task.placement.group == index);
            if live.count() >= late.max_copies {
                continue;
            }

            let candidates = tasks.iter().filter(|task| {
                let is_running = matches!(task.phase, TaskPhase::Running { .. });
                is_running && state.speculation(job.id, task.placement.rank).is_none()
            });
            for task in candidates.take(late.max_copies) {
                let placement = self.spare().place_copy(job, attempt, &task.placement);
                // The job's queue may be at its limit.
                if let Some(placement) = placement
                    && check_extra_task(state, job, &placement).is_ok()
                {
                    let reason = copy_reason(&late, tasks.len(), task);
                    let start = SpeculationChange::JobStart(placement);
                    return Some(speculation_command(job.id, attempt.epoch, start, reason));
                }
            }
        }
        None
    }
}

/// Explains to users why a task is copied, and what the copy costs.
fn copy_reason(late: &LateTasks, tasks: usize, task: &TaskRecord) -> String {
    let seconds = |ms: u64| ms as f64 / 1000.0;
    let median = seconds(late.median_ms);
    let price = match task.placement.milligpu() {
        0 => "no GPU".to_owned(),
        milligpu => pluralise(milligpu as f64 / 1000.0, "GPU"),
    };
    format!(
        "it takes {:.1} s so far, {} of {tasks} tasks took {median:.1} s in the median; a copy costs about {median:.1} s of {price}",
        seconds(late.ran_ms),
        late.finished,
    )
}
