//! Checkpoints that a requeued job takes over from jobs that have ended.

use serde::{Deserialize, Serialize};

use crate::{CheckpointRecord, Epoch, JobId, JobView, NodeId};

/// Most jobs that one submission inherits from; their records must fit a log entry.
pub const MAX_SOURCES: usize = 1_500;

/// What a job goes on from before it has saved anything itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inheritance {
    /// One ended job of the same user; for an array, one ended element for each index that goes on.
    pub from_jobs: Vec<JobId>,
    /// Their checkpoints, each job's newest first. Set by the master that takes the submission, never by a client.
    pub checkpoints: Vec<Inherited>,
}

/// One such checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inherited {
    /// The job that had it.
    pub job: JobId,
    /// The index of the element that gets it.
    pub index: Option<u32>,
    /// With epoch 0, which sorts it before all that the new job saves.
    pub record: CheckpointRecord,
    /// The node that has it on its own disk.
    pub node: Option<NodeId>,
    /// How many workers wrote it; 0 if that is not known.
    pub workers: u32,
}

impl Inherited {
    /// What an ended job leaves, newest first.
    pub fn of(job: &JobView) -> Vec<Self> {
        let mut all: Vec<Self> = Vec::new();
        for record in &job.checkpoints {
            // Without epochs, steps alone give the order. An older attempt may have been further.
            if all
                .last()
                .is_some_and(|newer| newer.record.step <= record.step)
            {
                continue;
            }
            let attempt = job.past.iter().find(|past| past.epoch == record.epoch);
            let place = job
                .places
                .iter()
                .find(|place| (place.epoch, place.step) == (record.epoch, record.step));
            // Records of older releases have no places. Rank 0 nearly always saves.
            let first = attempt.and_then(|past| past.nodes.first().copied());
            let node = place.and_then(|place| place.written_on).or(first);
            all.push(Self {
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
                            .inherited()
                            .first()
                            .map_or(0, |first| first.workers)
                    },
                    |past| u32::try_from(past.size()).unwrap_or(0),
                ),
            });
        }
        all
    }
}

impl Inheritance {
    /// The part of one element of an array, if it has one.
    pub fn of_element(&self, index: u32) -> Option<Self> {
        let checkpoints = Vec::from_iter(
            self.checkpoints
                .iter()
                .filter(|one| one.index == Some(index))
                .cloned(),
        );
        Some(Self {
            from_jobs: vec![checkpoints.first()?.job],
            checkpoints,
        })
    }
}

impl crate::JobSpec {
    /// The checkpoints that it was submitted with.
    pub fn inherited(&self) -> &[Inherited] {
        self.checkpoint
            .inherits
            .as_ref()
            .map_or(&[], |inherits| &inherits.checkpoints)
    }
}
