//! Second copies of tasks that take much longer than the others of their group (speculative execution), and those that take the
//! place of lost ones.
//!
//! A copy is the same task of the same attempt on another node, so it needs neither an epoch nor a rank of its own. A task has
//! at most one at a time; its record stays until the attempt is over.

use std::sync::Arc;

use berth_types::{Attempt, JobId, NodeId, Rank, TaskKey, TaskPhase, TaskRecord};
use serde::{Deserialize, Serialize};

use super::{Job, State, milligpu_of};

/// The copy of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Speculation {
    /// The copy: where it sits and how far it is.
    pub task: TaskRecord,
    /// When it was placed.
    pub since_ms: u64,
    /// What its end means.
    pub stake: Stake,
    /// Ports of its own on its node.
    #[serde(default)]
    pub ports: Vec<u16>,
    /// Where earlier copies of the task were. Their agents would take another one for a repetition.
    #[serde(default)]
    pub nodes_before: Vec<NodeId>,
}

/// What the end of a copy means. Written to snapshots: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stake {
    /// The original runs, too: the first of both that exits 0 is the task's result.
    Race,
    /// The original is gone without a result, so the copy decides.
    Alone,
    /// Nothing: it is being stopped.
    None,
}

impl Speculation {
    /// True until its process is gone.
    pub fn is_live(&self) -> bool {
        !matches!(self.task.phase, TaskPhase::Ended { .. })
    }

    /// True while its end means something.
    pub fn is_wanted(&self) -> bool {
        self.is_live() && self.stake != Stake::None
    }

    /// True if the task's result is that of the copy.
    pub fn has_won(&self) -> bool {
        let is_done = matches!(self.task.phase, TaskPhase::Ended { code: 0, .. });
        is_done && self.stake != Stake::None
    }

    /// True if it is what there is of the task: the original is gone, or not needed any more.
    pub fn is_the_task(&self) -> bool {
        self.has_won() || self.stake == Stake::Alone
    }
}

impl State {
    /// The copy that was made of a task in its job's current attempt.
    pub fn speculation(&self, job: JobId, rank: Rank) -> Option<&Speculation> {
        self.speculations.get(&(job, rank)).map(AsRef::as_ref)
    }

    /// All of a job, by rank.
    pub fn speculations_of(&self, job: JobId) -> impl Iterator<Item = (Rank, &Arc<Speculation>)> {
        let range = (job, Rank(0))..=(job, Rank(u32::MAX));
        (self.speculations.range(range)).map(|((_, rank), copy)| (*rank, copy))
    }

    /// True while the process of any copy of a job's tasks may run.
    pub(crate) fn has_live_copy(&self, job: JobId) -> bool {
        self.speculations_of(job).any(|(_, copy)| copy.is_live())
    }

    /// True if an attempt only waits for copies that are being stopped: every task has ended, and what came of it stands.
    pub fn has_result(&self, job: &Job) -> bool {
        let is_ended = |task: &TaskRecord| matches!(task.phase, TaskPhase::Ended { .. });
        let attempt = job.attempt.as_ref();
        attempt.is_some_and(|attempt| attempt.tasks.iter().all(is_ended))
            && !(self.speculations_of(job.id)).any(|(_, copy)| copy.is_wanted())
    }

    /// Thousandths of GPUs that copies of a job's tasks hold.
    pub fn speculative_milligpu(&self, job: JobId) -> u64 {
        let live = self.speculations_of(job).filter(|(_, copy)| copy.is_live());
        milligpu_of(live.map(|(_, copy)| &copy.task.placement))
    }

    /// What is recorded of a task on this node: of the original or of its copy, whichever sits there.
    pub fn task_on(&self, node: NodeId, key: TaskKey) -> Option<&TaskRecord> {
        let attempt = self.job(key.job)?.attempt.as_ref();
        let attempt = attempt.filter(|attempt| attempt.epoch == key.epoch)?;
        let original = attempt.tasks.get(usize::try_from(key.rank.0).ok()?);
        let copy = self.speculation(key.job, key.rank).map(|copy| &copy.task);
        let mut both = original.into_iter().chain(copy);
        both.find(|task| task.placement.node == node)
    }

    /// The attempt with the copies in the places of their originals that are gone, or not needed any more.
    pub fn with_results(&self, job: JobId, mut attempt: Attempt) -> Attempt {
        for (rank, copy) in self
            .speculations_of(job)
            .filter(|(_, copy)| copy.is_the_task())
        {
            let index = usize::try_from(rank.0).unwrap_or(usize::MAX);
            if let Some(task) = attempt.tasks.get_mut(index) {
                *task = copy.task.clone();
            }
        }
        attempt
    }
}
