//! Sends and cancels upload orders, and takes their results.

use berth_agent_protocol::{UploadOrder, UploadResult};
use berth_state::{CheckpointUpload, NodeShard, StoreUpdate};
use berth_types::object_store::checkpoint_url;
use berth_types::{JobId, StoreLocation};

use super::StoreProgress;
use crate::leader::Leader;

impl Leader<'_> {
    /// Cancels the orders of an upload that is no longer open, and starts tracking the one that is.
    pub(super) fn cancel_stale_orders(&mut self, job: JobId, progress: &mut StoreProgress) {
        let store = self.state.job_stores.get(&job);
        let open = store.and_then(|store| Some(store.upload.as_ref()?.checkpoint));
        if open == progress.checkpoint {
            return;
        }
        for id in std::mem::take(&mut progress.ordered).into_values() {
            if let Some(stale) = progress.checkpoint
                && let Some(session) = self.agents.sessions.get_mut(&id)
                && !session.outbox.cancel_uploads.contains(&stale)
            {
                // An agent applies cancellations first.
                session.outbox.uploads.retain(|order| order.key() != stale);
                session.outbox.cancel_uploads.push(stale);
                self.agents.dirty_sessions.insert(id);
            }
        }
        if open.is_some() {
            progress.checkpoint = open;
            progress.uploaded.clear();
            progress.failed_nodes.clear();
        }
    }

    /// Orders each shard that is not up yet, once per session.
    pub(super) fn order_upload(
        &mut self,
        upload: &CheckpointUpload,
        job_dir: &StoreLocation,
        progress: &mut StoreProgress,
    ) {
        let key = upload.checkpoint;
        for NodeShard { node, shard } in &upload.shards {
            let Some((id, session)) = self.agents.session_of(*node) else {
                continue;
            };
            if progress.uploaded.contains(&shard.index)
                || progress.ordered.get(&shard.index) == Some(&id)
            {
                continue;
            }
            progress.ordered.insert(shard.index, id);
            session.outbox.uploads.push(UploadOrder {
                job: key.job,
                shard: shard.clone(),
                target: StoreLocation {
                    url: checkpoint_url(&job_dir.url, key.epoch, key.step),
                    access: job_dir.access.clone(),
                },
            });
            self.agents.dirty_sessions.insert(id);
        }
    }

    pub(in crate::agents) fn on_upload_ended(&mut self, session: u64, result: UploadResult) {
        let UploadResult {
            checkpoint,
            shard,
            failure,
        } = result;
        let job = checkpoint.job;
        let Some(node) = self.agents.node_of(session) else {
            return;
        };
        let Some(progress) = self.agents.uploads.jobs.get_mut(&job) else {
            return;
        };
        if progress.checkpoint != Some(checkpoint) || progress.ordered.get(&shard) != Some(&session)
        {
            return;
        }
        progress.ordered.remove(&shard);
        self.agents.uploads.timers.wake(job);
        let Some(failure) = failure else {
            progress.uploaded.insert(shard);
            return;
        };

        let name = self.state.name_of_node(node).unwrap_or_default();
        let reason = format!(
            "node {name} cannot upload step {}: {}",
            checkpoint.step, failure.reason
        );
        if failure.is_local {
            progress.failed_nodes.insert(node);
            // A node may rightly have pruned a checkpoint that is no longer the newest.
            let next = self.state.next_upload(job);
            if next.is_some_and(|next| next.checkpoint == checkpoint) {
                self.propose_store_update(job, StoreUpdate::Warn(reason));
            }
        } else if progress.retry_at_ms <= self.now_ms {
            // In an outage every shard fails, which counts once.
            progress.back_off(self.now_ms);
            self.propose_store_update(job, StoreUpdate::AbandonUpload);
            self.propose_store_update(job, StoreUpdate::Fail(reason));
        }
    }
}
