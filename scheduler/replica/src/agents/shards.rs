//! Logs the shards that nodes have verified, ahead of their tasks' exits.

use berth_agent_protocol::VerifiedShard;
use berth_state::{Command, NodeShard, State, StoreUpdate};
use berth_types::{CheckpointRecord, JobId, NodeId, TaskInventory, TaskKey};

use super::AgentTracker;
use crate::leader::Leader;
use crate::object_store::store_dir;

/// An agent reports shards only after its first directive, which is a round trip later than its inventory.
const EXIT_DELAY_MS: u64 = 1_000;

pub(super) struct DelayedExit {
    until_ms: u64,
    node: NodeId,
    key: TaskKey,
    exit: TaskInventory,
}

impl Leader<'_> {
    pub(super) fn on_shard_verified(&mut self, session: u64, verified: VerifiedShard) {
        let VerifiedShard {
            job,
            shard,
            trains_on,
        } = verified;
        let Some(node) = self.agents.node_of(session) else {
            return;
        };
        let is_held = self
            .state
            .job(job)
            .is_some_and(|job| self.state.awaits_upload(job));
        if !is_held && self.is_regrouped_out(session, job, shard.record.epoch) {
            return;
        }
        self.open_store_from(session, job);
        let part = Box::new(NodeShard { node, shard });
        let update = StoreUpdate::AddShard { part, trains_on };
        self.proposals.push(Command::UpdateStore(job, update), None);
    }

    /// Delays the exits in a node's inventory that could end an attempt before its last shards are reported.
    pub(super) fn delay_exits(&mut self, node: NodeId) {
        let state = self.state;
        let site = self.config.site_store.as_ref();
        let may_have_shards = |key: &TaskKey| {
            state.job(key.job).is_some_and(|job| {
                let has_peers = job
                    .attempt
                    .as_ref()
                    .is_some_and(|attempt| attempt.tasks.len() > 1);
                has_peers && store_dir(state, site, job).is_some()
            })
        };
        let Some(reports) = self.agents.pending_reports.get_mut(&node) else {
            return;
        };
        let until_ms = self.now_ms + EXIT_DELAY_MS;
        let exits = reports.extract_if(.., |(key, task)| {
            matches!(task, TaskInventory::Ended(_)) && may_have_shards(key)
        });
        for (key, exit) in exits {
            self.agents.delayed_exits.push_back(DelayedExit {
                until_ms,
                node,
                key,
                exit,
            });
        }
    }
}

impl AgentTracker {
    pub(super) fn release_delayed_exits(&mut self, now_ms: u64) {
        while let Some(due) = self
            .delayed_exits
            .pop_front_if(|next| next.until_ms <= now_ms)
        {
            let reports = self.pending_reports.entry(due.node).or_default();
            reports.push((due.key, due.exit));
        }
    }

    /// Acknowledges the checkpoint of a logged shard, if it is registered. Returns whether it is.
    pub(super) fn on_shard_logged(
        &mut self,
        state: &State,
        job: JobId,
        record: &CheckpointRecord,
        now_ms: u64,
    ) -> bool {
        match state.checkpoint_shards.get(&record.key(job)) {
            Some(set) if set.is_complete() => {
                self.on_checkpoint_logged(state, job, record, now_ms);
                if set.was_requested {
                    self.on_request_answered(state, job, record.epoch);
                }
                true
            }
            _ => false,
        }
    }
}
