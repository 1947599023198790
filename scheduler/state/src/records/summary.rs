//! What indexes and a leader's timers need to know of a job or a node.

use std::sync::Arc;

use berth_types::notifications::Occasion;
use berth_types::{
    AttemptPhase, Epoch, HealthStage, JobSpec, JobState, MILLI, NodeSpec, NodeState,
};

use super::{Job, Node, Summarise};
use crate::health::NodeHealth;

/// Why a leader looks at a job periodically. A job that just waits or runs has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Concern {
    /// It allows speculative copies, and some of its tasks have ended.
    Stragglers,
    /// Some of its tasks went with their nodes.
    LostTasks,
    /// A role with a start timeout is not ready.
    RoleStart,
    /// It is a replica that runs and has not been ready yet.
    ReplicaStart,
    /// Its workers are changing in place.
    Regrouping,
    /// It borrows GPUs, and has fewer workers than it could use.
    MayGrow,
    /// Its spec asks for a notification of a long wait, which may yet be sent.
    LongWait,
}

impl Concern {
    pub(super) const ALL: [Self; 7] = [
        Self::Stragglers,
        Self::LostTasks,
        Self::RoleStart,
        Self::ReplicaStart,
        Self::Regrouping,
        Self::MayGrow,
        Self::LongWait,
    ];

    fn bit(self) -> u8 {
        1 << self as u8
    }

    fn applies_to(self, job: &Job) -> bool {
        let Some(attempt) = &job.attempt else {
            return self == Self::LongWait
                && job.first_started_ms.is_none()
                && !job.wait_sent
                && job
                    .spec
                    .notify
                    .as_ref()
                    .is_some_and(|notify| notify.on.contains(&Occasion::Wait));
        };
        let runs = matches!(attempt.phase, AttemptPhase::Running);
        match self {
            Self::Stragglers => {
                runs && job.spec.speculation == Some(true)
                    && (job.tally.live() as usize) < attempt.tasks.len()
            }
            Self::LostTasks => runs && !job.lost.is_empty(),
            Self::RoleStart => {
                job.spec.has_roles()
                    && !matches!(attempt.phase, AttemptPhase::Stopping(_))
                    && job.starting_roles().next().is_some()
            }
            Self::ReplicaStart => {
                runs && job
                    .replica
                    .as_ref()
                    .is_some_and(|replica| !replica.was_ready)
            }
            Self::Regrouping => {
                runs && job.generation().is_some_and(|generation| {
                    generation.is_forming
                        || !generation.joining.is_empty()
                        || !generation.leaving.is_empty()
                        || job.is_short()
                })
            }
            Self::MayGrow => {
                job.borrows()
                    && job
                        .only_gang()
                        .is_some_and(|group| attempt.size() < group.max_workers as usize)
            }
            Self::LongWait => false,
        }
    }
}

/// A job before or after an entry.
#[derive(Clone, Debug, PartialEq)]
pub struct JobSummary {
    /// What it asks for.
    pub spec: Arc<JobSpec>,
    /// Where it is in its life.
    pub state: JobState,
    /// Its current attempt.
    pub attempt: Option<Epoch>,
    /// When that reaches its time limit, unless it is stopping. For a waiting job, when it misses its deadline.
    pub deadline_ms: Option<u64>,
    /// Elements of an array that have yet to become jobs.
    pub elements_left: u32,
    concerns: u8,
}

impl JobSummary {
    pub(super) fn has(&self, concern: Concern) -> bool {
        self.concerns & concern.bit() != 0
    }
}

impl Summarise for Job {
    type Summary = JobSummary;

    fn summary(&self) -> JobSummary {
        let attempt = self.attempt.as_deref();
        let live = attempt.filter(|attempt| !matches!(attempt.phase, AttemptPhase::Stopping(_)));
        let concerns = Concern::ALL
            .into_iter()
            .filter(|concern| concern.applies_to(self));
        JobSummary {
            spec: Arc::clone(&self.spec),
            state: self.state(),
            attempt: attempt.map(|attempt| attempt.epoch),
            deadline_ms: live.map_or_else(|| self.too_late_ms(), |_| self.deadline_ms()),
            elements_left: self.array.as_ref().map_or(0, |array| array.left),
            concerns: concerns.map(Concern::bit).sum(),
        }
    }
}

/// A node before or after an entry.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeSummary {
    /// What it offers.
    pub spec: Arc<NodeSpec>,
    /// Whether it can be used.
    pub state: NodeState,
    /// Out of service for its health.
    pub resting: bool,
    /// Its drain evicts, and jobs are left.
    pub is_evicting: bool,
    /// Held by tasks, or by other schedulers' pods.
    pub used_milligpu: u64,
    /// In service; 0 if it is lost.
    pub usable_milligpu: u64,
}

impl Summarise for Node {
    type Summary = NodeSummary;

    fn summary(&self) -> NodeSummary {
        let usable = if self.lost {
            0
        } else {
            self.usable_gpus() + self.foreign_gpus()
        };
        NodeSummary {
            spec: Arc::clone(&self.spec),
            state: self.state(),
            resting: self.resting,
            is_evicting: self.drain.as_ref().is_some_and(|drain| drain.evict)
                && !self.jobs.is_empty(),
            used_milligpu: self.gpus.iter().map(|gpu| u64::from(gpu.in_use())).sum(),
            usable_milligpu: usable as u64 * u64::from(MILLI),
        }
    }
}

impl Summarise for NodeHealth {
    /// True if the machine or a GPU is not healthy.
    type Summary = bool;

    fn summary(&self) -> bool {
        let mut records = self.gpus.values().chain([&self.machine]);
        records.any(|record| record.stage != HealthStage::Healthy)
    }
}
