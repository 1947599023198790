//! Serves this node's checkpoints, uploads and images to other agents.
//!
//! A caller must supply the manifest's SHA-256. Only masters hand that out, and only to nodes that are to copy the
//! checkpoint or resume from it, so a node certificate alone gives no access.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use berth_proto::v1;
use berth_proto::v1::checkpoint_piece::Kind;
use berth_proto::{CHUNK_BYTES, to_status};
use berth_types::{CheckpointRecord, JobId, UnixAccount};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::store::CopyDirectory;
use crate::cache::CacheStore;
use crate::checkpoint::files::{self, CheckpointManifest};
use crate::impersonate::as_account;
use crate::layout::DataLayout;
use crate::outputs::{MovedOutputs, OutputOffer};
use crate::task::manifest::TaskManifest;

const READ_AHEAD_CHUNKS: usize = 4;

type ChunkResult = Result<v1::CheckpointPiece, Status>;

/// The number of checkpoint reads being served.
static ACTIVE_READS: AtomicUsize = AtomicUsize::new(0);

/// True while another node reads a checkpoint from this one.
pub(crate) fn is_serving() -> bool {
    ACTIVE_READS.load(Ordering::Relaxed) > 0
}

/// The gRPC service for node-to-node transfers.
pub(super) struct CopyService {
    pub(super) store: Arc<CopyDirectory>,
    pub(super) layout: DataLayout,
    pub(super) cache: Arc<CacheStore>,
    pub(super) offer: Arc<OutputOffer>,
    pub(super) moved: Arc<MovedOutputs>,
}

impl v1::copies_server::Copies for CopyService {
    type ReadStream = ReceiverStream<ChunkResult>;

