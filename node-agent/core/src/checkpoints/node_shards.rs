//! Checkpoints whose shards stay on the disks of several nodes. Each node verifies and reports its own, and the leader
//! records the checkpoint once it has heard of all.

use std::collections::BTreeMap;

use berth_agent_protocol::{TaskEvent, VerifiedShard};
use berth_types::{CheckpointKey, CheckpointRecord, CheckpointShard, JobId, TaskKey};

use super::{AttemptCheckpoints, CheckpointPhase, ack};
use crate::core::AgentCore;
use crate::effect::AgentEffect;
use crate::input::{ReportedCheckpoint, ShardVerdict};

/// How long one leader may take to hear of the other shards. The ranks of a gang checkpoint at the same step.
const GATHER_TIMEOUT_MS: u64 = 300_000;

/// This node's shards of one checkpoint.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct NodeShards {
    by_index: BTreeMap<u32, LocalShard>,
    /// When the current leader was told of the latest.
    reported_ms: u64,
}

#[derive(Clone, Debug, PartialEq)]
struct LocalShard {
    reporter: TaskKey,
    trains_on: bool,
    /// `None` while the shard is being verified.
    record: Option<CheckpointRecord>,
}

impl NodeShards {
    pub(super) fn is_verifying(&self) -> bool {
        self.by_index.values().any(|shard| shard.record.is_none())
    }
}

impl LocalShard {
    fn event(&self, job: JobId, index: u32, count: u32) -> Option<TaskEvent> {
        let record = self.record.clone()?;
        Some(TaskEvent::ShardVerified(VerifiedShard {
            job,
            shard: CheckpointShard {
                index,
                count,
                record,
            },
            trains_on: self.trains_on,
        }))
    }
}

impl AttemptCheckpoints {
    pub(super) fn add_node_shard(
        &mut self,
        key: TaskKey,
        checkpoint_dir: String,
        reported: ReportedCheckpoint,
        effects: &mut Vec<AgentEffect>,
    ) {
        let step = reported.step;
        let pending =
            match self.pending_for(&reported, CheckpointPhase::Spread(NodeShards::default())) {
                Ok(pending) => pending,
                Err(reason) => {
                    effects.push(ack(key, step, Err(reason)));
                    return;
                }
            };
        pending.reporters.insert(key);
        let CheckpointPhase::Spread(shards) = &mut pending.phase else {
            return;
        };
        // A repeated report only waits for the acknowledgement.
        if shards.by_index.contains_key(&reported.shard) {
            return;
        }
        let shard = LocalShard {
            reporter: key,
            trains_on: reported.trains_on,
            record: None,
        };
        shards.by_index.insert(reported.shard, shard);
        let TaskKey { job, epoch, .. } = key;
        effects.push(AgentEffect::VerifyShard {
            checkpoint: CheckpointKey { job, epoch, step },
            checkpoint_dir,
            reported,
        });
    }

    /// The steps that wait for shards of other nodes.
    pub(super) fn spread_steps(&self) -> impl Iterator<Item = u64> {
        self.pending
            .iter()
            .filter(|(_, pending)| matches!(pending.phase, CheckpointPhase::Spread(_)))
            .map(|(step, _)| *step)
    }
}

impl AgentCore {
    fn leader_knows_stores(&self) -> bool {
        self.session.is_some() && self.stores_session == self.session
    }

    pub(crate) fn on_shard_verified(
        &mut self,
        now_ms: u64,
        verdict: ShardVerdict,
        effects: &mut Vec<AgentEffect>,
    ) {
        let CheckpointKey { job, epoch, step } = verdict.checkpoint;
        let may_report = self.leader_knows_stores();
        if let Some(attempt) = self.checkpoints.get_mut(&(job, epoch))
            && let Some(pending) = attempt.pending.get_mut(&step)
            && let CheckpointPhase::Spread(shards) = &mut pending.phase
            && let Some(shard) = shards.by_index.get_mut(&verdict.shard)
        {
            match verdict.result {
                Ok(record) => {
                    shard.record = Some(record);
                    shards.reported_ms = now_ms;
                    if may_report {
                        self.events
                            .extend(shard.event(job, verdict.shard, pending.shards));
                    }
                }
                // The other shards stay, since the task may write this one again.
                Err(reason) => {
                    effects.push(ack(shard.reporter, step, Err(reason)));
                    shards.by_index.remove(&verdict.shard);
                    if shards.by_index.is_empty() {
                        attempt.pending.remove(&step);
                    }
                }
            }
        }
        self.release_deferred_exits(job, epoch, effects);
        self.drop_idle_checkpoints(job, epoch);
    }

    /// Verified shards that the log has not acknowledged, unless the leader may not know the event.
    pub(crate) fn unrecorded_shards(&self) -> Vec<TaskEvent> {
        let mut events = Vec::new();
        if !self.leader_knows_stores() {
            return events;
        }
        for ((job, _), attempt) in &self.checkpoints {
            for pending in attempt.pending.values() {
                let CheckpointPhase::Spread(shards) = &pending.phase else {
                    continue;
                };
                for (index, shard) in &shards.by_index {
                    events.extend(shard.event(*job, *index, pending.shards));
                }
            }
        }
        events
    }

    /// Repeats the shards in a new session, whose leader gets the full time to collect the rest.
    pub(crate) fn announce_shards(&mut self, now_ms: u64) {
        for attempt in self.checkpoints.values_mut() {
            for pending in attempt.pending.values_mut() {
                if let CheckpointPhase::Spread(shards) = &mut pending.phase {
                    shards.reported_ms = now_ms;
                }
            }
        }
        self.events.extend(self.unrecorded_shards());
    }

    /// Gives up on checkpoints that stay incomplete. Without a leader, it is unknown whether they do.
    pub(crate) fn expire_shards(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        if !self.leader_knows_stores() {
            return;
        }
        let mut expired = Vec::new();
        for (&(job, epoch), attempt) in &self.checkpoints {
            for (&step, pending) in &attempt.pending {
                if let CheckpointPhase::Spread(shards) = &pending.phase
                    && !shards.is_verifying()
                    && (attempt.recorded_step > Some(step)
                        || now_ms >= shards.reported_ms + GATHER_TIMEOUT_MS)
                {
                    expired.push(CheckpointKey { job, epoch, step });
                }
            }
        }
        for checkpoint in expired {
            self.refuse_shards(checkpoint, effects);
        }
    }

    fn refuse_shards(&mut self, checkpoint: CheckpointKey, effects: &mut Vec<AgentEffect>) {
        let CheckpointKey { job, epoch, step } = checkpoint;
        let attempt = self.checkpoints.get_mut(&(job, epoch));
        let Some(pending) = attempt.and_then(|attempt| attempt.pending.remove(&step)) else {
            return;
        };
        let reason = format!(
            "not all of its {} shards were verified within {} s and before the next checkpoint: see the other ranks' logs",
            pending.shards,
            GATHER_TIMEOUT_MS / 1_000
        );
        let mut live_dir = None;
        for key in pending.reporters {
            if self.active_pid(key).is_some() {
                effects.push(ack(key, step, Err(reason.clone())));
                live_dir = self
                    .tasks
                    .get(&key)
                    .map(|task| task.meta.checkpoint_dir.clone());
            }
        }
        // An attempt that is over gets no second acknowledgement, so its shards may be recorded. Pruning deletes those.
        if let Some(dir) = live_dir {
            effects.push(AgentEffect::DiscardShards {
                key: checkpoint,
                dir,
            });
        }
        self.drop_idle_checkpoints(job, epoch);
    }
}
