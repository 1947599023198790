//! The checkpoints on machines' disks, and how a job with durable checkpoints resumes. Other jobs find theirs anywhere.

use std::ops::RangeInclusive;

use berth_agent_core::{AgentEffect, AgentInput, PrepareError, PruneOrder, ShardVerdict};
use berth_agent_protocol::LaunchTask;
use berth_types::{AttemptEnd, CheckpointKey, CheckpointRecord};

use super::ChaosSim;
use crate::bucket::SHARD_BYTES;
use crate::digest::StableHasher;
use crate::machine::AgentInstance;
use crate::report::DurablePath;

const CHECKPOINT_VERIFY_MS: RangeInclusive<u64> = 5..=50;

/// Whether machines can serve a checkpoint, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Availability {
    Missing,
    Unreachable,
    Present,
}

impl ChaosSim<'_> {
    /// Verification always succeeds, because files are damaged only later.
    pub(super) fn verify_checkpoint(&mut self, agent: AgentInstance, effect: AgentEffect) {
        let (checkpoint, shard, path, save_ms) = match effect {
            AgentEffect::VerifyCheckpoint {
                job,
                epoch,
                step,
                path,
                save_ms,
                ..
            } => (CheckpointKey { job, epoch, step }, None, path, save_ms),
            AgentEffect::VerifyShard {
                checkpoint,
                reported,
                ..
            } => {
                self.checkers
                    .durable
                    .shard_counts
                    .insert(checkpoint, reported.shards);
                (
                    checkpoint,
                    Some(reported.shard),
                    reported.path,
                    reported.save_ms,
                )
            }
            // The caller passes only the effects above.
            _ => return,
        };
        let disk = &mut self.machines[agent.machine].originals;
        disk.entry(checkpoint)
            .or_default()
            .insert(shard.unwrap_or(0));

        let CheckpointKey { job, epoch, step } = checkpoint;
        let result = Ok(CheckpointRecord {
            epoch,
            step,
            path,
            bytes: SHARD_BYTES,
            manifest_sha256: format!("{job}-{epoch}-{step}"),
            save_ms,
        });
        let input = match shard {
            Some(shard) => AgentInput::ShardVerified(ShardVerdict {
                checkpoint,
                shard,
                result,
            }),
            None => AgentInput::CheckpointVerified {
                job,
                epoch,
                step,
                result,
            },
        };
        let delay = self.rng.machine.in_range(CHECKPOINT_VERIFY_MS);
        self.schedule_agent_input(agent, delay, input);
    }

    pub(super) fn prune_checkpoints(&mut self, machine: usize, order: &PruneOrder) {
        let disk = &mut self.machines[machine].originals;
        for key in order.surplus(disk.keys().copied().collect()) {
            disk.remove(&key);
        }
    }

    /// Chooses the checkpoint only when the fetch ends, so that a deletion in the meantime shows.
    pub(super) fn finish_resume(&mut self, agent: AgentInstance, launch: &LaunchTask) {
        if !self.is_agent_running(agent) {
            return;
        }
        let result = self.prepare(agent.machine, launch);
        let copies = self.machines[agent.machine].copy_store();
        self.step_agent(agent.machine, AgentInput::CopyStore(copies));
        let key = launch.key;
        self.step_agent(agent.machine, AgentInput::Prepared { key, result });
    }

    /// Brings a checkpoint to the machine. Returns false if it is damaged everywhere.
    pub(super) fn fetch_checkpoint(
        &mut self,
        machine: usize,
        launch: &LaunchTask,
        record: &CheckpointRecord,
    ) -> Result<bool, PrepareError> {
        // Damage follows from the manifest's hash, so every rank finds the same checkpoints damaged. The store has none.
        let behaviour = self.workload.behaviour(launch);
        let damaged_per_mille = behaviour.map_or(0, |behaviour| behaviour.damaged_per_mille);
        let digest = StableHasher::hash_bytes(record.manifest_sha256.as_bytes());
        let is_intact = digest % 1_000 >= u64::from(damaged_per_mille);
        if !launch.has_durable_checkpoints() {
            return Ok(is_intact);
        }

        let key = record.key(launch.key.job);
        let is_sharded = self.checkers.durable.shard_counts.contains_key(&key);
        if is_intact && !is_sharded && self.machines[machine].has_shard(key, 0) {
            return Ok(true);
        }
        let on_peers = self.availability(launch, record);
        let durable = launch
            .resume_source(record)
            .and_then(|source| source.durable.as_ref());
        if is_intact && on_peers == Availability::Present {
            if is_sharded {
                self.store.reached.insert(DurablePath::MergedShards);
            }
        } else if durable.is_some() && self.store_refuses() {
            self.store.reached.insert(DurablePath::OutageAtResume);
            let reason = AttemptEnd::STORE_OUTAGE.to_owned();
            return Err(PrepareError::StoreOutage { reason });
        } else if durable.is_some_and(|copy| self.store.bucket.is_whole(&copy.record)) {
            self.store.reached.insert(DurablePath::Download);
            if !self.checkers.durable.is_on_disks(key, &self.machines) {
                self.store.reached.insert(DurablePath::DownloadOfLastCopy);
            }
        } else if on_peers == Availability::Unreachable {
            return Err(PrepareError::Fetch {
                step: record.step,
                error: "nobody is there".to_owned(),
            });
        } else {
            return Ok(false);
        }
        self.machines[machine].copies.insert(key);
        Ok(true)
    }

    /// A sharded checkpoint needs all its shards' nodes, and a whole one any of its holders.
    fn availability(&self, launch: &LaunchTask, record: &CheckpointRecord) -> Availability {
        let key = record.key(launch.key.job);
        let on_node = |name: &str, shard: u32| match self
            .machines
            .iter()
            .find(|machine| machine.spec.name == name && machine.agent.is_some())
        {
            Some(machine) if machine.has_shard(key, shard) => Availability::Present,
            Some(_) => Availability::Missing,
            None => Availability::Unreachable,
        };
        let found = if self.checkers.durable.shard_counts.contains_key(&key) {
            let shards = launch
                .resume_source(record)
                .into_iter()
                .flat_map(|source| &source.shards);
            shards
                .map(|holder| on_node(&holder.node, holder.shard.index))
                .min()
        } else {
            let holders = launch
                .holders
                .iter()
                .filter(|holder| (holder.epoch, holder.step) == (key.epoch, key.step));
            holders.map(|holder| on_node(&holder.node, 0)).max()
        };
        found.unwrap_or(Availability::Missing)
    }
}