    async fn read(
        &self,
        request: Request<v1::ReadCheckpointRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        let job = JobId(request.job);
        let offset = request.offset;
        let shard = request.shard;
        let record = request
            .record
            .ok_or_else(|| Status::invalid_argument("no record"))?;
        let record = CheckpointRecord::try_from(record).map_err(|e| to_status(&e.into()))?;
        let (sender, stream) = mpsc::channel(READ_AHEAD_CHUNKS);
        let copy = self.store.path(record.key(job));
        let moved = self.moved.checkpoint_dir(&record);
        let layout = self.layout.clone();
        crate::blocking::spawn(move || {
            ACTIVE_READS.fetch_add(1, Ordering::Relaxed);
            let serve_from = |path: &Path| {
                locate(&layout, path, &record, shard)
                    .map(|checkpoint| send_checkpoint(&checkpoint, offset, &sender))
            };
            let serve_original = || {
                let owner = checkpoint_owner(&layout, job, &record);
                as_account(owner.as_ref(), || serve_from(record.path.as_ref())).ok()?
            };
            // Prefer the copy: the original may be in a shared directory, and so be damaged for all nodes.
            let sent = serve_from(&copy)
                .or_else(serve_original)
                .or_else(|| serve_from(&moved))
                .unwrap_or_else(|| {
                    Err(Status::not_found("this node does not have the checkpoint"))
                });
            ACTIVE_READS.fetch_sub(1, Ordering::Relaxed);
            if let Err(status) = sent {
                // The caller may have disconnected.
                let _ = sender.blocking_send(Err(status));
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type ReadItemStream = ReceiverStream<Result<v1::ItemPiece, Status>>;

    async fn read_item(
        &self,
        request: Request<v1::StoredItem>,
    ) -> Result<Response<Self::ReadItemStream>, Status> {
        let file = self
            .cache
            .open(request.get_ref())
            .ok_or_else(|| Status::not_found("this node does not have it"))?;
        let mut reader = ChunkReader::new(file, 0)?;
        let (sender, stream) = mpsc::channel(READ_AHEAD_CHUNKS);
        crate::blocking::spawn(move || {
            // The receiver detects a truncated item by its hash.
            while let Ok(Some(data)) = reader.next_chunk() {
                if sender.blocking_send(Ok(v1::ItemPiece { data })).is_err() {
                    break;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn list_outputs(
        &self,
        request: Request<v1::ListOutputsRequest>,
    ) -> Result<Response<v1::OutputList>, Status> {
        self.offer.list(request).await.map(Response::new)
    }

    type ReadOutputStream = ReceiverStream<Result<v1::ItemPiece, Status>>;

    async fn read_output(
        &self,
        request: Request<v1::TaskKey>,
    ) -> Result<Response<Self::ReadOutputStream>, Status> {
        self.offer.read(request).map(Response::new)
    }
}

pub(super) struct LocatedCheckpoint {
    pub(super) dir: PathBuf,
    pub(super) manifest_bytes: Vec<u8>,
    pub(super) manifest: CheckpointManifest,
}

/// Whether tasks on this node have run under their users' accounts.
fn uses_accounts(layout: &DataLayout) -> bool {
    layout.cover_file().exists()
}

/// The account that wrote a checkpoint. Once the attempt's task records are gone, falls back to the nearest non-root
/// owner along the path.
fn checkpoint_owner(
    layout: &DataLayout,
    job: JobId,
    record: &CheckpointRecord,
) -> Option<UnixAccount> {
    if let Ok(manifest) = TaskManifest::load_for_attempt(layout, job, record.epoch) {
        return manifest.exec_setup.account;
    }
    let dir = Path::new(&record.path)
        .ancestors()
        .filter_map(|dir| dir.symlink_metadata().ok())
        .find(|dir| dir.uid() != 0)?;
    uses_accounts(layout).then(|| UnixAccount {
        uid: dir.uid(),
        gid: dir.gid(),
        ..UnixAccount::default()
    })
}

/// Returns the checkpoint or shard at `path`, if its manifest has the hash in `record`.
pub(super) fn locate(
    layout: &DataLayout,
    path: &Path,
    record: &CheckpointRecord,
    shard: Option<u32>,
) -> Option<LocatedCheckpoint> {
    let dir = path.canonicalize().ok()?;
    // Require the current account to own the manifest. Otherwise a caller could plant one, whose hash it knows,
    // that lists another account's files.
    let (manifest_bytes, manifest) = if uses_accounts(layout) {
        files::read_manifest_if_owner(&dir, shard)?
    } else {
        files::read_manifest(&dir, shard).ok()?
    };
    let hash_matches = files::hex(&Sha256::digest(&manifest_bytes)) == record.manifest_sha256;
    hash_matches.then_some(LocatedCheckpoint {
        dir,
        manifest_bytes,
        manifest,
    })
}

/// Sends the whole manifest, and then the files' contents except for their first `skip` bytes.
fn send_checkpoint(
    checkpoint: &LocatedCheckpoint,
    mut skip: u64,
    sender: &mpsc::Sender<ChunkResult>,
) -> Result<(), Status> {
    let disconnected = |_| Status::cancelled("the caller has disconnected");
    let send_chunk = |kind| {
        let chunk = v1::CheckpointPiece { kind: Some(kind) };
        sender.blocking_send(Ok(chunk)).map_err(disconnected)
    };
    for chunk in checkpoint.manifest_bytes.chunks(CHUNK_BYTES) {
        send_chunk(Kind::Manifest(Bytes::copy_from_slice(chunk)))?;
    }
    for file in &checkpoint.manifest.files {
        if skip >= file.bytes {
            skip -= file.bytes;
            continue;
        }
        let damaged = |reason: &dyn std::fmt::Display| Status::data_loss(reason.to_string());
        let handle = files::open_file(&checkpoint.dir, file).map_err(|e| damaged(&e))?;
        let mut reader = ChunkReader::new(handle, skip).map_err(|e| damaged(&e))?;
        skip = 0;
        while let Some(chunk) = reader.next_chunk().map_err(|e| damaged(&e))? {
            send_chunk(Kind::Files(chunk))?;
        }
    }
    Ok(())
}

/// Reads a file in chunks, starting at an offset.
struct ChunkReader(io::Take<File>);

impl ChunkReader {
    fn new(mut file: File, skip: u64) -> io::Result<Self> {
        let bytes = file.metadata()?.len();
        file.seek(SeekFrom::Start(skip))?;
        // Ignore bytes that are appended meanwhile.
        Ok(Self(file.take(bytes.saturating_sub(skip))))
    }

    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let mut limited = self.0.by_ref().take(CHUNK_BYTES as u64);
        let read = limited.read_to_end(&mut chunk)?;
        Ok((read > 0).then(|| chunk.into()))
    }
}
