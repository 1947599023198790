//! Uploads checkpoints to object stores, and downloads them. Keys come with each order, and stay in memory.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_agent_core::AgentInput;
use berth_agent_protocol::{DurableCopy, UploadFailure, UploadOrder};
use berth_object_store::{CancellationToken, StoreClient, StoreErrorKind};
use berth_types::{
    CheckpointFile, CheckpointKey, CheckpointRecord, JobId, StoreAccess, StoreUrl, UnixAccount,
};

use super::CheckpointCopier;
use super::fetch::FetchError;
use super::serve::locate;
use crate::checkpoint::files::{self, io_error};
use crate::daemon::event::AgentEvent;
use crate::impersonate::as_account;

/// Each upload holds a thread. Enough that one job's stalled store does not hold up the others.
pub(super) const MAX_UPLOADS: usize = 64;
/// All tasks that waited for a failed download have seen its failure well within this time.
const OUTAGE_MEMORY: Duration = Duration::from_secs(60);

/// A failed download. The tasks that waited for it fail too, instead of each waiting for the store in turn.
#[derive(Debug)]
pub(super) struct RecentOutage {
    at: Instant,
    reason: String,
}

/// Finds the account with whose rights an original is read. May block.
pub(crate) type AccountLookup = Box<dyn FnOnce() -> Result<Option<UnixAccount>, String> + Send>;

fn open_store(url: &StoreUrl, access: &StoreAccess) -> Result<StoreClient, String> {
    StoreClient::open(url, &access.credentials()?).map_err(|error| error.to_string())
}

impl CheckpointCopier {
    /// Uploads a shard in the background, and reports the outcome.
    pub(crate) fn spawn_upload(
        self: &Arc<Self>,
        id: u64,
        order: UploadOrder,
        owner: AccountLookup,
    ) {
        let cancellation = CancellationToken::new();
        self.uploads().insert(id, cancellation.clone());
        let copier = Arc::clone(self);
        tokio::spawn(async move {
            let _permit = copier.upload_slots.acquire().await;
            let CheckpointKey { job, step, .. } = order.key();
            let path = order.shard.record.path.clone().into();
            let uploader = Arc::clone(&copier);
            let uploading =
                crate::blocking::spawn(move || uploader.upload(&order, owner, cancellation));
            let failure = match uploading.await {
                Ok(result) => result.err(),
                Err(error) => Some(UploadFailure {
                    is_local: false,
                    reason: format!("the agent failed to upload it: {error}"),
                }),
            };
            if copier.uploads().remove(&id).is_none() {
                return;
            }
            match &failure {
                Some(failure) => {
                    tracing::warn!(%job, step, reason = failure.reason, "a checkpoint cannot be uploaded")
                }
                None => {
                    tracing::info!(%job, step, "a checkpoint was uploaded");
                    copier.retention.on_uploaded(job, path);
                }
            }
            copier
                .events
                .send(AgentEvent::CoreInput(AgentInput::UploadEnded {
                    id,
                    failure,
                }));
        });
    }

    pub(crate) fn cancel_upload(&self, id: u64) {
        if let Some(cancellation) = self.uploads().remove(&id) {
            cancellation.cancel();
        }
    }

    fn uploads(&self) -> MutexGuard<'_, BTreeMap<u64, CancellationToken>> {
        self.uploads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Uploads from this node's copy, or else from the original. Blocks.
    pub(super) fn upload(
        &self,
        order: &UploadOrder,
        owner: AccountLookup,
        cancellation: CancellationToken,
    ) -> Result<(), UploadFailure> {
        let UploadOrder { shard, target, .. } = order;
        let retryable = |reason: String| UploadFailure {
            is_local: false,
            reason,
        };
        let store = open_store(&target.url, &target.access).map_err(retryable)?;
        let index = (shard.count > 1).then_some(shard.index);
        let mut account = None;
        let mut found = locate(
            &self.layout,
            &self.store.path(order.key()),
            &shard.record,
            index,
        );
        if found.is_none() {
            account = owner().map_err(retryable)?;
            let find = || {
                locate(
                    &self.layout,
                    shard.record.path.as_ref(),
                    &shard.record,
                    index,
                )
            };
            found =
                as_account(account.as_ref(), find).map_err(|error| retryable(error.to_string()))?;
        }
        let Some(checkpoint) = found else {
            return Err(UploadFailure {
                is_local: true,
                reason: "this node does not have the checkpoint".to_owned(),
            });
        };
        let mut open = |file: &CheckpointFile| {
            as_account(account.as_ref(), || files::open_file(&checkpoint.dir, file))?
                .map_err(io::Error::other)
        };
        store
            .with_cancellation(cancellation)
            .upload_shard(
                &target.url,
                shard.index,
                &checkpoint.manifest_bytes,
                &mut open,
            )
            .map_err(|error| UploadFailure {
                is_local: error.kind == StoreErrorKind::Local,
                reason: error.to_string(),
            })
    }

    /// Downloads the copy that `record` describes. The caller must hold the checkpoint's lock, and abandons the download
    /// after an error. Blocks.
    pub(super) fn fetch_from_store(
        &self,
        job: JobId,
        record: &CheckpointRecord,
        durable: &DurableCopy,
    ) -> Result<CheckpointRecord, FetchError> {
        let url = StoreUrl::parse(&durable.record.path)
            .map_err(|error| FetchError::Lost(error.to_string()))?;
        let store = open_store(&url, &durable.access).map_err(FetchError::Outage)?;
        let dir = self.begin_download(job, record)?;
        let mut create =
            |file: &CheckpointFile| files::create_file(&dir, file).map_err(io::Error::other);
        let manifest = match store.download_checkpoint(
            &url,
            Some(record.manifest_sha256.as_str()),
            &mut create,
        ) {
            Ok(manifest) => manifest,
            Err(error) if error.is_damage() => return Err(FetchError::Lost(error.to_string())),
            Err(error) if error.kind == StoreErrorKind::Local => {
                return Err(FetchError::Transient(error.to_string()));
            }
            Err(error) => {
                self.note_outage(record.key(job), error.to_string());
                return Err(FetchError::Outage(error.to_string()));
            }
        };
        files::write_manifest(&dir, None, &manifest).map_err(io_error("write the manifest"))?;
        Ok(self.store.commit(job, record, &dir)?)
    }

    fn note_outage(&self, key: CheckpointKey, reason: String) {
        let mut transfers = self.transfers();
        transfers
            .outages
            .retain(|_, outage| outage.at.elapsed() < OUTAGE_MEMORY);
        let at = Instant::now();
        transfers.outages.insert(key, RecentOutage { at, reason });
    }

    /// Why the store has failed a download of this checkpoint after `since`, if it has.
    pub(super) fn outage_since(&self, key: CheckpointKey, since: Instant) -> Option<String> {
        let transfers = self.transfers();
        let outage = transfers.outages.get(&key)?;
        (outage.at > since).then(|| outage.reason.clone())
    }
}
