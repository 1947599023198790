//! Checkpoints that a requeued job inherits from finished jobs.

use serde::{Deserialize, Serialize};

use crate::{CheckpointRecord, Epoch, JobId, JobView, NodeId};

/// Maximum number of jobs that one submission inherits from; their records must fit into a log entry.
pub const MAX_SOURCES: usize = 1_500;

/// The checkpoints that a job resumes from until it has written its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointInheritance {
    /// A finished job of the same user. For an array, one finished element per resumed index.
    pub from_jobs: Vec<JobId>,
    /// The checkpoints of `from_jobs`, each job's newest first. Set by the master that receives the submission, never
    /// by a client.
    pub checkpoints: Vec<InheritedCheckpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedCheckpoint {
    /// The job that the checkpoint comes from.
    pub job: JobId,
    /// The index of the array element that inherits the checkpoint.
    pub index: Option<u32>,
    /// Has epoch 0, so that it sorts before all of the new job's checkpoints.
    pub record: CheckpointRecord,
    /// The node that has the checkpoint on its local disk.
    pub node: Option<NodeId>,
    /// How many workers wrote the checkpoint; 0 if unknown.
    pub workers: u32,
}

impl InheritedCheckpoint {
    /// The checkpoints that can be inherited from a finished job, newest first.
    pub fn from_job(job: &JobView) -> Vec<Self> {
        let mut inherited: Vec<Self> = Vec::new();
        for record in &job.checkpoints {
            // Without epochs, only steps give the order, and an older attempt may have reached a later step.
            if inherited
                .last()
                .is_some_and(|newer| newer.record.step <= record.step)
            {
                continue;
            }
            let attempt = job.past.iter().find(|past| past.epoch == record.epoch);
            let location = job
                .checkpoint_locations
                .iter()
                .find(|location| (location.epoch, location.step) == (record.epoch, record.step));
            // Records of older releases have no locations. Rank 0 nearly always writes the checkpoint.
            let first_node = attempt.and_then(|past| past.nodes.first().copied());
            let node = location
                .and_then(|location| location.written_on)
                .or(first_node);
            inherited.push(Self {
                job: job.id,
                index: job.element.map(|element| element.index),
                record: CheckpointRecord {
                    epoch: Epoch(0),
                    ..record.clone()
                },
                node: node.filter(|_| job.spec.checkpoint.dir.is_empty()),
                workers: attempt.map_or_else(
                    || {
                        job.spec
                            .inherited_checkpoints()
                            .first()
                            .map_or(0, |first| first.workers)
                    },
                    |past| u32::try_from(past.size()).unwrap_or(0),
                ),
            });
        }
        inherited
    }
}

impl CheckpointInheritance {
    /// The checkpoints for one array element; `None` if it has none.
    pub fn for_element(&self, index: u32) -> Option<Self> {
        let checkpoints: Vec<_> = self
            .checkpoints
            .iter()
            .filter(|checkpoint| checkpoint.index == Some(index))
            .cloned()
            .collect();
        Some(Self {
            from_jobs: vec![checkpoints.first()?.job],
            checkpoints,
        })
    }
}

impl crate::JobSpec {
    pub fn inherited_checkpoints(&self) -> &[InheritedCheckpoint] {
        self.checkpoint
            .inherits
            .as_ref()
            .map_or(&[], |inherits| &inherits.checkpoints)
    }
}
