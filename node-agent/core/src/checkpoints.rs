//! When a checkpoint counts.
//!
//! ```text
//! reported (all shards) --> verifying --ok--> verified --recorded in the log--> acknowledged; older ones pruned
//!        \ --superseded        \ --bad--> refused
//! ```
//! Parts that come from several nodes meet in a directory that these share.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::TaskEvent;
use berth_types::{CheckpointFile, CheckpointRecord, Epoch, JobId, TaskKey};

use crate::core::{AgentCore, job_range};
use crate::effect::{Effect, TaskMessage};
use crate::input::ReportedCheckpoint;
use crate::notice::Leavers;

/// Checkpoints of one attempt that may be under way at once; more come faster than they can be verified.
const MOST_OPEN: usize = 8;
/// Shards of one checkpoint; far above the tasks of a node.
const MOST_SHARDS: u32 = 1_024;

/// Checkpoints of one attempt that are under way, by step.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct AttemptCheckpoints {
    open: BTreeMap<u64, Open>,
    /// Newest step that the log has recorded.
    recorded: Option<u64>,
    /// Tasks whose end is told once nothing is verified any more.
    pub(crate) leavers: Leavers,
}

#[derive(Clone, Debug, PartialEq)]
struct Open {
    path: String,
    shards: u32,
    files: BTreeMap<u32, Vec<CheckpointFile>>,
    save_ms: u64,
    /// No task has reported it as its answer to a request.
    trains_on: bool,
    /// Who wants to hear how it went.
    askers: BTreeSet<TaskKey>,
    phase: OpenPhase,
}

#[derive(Clone, Debug, PartialEq)]
enum OpenPhase {
    Collecting,
    /// Its parts come from several nodes.
    Joining,
    Verifying,
    Verified(CheckpointRecord),
}

impl AttemptCheckpoints {
    /// True while files are being read.
    pub(crate) fn is_verifying(&self) -> bool {
        let mut open = self.open.values();
        open.any(|open| open.phase == OpenPhase::Verifying)
    }

    /// Verified checkpoints that the log has not acknowledged, oldest first.
    pub(crate) fn unrecorded(&self, job: JobId) -> impl Iterator<Item = TaskEvent> {
        self.open
            .values()
            .filter_map(move |open| match &open.phase {
                OpenPhase::Verified(record) => Some(TaskEvent::CheckpointVerified {
                    job,
                    record: record.clone(),
                    trains_on: open.trains_on,
                }),
                OpenPhase::Collecting | OpenPhase::Joining | OpenPhase::Verifying => None,
            })
    }
}

impl AgentCore {
    pub(crate) fn on_checkpoint_reported(
        &mut self,
        key: TaskKey,
        reported: ReportedCheckpoint,
        effects: &mut Vec<Effect>,
    ) {
        let Some(task) = self.tasks.get(&key).filter(|task| task.may_live()) else {
            return;
        };
        let checkpoint_dir = task.memo.checkpoint_dir.clone();
        let step = reported.step;
        let attempt = self.checkpoints.entry((key.job, key.epoch)).or_default();
        if attempt.recorded.is_some_and(|recorded| step <= recorded) {
            // Said again by a task that missed the answer, or older than what is safe already.
            effects.push(ack(key, step, Ok(())));
            return;
        }
        // One node alone has all parts only if all tasks are there.
        if reported.shards > 1 && task.memo.nodes > 1 {
            if !task.memo.shares_directory {
                let reason = format!(
                    "its parts lie on {} nodes, each in a directory of its own: give the job one that all of them share, as \
                     `checkpoint.dir`",
                    task.memo.nodes
                );
                effects.push(ack(key, step, Err(reason)));
                return;
            }
            match attempt.join(key, reported) {
                Err(reason) => effects.push(ack(key, step, Err(reason))),
                Ok(part) => effects.push(Effect::JoinCheckpoint {
                    job: key.job,
                    epoch: key.epoch,
                    step,
                    checkpoint_dir,
                    path: part.path,
                    files: part.files,
                    save_ms: part.save_ms,
                    shard: part.shard,
                    shards: part.shards,
                }),
            }
            return;
        }
        match attempt.collect(key, reported) {
            Err(reason) => effects.push(ack(key, step, Err(reason))),
            Ok(None) => {}
            Ok(Some(complete)) => effects.push(Effect::VerifyCheckpoint {
                job: key.job,
                epoch: key.epoch,
                step,
                checkpoint_dir,
                path: complete.path,
                files: complete.files,
                save_ms: complete.save_ms,
            }),
        }
    }

    pub(crate) fn on_checkpoint_verified(
        &mut self,
        job: JobId,
        epoch: Epoch,
        step: u64,
        result: Result<CheckpointRecord, String>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(attempt) = self.checkpoints.get_mut(&(job, epoch)) else {
            return;
        };
        let Some(open) = attempt.open.get_mut(&step) else {
            return;
        };
        if !matches!(open.phase, OpenPhase::Verifying | OpenPhase::Joining) {
            return;
        }
        match result {
            Ok(record) => {
                open.phase = OpenPhase::Verified(record.clone());
                self.events.push(TaskEvent::CheckpointVerified {
                    job,
                    record,
                    trains_on: open.trains_on,
                });
            }
            Err(reason) => {
                for key in &open.askers {
                    effects.push(ack(*key, step, Err(reason.clone())));
                }
                attempt.open.remove(&step);
            }
        }
        self.depart(job, epoch, effects);
    }

