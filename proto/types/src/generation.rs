//! Elastic attempts, whose processes regroup: workers join and leave without a restart.
//!
//! A task keeps its `Rank`, and a new task gets the next one. The rank that the training program sees is the task's
//! position among the members.

use serde::{Deserialize, Serialize};

use crate::{Attempt, AttemptEnd, Epoch, JobId, Rank, TaskRecord};

/// Maximum number of tasks that may have left an attempt. The next resize is then a restart, which bounds the attempt's
/// record.
pub const MAX_FORMER_TASKS: usize = 256;

/// The set of workers that train together in an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// Starts at 1.
    pub number: u32,
    /// The tasks that train, ordered by their rank in the program.
    pub members: Vec<Rank>,
    /// How many of the last `members` have no training state yet.
    pub newcomers: u32,
    /// Tasks that are starting while the members continue training.
    pub joining: Vec<Rank>,
    /// Members of the previous generation, which leave after its last step.
    pub leaving: Vec<Rank>,
    /// Some members have not entered this generation yet.
    pub is_forming: bool,
    /// Set while training is stalled because a member was lost and the others have not regrouped.
    pub loss: Option<AttemptEnd>,
    /// Every member has the full training state, so the attempt survives the loss of one.
    #[serde(rename = "survives")]
    pub survives_loss: bool,
    /// The attempt accepts no more newcomers, because one has failed or the cluster was restored.
    #[serde(rename = "is_full")]
    pub refuses_newcomers: bool,
    /// A member has finished, so membership is frozen.
    pub is_final: bool,
    /// When this record last changed.
    pub since_ms: u64,
    /// When the oldest of `joining` was placed.
    pub joining_ms: u64,
    /// How long the last planned resize paused training.
    pub pause_ms: Option<u64>,
}

impl Generation {
    /// The rank that a task has in the program, or will have.
    pub fn position(&self, task: Rank) -> Option<usize> {
        self.members
            .iter()
            .chain(&self.joining)
            .position(|rank| *rank == task)
    }

    /// True if the task has the training's state.
    pub fn holds_state(&self, task: Rank) -> bool {
        let holders = self.members.len().saturating_sub(self.newcomers as usize);
        self.members[..holders].contains(&task)
    }

    /// True if the task is neither a member, nor joining, nor leaving.
    pub fn has_removed(&self, task: Rank) -> bool {
        self.position(task).is_none() && !self.leaving.contains(&task)
    }
}

impl Attempt {
    /// The members and joining tasks, ordered by their rank in the program.
    pub fn workers(&self) -> impl Iterator<Item = &TaskRecord> + Clone {
        // Without a generation, every task is a worker.
        let (fixed, members, joining): (&[TaskRecord], &[Rank], &[Rank]) = match &self.generation {
            Some(generation) => (&[], &generation.members, &generation.joining),
            None => (&self.tasks, &[], &[]),
        };
        let ranks = members.iter().chain(joining);
        let elastic = ranks.filter_map(|rank| self.tasks.get(rank.0 as usize));
        fixed.iter().chain(elastic)
    }

    /// The number of workers, including those that are joining.
    pub fn size(&self) -> usize {
        match &self.generation {
            Some(generation) => generation.members.len() + generation.joining.len(),
            None => self.tasks.len(),
        }
    }

    /// The generation's number and member count; 1 and the task count if the attempt does not regroup.
    pub fn generation_and_size(&self) -> (u32, usize) {
        match &self.generation {
            Some(generation) => (generation.number, generation.members.len()),
            None => (1, self.tasks.len()),
        }
    }

    /// A task's rank in the program; `None` if the task is not a member.
    pub fn member_rank(&self, task: Rank) -> Option<usize> {
        let index = task.0 as usize;
        match &self.generation {
            Some(generation) => generation.members.iter().position(|member| *member == task),
            None => (index < self.tasks.len()).then_some(index),
        }
    }
}

/// Status reported by a task that can regroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipReport {
    /// The generation that the task has entered; 0 while it waits for its first.
    pub generation: u32,
    /// The rendezvous port, in case this task becomes rank 0.
    pub port: u16,
    /// See [`Generation::survives_loss`].
    #[serde(rename = "survives")]
    pub survives_loss: bool,
    /// How long entering the generation paused training.
    pub pause_ms: u64,
}

/// A generation as it is sent to agents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerationOrder {
    pub job: JobId,
    pub epoch: Epoch,
    /// See [`Generation::number`].
    pub number: u32,
    /// See [`Generation::members`].
    pub members: Vec<Rank>,
    /// Address of the rendezvous node.
    pub address: String,
    pub port: u16,
    /// This generation follows the loss of a member, so the current step will not finish.
    pub has_loss: bool,
    /// This generation has itself lost a member, and the others are waiting for a replacement.
    pub is_broken: bool,
}

/// GPUs allocated to a job beyond its minimum, which it returns when other jobs are waiting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BorrowedGpus {
    /// Thousandths of GPUs currently borrowed.
    pub milligpu: u64,
    /// When `milligpu` last changed.
    pub since_ms: u64,
    /// Milli-GPU-milliseconds borrowed before `since_ms`, over all attempts.
    #[serde(rename = "before")]
    pub earlier_milligpu_ms: u64,
}

impl BorrowedGpus {
    /// Total milli-GPU-milliseconds borrowed up to `now_ms`.
    pub fn total_until(&self, now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.since_ms);
        let current = self.milligpu.saturating_mul(elapsed_ms);
        self.earlier_milligpu_ms.saturating_add(current)
    }
}
