//! What a job has shown of its checkpoints, and the eviction that waits for its next one.

use berth_types::Epoch;
use serde::{Deserialize, Serialize};

use super::JobKind;
use super::{Job, Node};

/// A checkpoint counts as just completed for so long after it was recorded: time for a planning round and its commit.
pub const FRESH_MS: u64 = 3_000;

/// Kept from cluster version 16 on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saving {
    /// When the current attempt's newest checkpoint was recorded.
    pub saved_ms: Option<u64>,
    /// The reason for which the current attempt stops at its next checkpoint.
    pub stops_for: Option<String>,
    /// A request for that checkpoint is open, and the attempt's GPUs may be reserved for others.
    pub is_requested: bool,
    /// The job has let such a request run out, so it is taken to save only on its own schedule.
    pub own_schedule: bool,
    /// The last attempt that was stopped at a checkpoint.
    pub stopped: Option<Epoch>,
    /// The job has failed after such a stop, or has ignored a checkpoint. Berth no longer restarts it unasked.
    pub resumes_badly: bool,
    /// The attempt in which a task that started from a standby has failed. The job starts cold from then on.
    #[serde(default)]
    pub failed_warm: Option<Epoch>,
}

impl Job {
    /// True while an eviction waits for the checkpoint that the job was asked for.
    pub fn is_asked_to_save(&self) -> bool {
        self.saving
            .as_ref()
            .is_some_and(|saving| saving.is_requested)
    }

    /// True if asking the job for a checkpoint is of no use.
    pub fn saves_on_own_schedule(&self) -> bool {
        self.spec.checkpoint.grace_ms == Some(0)
            || self
                .saving
                .as_ref()
                .is_some_and(|saving| saving.own_schedule)
    }

    /// True if the current attempt has just completed a checkpoint.
    pub fn has_just_saved(&self, now_ms: u64) -> bool {
        let saved_ms = self.saving.as_ref().and_then(|saving| saving.saved_ms);
        saved_ms.is_some_and(|saved_ms| now_ms.abs_diff(saved_ms) <= FRESH_MS)
    }

    /// True if the newest attempt was stopped at a checkpoint, and so has nothing more to save.
    pub fn was_stopped_at_checkpoint(&self) -> bool {
        self.saving
            .as_ref()
            .is_some_and(|saving| saving.stopped == Some(self.epoch))
    }

    /// True if the newest attempt is that of [`Saving::failed_warm`].
    pub(crate) fn has_failed_warm(&self) -> bool {
        self.saving
            .as_ref()
            .is_some_and(|saving| saving.failed_warm == Some(self.epoch))
    }

    /// True if a standby on this node may import the job's libraries. On real GPUs the job has to opt in.
    pub fn may_start_warm(&self, node: &Node) -> bool {
        let has_failed = self
            .saving
            .as_ref()
            .is_some_and(|saving| saving.failed_warm.is_some());
        let wants_gpus = self
            .spec
            .groups
            .iter()
            .any(|group| group.resources.milligpu > 0);
        !has_failed
            && !self.spec.has_roles()
            && self
                .spec
                .restart
                .standby
                .unwrap_or(!wants_gpus || node.spec.simulated_gpus)
    }

    /// See [`Saving::resumes_badly`].
    pub fn resumes_badly(&self) -> bool {
        self.saving
            .as_ref()
            .is_some_and(|saving| saving.resumes_badly)
    }

    /// False if Berth must never restart the job unasked. Evicted pods come back as a new job.
    pub fn tolerates_restarts(&self) -> bool {
        let spec = &self.spec;
        let can_resume = match self.kind() {
            // The checkpoint of one independent task says nothing of the others.
            JobKind::Command | JobKind::Script => spec.groups.iter().any(|group| group.gang),
            JobKind::Service => true,
            JobKind::Allocation | JobKind::Pods => false,
        };
        can_resume && !spec.runs_once() && spec.preemptible != Some(false) && !self.resumes_badly()
    }

    /// True from a restart that Berth chose until the job has saved again. A failure in that time is not charged to the job.
    pub(crate) fn is_unproven_after_change(&self) -> bool {
        let stopped = self.saving.as_ref().and_then(|saving| saving.stopped);
        let saved = self.checkpoints.first().map(|checkpoint| checkpoint.epoch);
        stopped.is_some() && saved <= stopped && !self.resumes_badly()
    }
}
