//! Tracks which nodes have a checkpoint on their local disks.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use berth_types::{CheckpointKey, CheckpointLocations, Epoch, JobId, NodeId};
use serde::{Deserialize, Serialize};

use super::State;

/// The nodes that have a registered checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Copies")]
pub struct CheckpointCopies {
    /// The node that wrote the checkpoint.
    pub origin: Option<NodeId>,
    /// The nodes that have copied the checkpoint.
    pub nodes: BTreeSet<NodeId>,
}

impl CheckpointCopies {
    /// Returns the origin and all nodes with a copy.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.origin.into_iter().chain(self.nodes.iter().copied())
    }
}

/// The keys of all of a job's checkpoints.
pub(super) fn checkpoint_range(job: JobId) -> RangeInclusive<CheckpointKey> {
    let key = |epoch, step| CheckpointKey {
        job,
        epoch: Epoch(epoch),
        step,
    };
    key(0, 0)..=key(u32::MAX, u64::MAX)
}

impl State {
    /// Returns the copies of a job's checkpoints, oldest first. A job that checkpoints to shared storage has none.
    pub fn copies_of(
        &self,
        job: JobId,
    ) -> impl Iterator<Item = (&CheckpointKey, &CheckpointCopies)> {
        self.checkpoint_copies.range(checkpoint_range(job))
    }

    /// Returns the locations of a job's checkpoints for display, newest first.
    pub fn checkpoint_locations(&self, job: JobId) -> Vec<CheckpointLocations> {
        let location = |(key, copies): (&CheckpointKey, &CheckpointCopies)| CheckpointLocations {
            epoch: key.epoch,
            step: key.step,
            written_on: copies.origin,
            copied_to: copies.nodes.iter().copied().collect(),
        };
        let mut locations: Vec<CheckpointLocations> = self.copies_of(job).map(location).collect();
        locations.reverse();
        locations
    }
}
