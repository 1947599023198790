//! Reads a task's output from the site's store, or from a node that has taken it over.

use berth_object_store::StoreErrorKind;
use berth_object_store::outputs::{ArchivePiece, ArchiveQuery, ArchiveReader};
use berth_proto::{from_status, v1};
use berth_types::ErrorKind;
use berth_types::outputs::OutputWhereabouts;
use futures_util::stream;
use tokio::task::spawn_blocking;
use tonic::{Code, Status};

use super::{ChunkStream, LogRelay, task_key};
use crate::outputs::site_archives;
use crate::service::api_status;
use crate::shared::MasterContext;

/// As much as S3 tolerates between its clock and a client's.
const MAX_SKEW_MS: u64 = 900_000;

pub(super) struct SavedOutput {
    pub(super) shared: MasterContext,
    pub(super) source: v1::LogSource,
    pub(super) request: v1::LogsRequest,
    pub(super) whereabouts: OutputWhereabouts,
}

impl SavedOutput {
    pub(super) async fn unless_relayed(self, relay: LogRelay) -> Result<ChunkStream, Status> {
        match relay.confirm().await {
            Ok(chunks) => Ok(chunks),
            Err(error) => self.open(error).await,
        }
    }

    /// `node_error` is why the task's own node has not delivered. It stands if that node may still have the output.
    pub(super) async fn open(self, node_error: Status) -> Result<ChunkStream, Status> {
        let mut errors = Vec::new();
        for holder in &self.whereabouts.holders {
            let opened = match LogRelay::open(&self.shared, holder, &self.source, &self.request) {
                Ok(relay) => relay.confirm().await,
                Err(error) => Err(error),
            };
            match opened {
                Ok(chunks) => return Ok(chunks),
                Err(error) => errors.push(error),
            }
        }
        match self.open_in_store().await {
            Ok(Some(reader)) => return Ok(stream_archive(reader)),
            Ok(None) => {}
            Err(error) => errors.push(error),
        }

        let Some(departure) = self.whereabouts.departure else {
            return Err(node_error);
        };
        // Nothing is called lost while a place that may have it cannot be asked.
        if let Some(error) = errors.iter().find(|error| error.code() != Code::NotFound) {
            return Err(error.clone());
        }
        let reason = match errors.first() {
            Some(error) => from_status(error).message,
            None => "no copy of this task's output is left".to_owned(),
        };
        let message = format!(
            "node {} {}, and {reason}",
            self.source.node_name,
            departure.text()
        );
        let hint = "output outlives its node for a limited time, in the site's `[object_store]` or on a node outside the pools";
        let gone = api_status(ErrorKind::NotFound, "OUTPUT_GONE", message, hint);
        // In the stream, where clients expect to learn of a missing file.
        Ok(Box::pin(stream::iter([Err::<v1::LogChunk, _>(gone)])))
    }

    async fn open_in_store(&self) -> Result<Option<ArchiveReader>, Status> {
        let Some(site) = &self.shared.object_store.site else {
            return Ok(None);
        };
        // A running task has no archive, and its followers ask often while its node is away.
        if self.source.live && self.request.follow {
            return Ok(None);
        }
        let query = ArchiveQuery {
            node: self.source.node_name.clone(),
            key: task_key(&self.source, &self.request),
            streams: self.request.stream().selected(),
            offset: self.request.offset,
            tail_bytes: self.request.tail_bytes,
        };
        let shared = self.shared.clone();
        let root = site.url.clone();
        let opened = spawn_blocking(move || site_archives(&shared, &root)?.read(&query)).await;
        match opened.map_err(store_failed)? {
            // Clusters that are restored from one backup issue the same ids.
            Ok(reader)
                if reader.modified_ms.saturating_add(MAX_SKEW_MS)
                    < self.whereabouts.submitted_ms =>
            {
                Ok(None)
            }
            Ok(reader) => Ok(Some(reader)),
            Err(error) if error.kind == StoreErrorKind::NotFound => Ok(None),
            Err(error) => Err(store_failed(error)),
        }
    }
}

/// Not `Unavailable`, for which clients would retry silently and then blame the masters.
fn store_failed(error: impl std::fmt::Display) -> Status {
    let message = format!("the site's store cannot be read: {error}");
    let hint = "try again; if it stays so, ask an admin about `[object_store]`";
    api_status(
        ErrorKind::FailedPrecondition,
        "STORE_UNREADABLE",
        message,
        hint,
    )
}

/// A slow client holds no thread.
fn stream_archive(reader: ArchiveReader) -> ChunkStream {
    Box::pin(stream::try_unfold(reader, |mut reader| async move {
        let (piece, reader) = spawn_blocking(move || (reader.next_piece(), reader))
            .await
            .map_err(store_failed)?;
        match piece.map_err(store_failed)? {
            ArchivePiece::Data {
                stream,
                offset,
                data,
            } => {
                let chunk = v1::LogChunk {
                    stream,
                    offset,
                    data: data.into(),
                    source: None,
                };
                Ok(Some((chunk, reader)))
            }
            ArchivePiece::Unreadable(reason) => {
                let hint = "the site's store has what the node could read when the task ended";
                Err(api_status(
                    ErrorKind::NotFound,
                    "LOG_UNREADABLE",
                    reason,
                    hint,
                ))
            }
            ArchivePiece::End => Ok(None),
        }
    }))
}