    pub(crate) fn on_checkpoint_recorded(
        &mut self,
        job: JobId,
        epoch: Epoch,
        step: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Some(attempt) = self.checkpoints.get_mut(&(job, epoch)) else {
            return;
        };
        let Some(open) = attempt.open.remove(&step) else {
            return;
        };
        attempt.recorded = attempt.recorded.max(Some(step));
        for key in &open.askers {
            effects.push(ack(*key, step, Ok(())));
        }
        let memo = open
            .askers
            .first()
            .and_then(|key| self.tasks.get(key))
            .map(|task| &task.memo);
        if let Some(memo) = memo {
            effects.push(Effect::PruneCheckpoints {
                job,
                epoch,
                step,
                checkpoint_dir: memo.checkpoint_dir.clone(),
                keep: memo.checkpoint_keep.max(1),
            });
        }
    }

    /// Drops what is under way for an attempt that has no task here any more.
    pub(crate) fn drop_idle_checkpoints(&mut self, gone: TaskKey) {
        let idle = !self
            .tasks
            .range(job_range(gone.job))
            .any(|(key, _)| key.epoch == gone.epoch);
        if idle {
            self.checkpoints.remove(&(gone.job, gone.epoch));
        }
    }
}

struct Complete {
    path: String,
    files: Vec<CheckpointFile>,
    save_ms: u64,
}

impl AttemptCheckpoints {
    /// Adds a report. Returns the checkpoint when its last shard has come.
    fn collect(
        &mut self,
        key: TaskKey,
        reported: ReportedCheckpoint,
    ) -> Result<Option<Complete>, String> {
        let ReportedCheckpoint {
            step,
            path,
            files,
            save_ms,
            shard,
            shards,
            trains_on,
        } = reported;
        if shards == 0 || shards > MOST_SHARDS || shard >= shards {
            return Err(format!(
                "shard {shard} of {shards} is not possible (at most {MOST_SHARDS} shards)"
            ));
        }
        self.make_room(step)?;
        let open = self.open.entry(step).or_insert_with(|| Open {
            path: path.clone(),
            shards,
            files: BTreeMap::new(),
            save_ms: 0,
            trains_on: true,
            askers: BTreeSet::new(),
            phase: OpenPhase::Collecting,
        });
        if open.path != path || open.shards != shards {
            return Err(format!(
                "step {step} was reported before with directory {} and {} shards",
                open.path, open.shards
            ));
        }
        open.askers.insert(key);
        open.trains_on &= trains_on;
        if open.phase != OpenPhase::Collecting {
            return Ok(None);
        }
        open.save_ms = open.save_ms.max(save_ms);
        open.files.insert(shard, files);
        if open.files.len() < open.shards as usize {
            return Ok(None);
        }
        open.phase = OpenPhase::Verifying;
        Ok(Some(Complete {
            path: open.path.clone(),
            files: std::mem::take(&mut open.files)
                .into_values()
                .flatten()
                .collect(),
            save_ms: open.save_ms,
        }))
    }

    /// Notes a part whose others come from other nodes.
    fn join(
        &mut self,
        key: TaskKey,
        reported: ReportedCheckpoint,
    ) -> Result<ReportedCheckpoint, String> {
        let (shard, shards) = (reported.shard, reported.shards);
        if shards > MOST_SHARDS || shard >= shards {
            return Err(format!(
                "shard {shard} of {shards} is not possible (at most {MOST_SHARDS} shards)"
            ));
        }
        self.make_room(reported.step)?;
        let open = self.open.entry(reported.step).or_insert_with(|| Open {
            path: reported.path.clone(),
            shards,
            files: BTreeMap::new(),
            save_ms: 0,
            trains_on: true,
            askers: BTreeSet::new(),
            phase: OpenPhase::Joining,
        });
        open.askers.insert(key);
        open.trains_on &= reported.trains_on;
        Ok(reported)
    }

    /// Bounds what is under way: a new step pushes out the oldest that still waits for shards.
    fn make_room(&mut self, step: u64) -> Result<(), String> {
        if self.open.contains_key(&step) || self.open.len() < MOST_OPEN {
            return Ok(());
        }
        let oldest = self
            .open
            .iter()
            .find(|(_, open)| matches!(open.phase, OpenPhase::Collecting | OpenPhase::Joining))
            .map(|(step, _)| *step);
        match oldest {
            Some(oldest) => {
                self.open.remove(&oldest);
                Ok(())
            }
            None => Err(format!(
                "{MOST_OPEN} checkpoints of this attempt are still being verified or recorded"
            )),
        }
    }
}

fn ack(key: TaskKey, step: u64, result: Result<(), String>) -> Effect {
    let (accepted, reason) = match result {
        Ok(()) => (true, String::new()),
        Err(reason) => (false, reason),
    };
    let message = TaskMessage::Ack {
        step,
        accepted,
        reason,
    };
    Effect::TellTask { key, message }
}
