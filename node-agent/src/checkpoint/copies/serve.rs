//! Checkpoints, uploads and images of this node for other agents.
//!
//! Who asks must name the SHA-256 of the manifest. Only masters tell it, and only to nodes that are to copy the checkpoint or to
//! resume from it: so a node's certificate alone reads nothing.

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use berth_proto::v1;
use berth_proto::v1::checkpoint_piece::Kind;
use berth_proto::{CHUNK_BYTES, to_status};
use berth_types::{Account, CheckpointRecord, JobId};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::store::Store;
use crate::cache::Items;
use crate::checkpoint::files::{self, Manifest};
use crate::impersonate::acting;
use crate::layout::Layout;
use crate::task::manifest::TaskManifest;

/// Pieces that are read ahead.
const AHEAD: usize = 4;

type Piece = Result<v1::CheckpointPiece, Status>;

/// Checkpoints that other nodes are reading now.
static READERS: AtomicUsize = AtomicUsize::new(0);

/// True while another node reads a checkpoint from this one.
pub(crate) fn is_serving() -> bool {
    READERS.load(Ordering::Relaxed) > 0
}

/// The service.
pub(super) struct Reader {
    pub(super) store: Arc<Store>,
    pub(super) layout: Layout,
    pub(super) items: Arc<Items>,
}

#[tonic::async_trait]
impl v1::copies_server::Copies for Reader {
    type ReadStream = ReceiverStream<Piece>;

    async fn read(
        &self,
        request: Request<v1::ReadCheckpointRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        let (job, offset) = (JobId(request.job), request.offset);
        let record = request
            .record
            .ok_or_else(|| Status::invalid_argument("no record"))?;
        let record = CheckpointRecord::try_from(record).map_err(|e| to_status(&e.into()))?;
        let (pieces, stream) = mpsc::channel(AHEAD);
        let (copy, layout) = (self.store.path(record.key(job)), self.layout.clone());
        crate::blocking::spawn(move || {
            READERS.fetch_add(1, Ordering::Relaxed);
            let from = |place: &Path| {
                find(place, &record, layout.cover().exists())
                    .map(|found| send(&found, offset, &pieces))
            };
            // The copy first: where the job wrote it may be a directory that nodes share, and damaged for all of them.
            let original = || {
                acting(writer(&layout, job, &record).as_ref(), || {
                    from(record.path.as_ref())
                })
                .ok()?
            };
            let sent = from(&copy).or_else(original).unwrap_or_else(|| {
                Err(Status::not_found("this node does not have the checkpoint"))
            });
            READERS.fetch_sub(1, Ordering::Relaxed);
            if let Err(status) = sent {
                // Who asked may be gone.
                let _ = pieces.blocking_send(Err(status));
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
            .items
            .open(request.get_ref())
            .ok_or_else(|| Status::not_found("this node does not have it"))?;
        let mut file = Skipped::new(file, 0)?;
        let (pieces, stream) = mpsc::channel(AHEAD);
        crate::blocking::spawn(move || {
            // What is cut short has another hash.
            while let Ok(Some(data)) = file.next()
                && pieces.blocking_send(Ok(v1::ItemPiece { data })).is_ok()
            {}
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

struct Found {
    dir: PathBuf,
    text: Vec<u8>,
    manifest: Manifest,
}

/// The account that has written a checkpoint. Once its tasks are forgotten, whoever owns a directory on the way.
fn writer(layout: &Layout, job: JobId, record: &CheckpointRecord) -> Option<Account> {
    TaskManifest::of_attempt(layout, job, record.epoch)
        .map(|manifest| manifest.entry.account)
        .unwrap_or_else(|_| {
            let mut dirs = Path::new(&record.path)
                .ancestors()
                .filter_map(|dir| dir.symlink_metadata().ok());
            let dir = dirs
                .find(|dir| dir.uid() != 0)
                .filter(|_| layout.cover().exists())?;
            Some(Account {
                uid: dir.uid(),
                gid: dir.gid(),
                ..Account::default()
            })
        })
}

fn find(place: &Path, record: &CheckpointRecord, has_accounts: bool) -> Option<Found> {
    let dir = place.canonicalize().ok()?;
    // The hash of a manifest that the caller wrote proves nothing about another account's files.
    let (text, manifest) = match has_accounts {
        true => files::read_own_manifest(&dir)?,
        false => files::read_manifest(&dir).ok()?,
    };
    let is_meant = files::hex(&Sha256::digest(&text)) == record.manifest_sha256;
    is_meant.then_some(Found {
        dir,
        text,
        manifest,
    })
}

fn send(found: &Found, mut skip: u64, pieces: &mpsc::Sender<Piece>) -> Result<(), Status> {
    let gone = |_| Status::cancelled("nobody listens");
    let tell = |kind| {
        let piece = v1::CheckpointPiece { kind: Some(kind) };
        pieces.blocking_send(Ok(piece)).map_err(gone)
    };
    for part in found.text.chunks(CHUNK_BYTES) {
        tell(Kind::Manifest(Bytes::copy_from_slice(part)))?;
    }
    for file in &found.manifest.files {
        if skip >= file.bytes {
            skip -= file.bytes;
            continue;
        }
        let damaged = |why: &dyn std::fmt::Display| Status::data_loss(why.to_string());
        let open = files::open_file(&found.dir, file).map_err(|e| damaged(&e))?;
        let mut open = Skipped::new(open, std::mem::take(&mut skip)).map_err(|e| damaged(&e))?;
        while let Some(piece) = open.next().map_err(|e| damaged(&e))? {
            tell(Kind::Files(piece))?;
        }
    }
    Ok(())
}

/// A file from some place on.
struct Skipped(std::io::Take<std::fs::File>);

impl Skipped {
    fn new(mut file: std::fs::File, skip: u64) -> std::io::Result<Self> {
        use std::io::Seek;
        let bytes = file.metadata()?.len();
        file.seek(std::io::SeekFrom::Start(skip))?;
        // One that grows meanwhile is none of ours.
        Ok(Self(file.take(bytes.saturating_sub(skip))))
    }

    fn next(&mut self) -> std::io::Result<Option<Bytes>> {
        let mut piece = Vec::with_capacity(CHUNK_BYTES);
        let read = self
            .0
            .by_ref()
            .take(CHUNK_BYTES as u64)
            .read_to_end(&mut piece)?;
        Ok((read > 0).then(|| piece.into()))
    }
}
