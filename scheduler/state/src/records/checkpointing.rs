//! A job's observed checkpoint behaviour, and the eviction that waits for its next checkpoint.

use std::collections::BTreeMap;

use berth_types::Epoch;
use serde::{Deserialize, Serialize};

use super::{Job, JobKind, Node};

/// A checkpoint counts as fresh for this long after it is recorded, which allows for a planning round and its commit.
pub const CHECKPOINT_FRESH_MS: u64 = 3_000;

/// A job's checkpoint status. Recorded from cluster version 16 on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointStatus {
    /// When the current attempt's newest checkpoint was recorded.
    pub saved_ms: Option<u64>,
    /// If set, the current attempt stops at its next checkpoint, for this reason.
    #[serde(rename = "stops_for")]
    pub pending_stop_reason: Option<String>,
    /// True while a checkpoint request is open. The attempt's GPUs may then be nominated for other jobs.
    pub is_requested: bool,
    /// True if a request has timed out, so the job is assumed to checkpoint only on its own schedule.
    pub own_schedule: bool,
    /// The last attempt that was stopped at a checkpoint.
    pub stopped: Option<Epoch>,
    /// True if the job has failed after a stop at a checkpoint, or has ignored a checkpoint. Berth then no longer
    /// restarts it on its own initiative.
    pub resumes_badly: bool,
    /// The attempt in which a task that started from a standby has failed. The job starts cold from then on.
    #[serde(default)]
    pub failed_warm: Option<Epoch>,
    /// For a job with a deadline, the run time over all attempts that led to each known checkpoint.
    #[serde(default)]
    pub work_ms_by_step: BTreeMap<u64, u64>,
    /// The last attempts that failed after they had opened their checkpoint, oldest first.
    #[serde(default)]
    pub failed_after_opening: Vec<Epoch>,
    /// The newest attempt at the time when the owner went back to an earlier checkpoint. What it saves later is refused.
    #[serde(default)]
    pub rolled_back: Option<Epoch>,
}

impl Job {
    /// True if the job has a checkpoint status that satisfies `predicate`.
    fn checkpointing_matches(&self, predicate: impl FnOnce(&CheckpointStatus) -> bool) -> bool {
        self.checkpointing.as_deref().is_some_and(predicate)
    }

    /// True while an eviction waits for the checkpoint that the job was asked for.
    pub fn is_checkpoint_requested(&self) -> bool {
        self.checkpointing_matches(|status| status.is_requested)
    }

    /// True if asking the job for a checkpoint is of no use.
    pub fn ignores_checkpoint_requests(&self) -> bool {
        self.spec.checkpoint.grace_ms == Some(0)
            || self.checkpointing_matches(|status| status.own_schedule)
    }

    /// True if the current attempt has just completed a checkpoint.
    pub fn has_fresh_checkpoint(&self, now_ms: u64) -> bool {
        let is_fresh = |saved_ms| now_ms.abs_diff(saved_ms) <= CHECKPOINT_FRESH_MS;
        self.checkpointing_matches(|status| status.saved_ms.is_some_and(is_fresh))
    }

    /// True if the newest attempt was stopped at a checkpoint, and so has nothing more to save.
    pub fn was_stopped_at_checkpoint(&self) -> bool {
        self.checkpointing_matches(|status| status.stopped == Some(self.epoch))
    }

    /// True if the owner has gone back to a checkpoint during or after this attempt.
    pub fn has_rolled_back(&self, epoch: Epoch) -> bool {
        self.checkpointing_matches(|status| status.rolled_back >= Some(epoch))
    }

    /// True if a checkpoint of this attempt is one that the owner has gone back to, so that later saves on a node's disk
    /// must give way to it.
    pub fn is_chosen_checkpoint(&self, epoch: Epoch) -> bool {
        self.has_rolled_back(epoch) || (epoch.0 == 0 && self.spec.chosen_step().is_some())
    }

    /// True if a task of this attempt has opened its checkpoint, and then failed.
    pub(crate) fn failed_after_opening(&self, epoch: Epoch) -> bool {
        self.checkpointing_matches(|status| status.failed_after_opening.contains(&epoch))
    }

    /// True if the newest attempt is that of [`CheckpointStatus::failed_warm`].
    pub(crate) fn has_failed_warm(&self) -> bool {
        self.checkpointing_matches(|status| status.failed_warm == Some(self.epoch))
    }

    /// True if the job may start on this node from a standby: a process that has imported its libraries in advance. On
    /// real GPUs the job has to opt in.
    pub fn may_start_warm(&self, node: &Node) -> bool {
        let spec = &self.spec;
        let has_failed = self.checkpointing_matches(|status| status.failed_warm.is_some());
        let needs_gpus = spec.groups.iter().any(|group| group.resources.milligpu > 0);
        let by_default = !needs_gpus || node.spec.simulated_gpus;
        !has_failed && !spec.has_roles() && spec.restart.standby.unwrap_or(by_default)
    }

    /// See [`CheckpointStatus::resumes_badly`].
    pub fn resumes_badly(&self) -> bool {
        self.checkpointing_matches(|status| status.resumes_badly)
    }

    /// False if Berth must never restart the job on its own initiative.
    pub fn tolerates_restarts(&self) -> bool {
        let spec = &self.spec;
        let can_resume = match self.kind() {
            // The checkpoint of one independent task says nothing of the others.
            JobKind::Command | JobKind::CommandArray | JobKind::Script | JobKind::ScriptArray => {
                spec.groups.iter().any(|group| group.gang)
            }
            JobKind::Service | JobKind::Replica => true,
            // An allocation is tied to its caller, and evicted pods come back as a new job.
            JobKind::Allocation | JobKind::Pods => false,
        };
        can_resume && !spec.runs_once() && spec.preemptible != Some(false) && !self.resumes_badly()
    }

    /// True from a restart that Berth chose until the job has checkpointed again. A failure in that time is not charged
    /// to the job.
    pub(crate) fn is_resume_unproven(&self) -> bool {
        let newest = self.checkpoints.first();
        let is_unsaved_since = |stopped: Epoch| newest.is_none_or(|saved| saved.epoch <= stopped);
        self.checkpointing_matches(|status| status.stopped.is_some_and(is_unsaved_since))
            && !self.resumes_badly()
    }
}
