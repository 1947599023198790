//! Fetching a checkpoint from another node.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use berth_agent_core::retention::SpaceDemand;
use berth_proto::v1;
use berth_proto::v1::checkpoint_piece::Kind;
use berth_proto::v1::copies_client::CopiesClient;
use berth_types::{CheckpointCopyOrder, CheckpointHolder, CheckpointRecord, JobId};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::CheckpointCopier;
use super::partial::PartialCheckpoint;
use crate::checkpoint::files::CheckpointError;

pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A transfer is abandoned if the peer sends nothing for this long.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FetchError {
    /// No intact copy exists.
    Lost(String),
    /// The fetch may succeed later, or on another node.
    Transient(String),
    /// The object store is down, or refuses its keys.
    Outage(String),
}

impl From<CheckpointError> for FetchError {
    fn from(error: CheckpointError) -> Self {
        match error {
            CheckpointError::Io { .. } => Self::Transient(error.to_string()),
            _ => Self::Lost(error.to_string()),
        }
    }
}

/// A failed transfer from one holder.
pub(super) enum TransferError {
    /// The holder's copy is missing or damaged. The data received so far is discarded.
    Invalid(String),
    /// The holder cannot be reached, or the connection broke.
    Unreachable(String),
    /// This node cannot store the checkpoint.
    Local(String),
}

impl From<CheckpointError> for TransferError {
    fn from(error: CheckpointError) -> Self {
        match error {
            CheckpointError::Io { .. } => TransferError::Local(error.to_string()),
            _ => TransferError::Invalid(error.to_string()),
        }
    }
}

impl From<Status> for TransferError {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::NotFound | Code::DataLoss => TransferError::Invalid(status.message().to_owned()),
            _ => TransferError::Unreachable(status.message().to_owned()),
        }
    }
}

impl CheckpointCopier {
    /// Ensures that a complete, verified copy of a checkpoint is on this node's disk. Blocks, and first waits for any
    /// other thread that is fetching the same checkpoint.
    pub(super) fn fetch(
        &self,
        order: &CheckpointCopyOrder,
    ) -> Result<CheckpointRecord, FetchError> {
        let _lock = self.lock_checkpoint(order.key());
        if !order.shards.is_empty() {
            return self.copy_shards(order);
        }
        match self.store.find_valid(order.job, &order.record) {
            Some(copy) => Ok(copy),
            None => self.fetch_from_holders(order),
        }
    }

    /// Creates an empty directory for a download, if the disk has room for it.
    pub(super) fn begin_download(
        &self,
        job: JobId,
        record: &CheckpointRecord,
    ) -> Result<PathBuf, FetchError> {
        let disk_error =
            |e: std::io::Error| FetchError::Transient(format!("the disk for copies: {e}"));
        self.store.abandon(record.key(job));
        let is_optional = self.transfers().urgent_fetches == 0;
        let cleaning_level = self.retention.cleaning_level(self.dir());
        let reserve_bytes = match cleaning_level.map_err(disk_error)? {
            0 => self.store.reserve_bytes,
            // A spare copy that gave way at once would be ordered again and again.
            level if is_optional => level.max(self.store.reserve_bytes),
            // A task must get back the checkpoint that has given way here.
            level => level.min(self.store.reserve_bytes),
        };
        let demand = SpaceDemand {
            free_bytes: record.bytes.saturating_add(reserve_bytes),
            is_optional,
        };
        if !self
            .retention
            .ensure_room(self.dir(), demand)
            .map_err(disk_error)?
        {
            let reason = format!("no room for {} bytes more", record.bytes);
            return Err(FetchError::Transient(reason));
        }
        self.store.begin(record.key(job)).map_err(disk_error)
    }

    /// The caller must hold the checkpoint's lock.
    pub(super) fn fetch_from_holders(
        &self,
        order: &CheckpointCopyOrder,
    ) -> Result<CheckpointRecord, FetchError> {
        let job = order.job;
        let record = &order.record;
        if let Some(copy) = self.link_moved(job, record) {
            return Ok(copy);
        }
        if order.holders.is_empty() {
            let reason = "no reachable node has it";
            return Err(FetchError::Lost(reason.to_owned()));
        }
        let begin = || -> Result<PartialCheckpoint, FetchError> {
            let dir = self.begin_download(job, record)?;
            Ok(PartialCheckpoint::new(dir, None, &record.manifest_sha256))
        };
        let mut partial = begin()?;
        let mut reasons = Vec::new();
        let mut retryable = false;
        for holder in &order.holders {
            let downloaded =
                self.runtime
                    .block_on(self.download(job, record, holder, &mut partial));
            let copy = downloaded.and_then(|()| {
                let dir = partial.finish()?;
                Ok(self.store.commit(job, record, dir)?)
            });
            let reason = match copy {
                Ok(copy) => return Ok(copy),
                // Keep `partial`: the next holder resumes where this one stopped.
                Err(TransferError::Unreachable(reason)) => {
                    retryable = true;
                    reason
                }
                Err(TransferError::Invalid(reason)) => {
                    partial = begin()?;
                    reason
                }
                Err(TransferError::Local(reason)) => {
                    self.store.abandon(order.key());
                    return Err(FetchError::Transient(reason));
                }
            };
            reasons.push(format!("node {}: {reason}", holder.node));
        }

        self.store.abandon(order.key());
        let reasons = reasons.join("; ");
        Err(if retryable {
            FetchError::Transient(reasons)
        } else {
            FetchError::Lost(reasons)
        })
    }

    /// Downloads from one holder, resuming where `partial` ends.
    pub(super) async fn download(
        &self,
        job: JobId,
        record: &CheckpointRecord,
        holder: &CheckpointHolder,
        partial: &mut PartialCheckpoint,
    ) -> Result<(), TransferError> {
        let timed_out = |_| TransferError::Unreachable("it does not respond".to_owned());
        let connecting = self
            .tls
            .connect_node(&holder.node, &holder.address, DIAL_TIMEOUT);
        let channel = connecting
            .await
            .map_err(|error| TransferError::Unreachable(root_cause(&error)))?;
        let request = v1::ReadCheckpointRequest {
            job: job.0,
            record: Some(record.into()),
            offset: partial.received_bytes(),
            shard: partial.shard,
        };
        partial.begin_transfer();
        let mut client = CopiesClient::new(channel);
        let response = timeout(IDLE_TIMEOUT, client.read(request)).await;
        let mut chunks = response.map_err(timed_out)??.into_inner();
        while let Some(chunk) = timeout(IDLE_TIMEOUT, chunks.message())
            .await
            .map_err(timed_out)??
        {
            match chunk.kind {
                Some(Kind::Manifest(chunk)) => partial.on_manifest_chunk(&chunk)?,
                Some(Kind::Files(chunk)) => {
                    partial.on_file_chunk(&chunk)?;
                    sleep(self.throttle_delay(chunk.len(), Instant::now())).await;
                }
                None => {
                    return Err(TransferError::Invalid(
                        "it sent something unknown".to_owned(),
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The message of the innermost error, which is the most specific.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
