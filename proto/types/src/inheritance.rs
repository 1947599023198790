//! Checkpoints that a requeued job inherits from finished jobs.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::{CheckpointRecord, Epoch, JobId, JobSpec, JobView, NodeId};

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
    /// The step that the owner has gone back to. `checkpoints` then has none after it.
    #[serde(default)]
    pub chosen_step: Option<u64>,
    /// Without these checkpoints the job fails, since a start from scratch would overwrite what it was to continue. Set
    /// by the master.
    #[serde(default)]
    pub must_resume: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedCheckpoint {
    /// The job that the checkpoint comes from; 0 for that of `checkpoint.from`.
    pub job: JobId,
    /// The index of the array element that inherits the checkpoint. `None` stands for every element that has no other.
    pub index: Option<u32>,
    /// Has epoch 0, so that it sorts before all of the new job's checkpoints.
    pub record: CheckpointRecord,
    /// The node that has the checkpoint on its local disk.
    pub node: Option<NodeId>,
    /// How many workers wrote the checkpoint; 0 if unknown.
    pub workers: u32,
    /// When the source job used `node`. A pool gives a node's name to one machine after another.
    #[serde(default)]
    pub used_ms: u64,
}

impl InheritedCheckpoint {
    /// The durable checkpoint that `checkpoint.from` stands for.
    pub fn from_store(record: CheckpointRecord) -> Self {
        Self {
            job: JobId(0),
            index: None,
            record: CheckpointRecord {
                epoch: Epoch(0),
                ..record
            },
            node: None,
            workers: 0,
            used_ms: 0,
        }
    }

    /// The checkpoints that can be inherited from a finished job, newest first.
    pub fn from_job(job: &JobView) -> Vec<Self> {
        let mut inherited: Vec<Self> = Vec::new();
        for record in inheritable_records(job) {
            // Inherited checkpoints are ordered by step alone, without epochs. So skip those in which an older attempt
            // got at least as far as a newer one.
            let newer = inherited.last();
            if newer.is_none_or(|newer| record.step < newer.record.step) {
                inherited.push(Self::from_record(job, record));
            }
        }
        inherited
    }

    fn from_record(job: &JobView, record: &CheckpointRecord) -> Self {
        let attempt = job.past.iter().find(|past| past.epoch == record.epoch);
        let node = if !job.spec.checkpoint.has_shared_dir() && !record.is_durable() {
            job.checkpoint_locations
                .iter()
                .find(|location| location.epoch == record.epoch && location.step == record.step)
                .and_then(|location| location.written_on)
                // Records of older releases have no locations. Rank 0 nearly always writes the checkpoint.
                .or_else(|| attempt?.nodes.first().copied())
        } else {
            // Every node can reach a store, or the job's own checkpoint directory.
            None
        };
        let workers = match (attempt, job.spec.inherited_checkpoints().first()) {
            (Some(attempt), _) => u32::try_from(attempt.size()).unwrap_or(0),
            // No recorded attempt wrote the checkpoint, so assume that `job` inherited it too.
            (None, Some(inherited)) => inherited.workers,
            (None, None) => 0,
        };
        Self {
            job: job.id,
            index: job.element.map(|element| element.index),
            record: CheckpointRecord {
                epoch: Epoch(0),
                ..record.clone()
            },
            node,
            workers,
            used_ms: attempt.map_or(job.submitted_ms, |attempt| attempt.started_ms),
        }
    }
}

/// Newest first. A durable record replaces the local one, whose node may go away.
fn inheritable_records(job: &JobView) -> Vec<&CheckpointRecord> {
    let Some(durable) = &job.durable else {
        return job.checkpoints.iter().collect();
    };
    let mut records = Vec::from_iter(&durable.checkpoints);
    for record in &job.checkpoints {
        // Shards have no location, since no one node could serve them.
        let mut locations = job.checkpoint_locations.iter();
        if locations.any(|location| location.epoch == record.epoch && location.step == record.step)
        {
            records.push(record);
        }
    }
    records.sort_by_key(|record| Reverse(record.key(job.id)));
    records.dedup_by_key(|record| record.key(job.id));
    records
}

impl CheckpointInheritance {
    /// The checkpoints for one array element; `None` if it has none.
    pub fn for_element(&self, index: u32) -> Option<Self> {
        let with_index = |index: Option<u32>| -> Vec<InheritedCheckpoint> {
            self.checkpoints
                .iter()
                .filter(|checkpoint| checkpoint.index == index)
                .cloned()
                .collect()
        };
        let own = with_index(Some(index));
        if let Some(newest) = own.first() {
            return Some(Self {
                from_jobs: vec![newest.job],
                checkpoints: own,
                ..*self
            });
        }
        let shared = with_index(None);
        if shared.is_empty() {
            return None;
        }
        Some(Self {
            from_jobs: Vec::new(),
            checkpoints: shared,
            ..*self
        })
    }
}

/// Says which steps a job has instead of `step`, and how to go on.
pub fn no_such_step(
    job: JobId,
    step: u64,
    steps: impl IntoIterator<Item = u64>,
) -> (String, String) {
    let steps = Vec::from_iter(steps.into_iter().map(|step| step.to_string()));
    let hint = if steps.is_empty() {
        "it has no checkpoint at all; leave the step out".to_owned()
    } else {
        format!("choose one of the steps {}", steps.join(", "))
    };
    (format!("job {job} has no checkpoint of step {step}"), hint)
}

impl JobSpec {
    /// True if the job must fail rather than start without the checkpoint that it was submitted with.
    pub fn must_resume(&self) -> bool {
        let inherits = self.checkpoint.inherits.as_ref();
        !self.checkpoint.from.is_empty() || inherits.is_some_and(|inherits| inherits.must_resume)
    }

    /// The step of another job that this one goes back to.
    pub fn chosen_step(&self) -> Option<u64> {
        self.checkpoint.inherits.as_ref()?.chosen_step
    }

    pub fn inherited_checkpoints(&self) -> &[InheritedCheckpoint] {
        self.checkpoint
            .inherits
            .as_ref()
            .map_or(&[], |inherits| &inherits.checkpoints)
    }
}
