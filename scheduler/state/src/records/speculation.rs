//! Speculative copies of tasks that take much longer than the rest of their group, and copies that replace lost tasks.
//!
//! A copy is the same task of the same attempt on another node, so it needs neither an epoch nor a rank of its own. A
//! task has at most one at a time; its record stays until the attempt is over.

use std::sync::Arc;

use berth_types::{Attempt, JobId, NodeId, Rank, TaskKey, TaskPhase, TaskRecord};
use serde::{Deserialize, Serialize};

use super::{Job, State, milligpu_of};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Speculation")]
pub struct SpeculativeCopy {
    /// The copy's placement and phase.
    pub task: TaskRecord,
    /// The time at which the copy was placed.
    pub since_ms: u64,
    #[serde(rename = "stake")]
    pub role: CopyRole,
    /// The ports that the copy leases on its node.
    #[serde(default)]
    pub ports: Vec<u16>,
    /// The nodes of earlier copies of the task. Their agents would mistake another copy for a repeated start.
    #[serde(default)]
    pub nodes_before: Vec<NodeId>,
}

/// The effect of a copy's exit on its task. Stored in snapshots, so variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRole {
    /// The original runs too, and the first to exit 0 provides the task's result.
    Race,
    /// The original is gone without a result, so the copy decides.
    Alone,
    /// The copy is being stopped, and its exit is ignored.
    None,
}

impl SpeculativeCopy {
    /// True until the copy's process has ended.
    pub fn is_live(&self) -> bool {
        !matches!(self.task.phase, TaskPhase::Ended { .. })
    }

    /// True while the copy runs and can still decide the task's result.
    pub fn is_needed(&self) -> bool {
        self.is_live() && self.role != CopyRole::None
    }

    /// True if the task's result is that of the copy.
    pub fn has_won(&self) -> bool {
        let is_done = matches!(self.task.phase, TaskPhase::Ended { code: 0, .. });
        is_done && self.role != CopyRole::None
    }

    /// True if the copy stands for the task, because the original is gone or no longer needed.
    pub fn replaces_original(&self) -> bool {
        self.has_won() || self.role == CopyRole::Alone
    }
}

impl State {
    /// The copy that was made of a task in its job's current attempt.
    pub fn speculation(&self, job: JobId, rank: Rank) -> Option<&SpeculativeCopy> {
        self.speculations.get(&(job, rank)).map(AsRef::as_ref)
    }

    /// Returns a job's speculative copies, by rank.
    pub fn speculations_of(
        &self,
        job: JobId,
    ) -> impl Iterator<Item = (Rank, &Arc<SpeculativeCopy>)> {
        let range = (job, Rank(0))..=(job, Rank(u32::MAX));
        self.speculations
            .range(range)
            .map(|((_, rank), copy)| (*rank, copy))
    }

    /// True while the process of any copy of a job's tasks may run.
    pub(crate) fn has_live_copy(&self, job: JobId) -> bool {
        self.speculations_of(job).any(|(_, copy)| copy.is_live())
    }

    /// True if every task has ended with a final result, so the attempt waits at most for stopping copies.
    pub fn has_result(&self, job: &Job) -> bool {
        let is_ended = |task: &TaskRecord| matches!(task.phase, TaskPhase::Ended { .. });
        let attempt = job.attempt.as_ref();
        attempt.is_some_and(|attempt| attempt.tasks.iter().all(is_ended))
            && !self
                .speculations_of(job.id)
                .any(|(_, copy)| copy.is_needed())
    }

    /// Thousandths of GPUs that copies of a job's tasks hold.
    pub fn speculative_milligpu(&self, job: JobId) -> u64 {
        let live = self.speculations_of(job).filter(|(_, copy)| copy.is_live());
        milligpu_of(live.map(|(_, copy)| &copy.task.placement))
    }

    /// Returns the record of a task's original or copy, whichever is on this node.
    pub fn task_on(&self, node: NodeId, key: TaskKey) -> Option<&TaskRecord> {
        let attempt = self.job(key.job)?.attempt.as_ref();
        let attempt = attempt.filter(|attempt| attempt.epoch == key.epoch)?;
        let original = attempt.tasks.get(usize::try_from(key.rank.0).ok()?);
        let copy = self.speculation(key.job, key.rank).map(|copy| &copy.task);
        let mut tasks = [original, copy].into_iter().flatten();
        tasks.find(|task| task.placement.node == node)
    }

    /// True while the state waits for the end of this task on this node, whether it runs or is being stopped.
    pub fn awaits_task(&self, node: NodeId, key: TaskKey) -> bool {
        let orphan_record = || Some(&self.orphan_task(node, key)?.record);
        let task = self.task_on(node, key).or_else(orphan_record);
        task.is_some_and(|task| !matches!(task.phase, TaskPhase::Ended { .. }))
    }

    /// Returns the attempt with each original that is gone or no longer needed replaced by its copy.
    pub fn with_winning_copies(&self, job: JobId, mut attempt: Attempt) -> Attempt {
        for (rank, copy) in self.speculations_of(job) {
            if copy.replaces_original()
                && let Some(task) = attempt.tasks.get_mut(rank.0 as usize)
            {
                *task = copy.task.clone();
            }
        }
        attempt
    }
}
