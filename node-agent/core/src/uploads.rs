//! Tracks the uploads of checkpoints that the leader has ordered. Nothing is persisted, since the leader repeats its
//! orders in each session.

use std::collections::BTreeMap;

use berth_agent_protocol::{TaskEvent, UploadFailure, UploadOrder, UploadResult};
use berth_types::host::{MAX_HOST_TEXT_BYTES, truncate_utf8};
use berth_types::{CheckpointKey, JobId, StoreUrl};

use crate::bounded_map::BoundedMap;
use crate::core::AgentCore;
use crate::effect::AgentEffect;

/// Forgetting a success costs at most a second upload.
const MAX_SUCCESSES: usize = 1_024;

#[derive(Clone, Debug)]
pub(crate) struct UploadTracker {
    /// By id. Those of a job are shards of one checkpoint.
    running: BTreeMap<u64, Upload>,
    /// The latest success by job and shard, for a leader that has missed it.
    succeeded: BoundedMap<(JobId, u32), Upload>,
    next_id: u64,
}

#[derive(Clone, Debug)]
struct Upload {
    checkpoint: CheckpointKey,
    shard: u32,
    url: StoreUrl,
    /// The session that ordered it last.
    session: u64,
}

impl UploadTracker {
    pub(crate) fn new() -> Self {
        Self {
            running: BTreeMap::new(),
            succeeded: BoundedMap::new(MAX_SUCCESSES),
            next_id: 0,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// The job's checkpoint that must stay on disk.
    pub(crate) fn pinned(&self, job: JobId) -> Option<CheckpointKey> {
        self.running
            .values()
            .map(|upload| upload.checkpoint)
            .find(|key| key.job == job)
    }

    fn cancel_if(&mut self, is_obsolete: impl Fn(&Upload) -> bool, effects: &mut Vec<AgentEffect>) {
        self.running.retain(|id, upload| {
            let cancels = is_obsolete(upload);
            if cancels {
                effects.push(AgentEffect::CancelUpload { id: *id });
            }
            !cancels
        });
    }
}

impl AgentCore {
    pub(crate) fn on_upload_orders(
        &mut self,
        session: u64,
        cancelled: &[CheckpointKey],
        orders: Vec<UploadOrder>,
        effects: &mut Vec<AgentEffect>,
    ) {
        self.uploads
            .cancel_if(|upload| cancelled.contains(&upload.checkpoint), effects);
        for order in orders {
            let CheckpointKey { job, epoch, step } = order.key();
            self.on_upload_order(session, order, effects);
            // Only recorded checkpoints are uploaded, and the acknowledgement may have been lost.
            self.on_checkpoint_recorded(job, epoch, step, effects);
        }
    }

    fn on_upload_order(
        &mut self,
        session: u64,
        order: UploadOrder,
        effects: &mut Vec<AgentEffect>,
    ) {
        let upload = Upload {
            checkpoint: order.key(),
            shard: order.shard.index,
            url: order.target.url.clone(),
            session,
        };
        let uploads = &mut self.uploads;
        uploads.cancel_if(
            |other| other.checkpoint.job == order.job && other.url != upload.url,
            effects,
        );
        for running in uploads.running.values_mut() {
            if (running.checkpoint, running.shard) == (upload.checkpoint, upload.shard) {
                running.session = session;
                return;
            }
        }
        // A leader that has had the answer and asks again has not found the shard in the store.
        let success = uploads.succeeded.get(&(order.job, upload.shard));
        if success.is_some_and(|success| success.url == upload.url && success.session != session) {
            self.finish_upload(upload, None);
            return;
        }
        let id = uploads.next_id;
        uploads.next_id += 1;
        uploads.running.insert(id, upload);
        let order = Box::new(order);
        effects.push(AgentEffect::StartUpload { id, order });
    }

    pub(crate) fn on_upload_ended(&mut self, id: u64, failure: Option<UploadFailure>) {
        if let Some(upload) = self.uploads.running.remove(&id) {
            self.finish_upload(upload, failure);
        }
    }

    fn finish_upload(&mut self, upload: Upload, mut failure: Option<UploadFailure>) {
        let Upload {
            checkpoint,
            shard,
            session,
            ..
        } = upload;
        match &mut failure {
            Some(failure) => truncate_utf8(&mut failure.reason, MAX_HOST_TEXT_BYTES),
            None => self
                .uploads
                .succeeded
                .insert((checkpoint.job, shard), upload),
        }
        // A leader that has not given the order may not know the event.
        if self.session == Some(session) {
            self.events.push(TaskEvent::UploadEnded(UploadResult {
                checkpoint,
                shard,
                failure,
            }));
        }
    }
}
