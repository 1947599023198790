//! Attempts whose processes regroup: they take in workers and let others go without ending.
//!
//! Tasks keep their numbers, and a new one gets the next. What the program calls its rank is a task's place among the members.

use serde::{Deserialize, Serialize};

use crate::{Attempt, AttemptEnd, Epoch, JobId, Rank, TaskRecord};

/// So many tasks of an attempt may have come and gone. The next change is a restart, which keeps its record short.
pub const MAX_FORMER_TASKS: usize = 256;

/// Who trains together in an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// From 1.
    pub number: u32,
    /// In the order of their ranks in the program.
    pub members: Vec<Rank>,
    /// So many of the last members have no state yet.
    pub newcomers: u32,
    /// Tasks that start while the members train on.
    pub joining: Vec<Rank>,
    /// Members of the generation before, which go at its last step.
    pub leaving: Vec<Rank>,
    /// Not every member has entered it yet.
    pub is_forming: bool,
    /// Why no steps are made: a member is gone, and the others have not regrouped yet.
    pub loss: Option<AttemptEnd>,
    /// Every member has the whole state, so the others can go on without one.
    pub survives: bool,
    /// A newcomer has failed, so it takes no more.
    pub is_full: bool,
    /// A member has finished, so nothing changes any more.
    pub is_final: bool,
    /// When anything of this has changed last.
    pub since_ms: u64,
    /// When the oldest of `joining` was placed.
    pub joining_ms: u64,
    /// For how long the last planned change has kept the members from training.
    pub pause_ms: Option<u64>,
}

impl Generation {
    /// The rank that a task has in the program, or will have.
    pub fn position(&self, task: Rank) -> Option<usize> {
        (self.members.iter().chain(&self.joining)).position(|own| *own == task)
    }

    /// True if the task has the training's state.
    pub fn holds_state(&self, task: Rank) -> bool {
        let holders = self.members.len().saturating_sub(self.newcomers as usize);
        self.members[..holders].contains(&task)
    }

    /// True if the task has no part in this generation or the one before.
    pub fn is_rid_of(&self, task: Rank) -> bool {
        self.position(task).is_none() && !self.leaving.contains(&task)
    }
}

impl Attempt {
    /// Its tasks in the order of the program's ranks, without those that it has let go.
    pub fn workers(&self) -> impl Iterator<Item = &TaskRecord> + Clone {
        let generation = self.generation.as_deref();
        let all = generation.map_or(self.tasks.as_slice(), |_| &[]);
        let ranks = (generation.into_iter()).flat_map(|own| own.members.iter().chain(&own.joining));
        all.iter()
            .chain(ranks.filter_map(|rank| self.tasks.get(rank.0 as usize)))
    }

    /// How many those are.
    pub fn size(&self) -> usize {
        let size = |own: &Generation| own.members.len() + own.joining.len();
        self.generation.as_deref().map_or(self.tasks.len(), size)
    }

    /// The number of its generation, and how many train in it; 1 and all tasks if it does not regroup.
    pub fn training(&self) -> (u32, usize) {
        let of = |own: &Generation| (own.number, own.members.len());
        self.generation.as_deref().map_or((1, self.tasks.len()), of)
    }

    /// The rank in the program of a task that trains.
    pub fn member(&self, task: Rank) -> Option<usize> {
        match &self.generation {
            Some(own) => own.members.iter().position(|member| *member == task),
            None => Some(task.0 as usize).filter(|index| *index < self.tasks.len()),
        }
    }
}

/// What a task that can regroup says of itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The generation that it has entered; 0 while it waits for its first.
    pub generation: u32,
    /// Where the others meet if it is their rank 0.
    pub port: u16,
    /// See [`Generation::survives`].
    pub survives: bool,
    /// For how long entering has kept it from training.
    pub pause_ms: u64,
}

/// A generation, as agents are told.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerationOrder {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// See [`Generation::number`].
    pub number: u32,
    /// See [`Generation::members`].
    pub members: Vec<Rank>,
    /// The node on which they meet.
    pub address: String,
    /// Its port.
    pub port: u16,
    /// It follows on the loss of a member, so the step under way will not end.
    pub has_loss: bool,
    /// It has lost a member itself, and the others wait for a replacement.
    pub is_broken: bool,
}

/// GPUs that a job holds beyond the fewest that it asks for, and gives back when others wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loan {
    /// Thousandths of GPUs, now.
    pub milligpu: u64,
    /// Since when it is so many.
    pub since_ms: u64,
    /// Thousandths of GPUs times milliseconds before that, in all attempts.
    pub before: u64,
}

impl Loan {
    /// Thousandths of GPUs times milliseconds in all.
    pub fn until(&self, now_ms: u64) -> u64 {
        let lately = self
            .milligpu
            .saturating_mul(now_ms.saturating_sub(self.since_ms));
        self.before.saturating_add(lately)
    }
}
