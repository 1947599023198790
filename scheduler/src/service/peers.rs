//! The `berth.v1.Peers` service: receives messages from other masters, and serves history records to them.

use berth_proto::{CHUNK_BYTES, to_status, v1};
use berth_replica::{Input, PeerDecodeError, PeerMessage, ReadCost};
use berth_tls::LeafCert;
use berth_types::{ErrorKind, MasterId};
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use tonic::{Request, Response, Status, Streaming};
use tracing::warn;

use super::access::caller;
use super::{ResponseStream, api_status};
use crate::inbox::InboxMessage;
use crate::shared::MasterContext;

/// Size limit of a chunked message: enough for a snapshot far beyond the design scale.
const MAX_LARGE_BYTES: u64 = 1 << 30;
const MAX_FETCH_RECORDS: usize = 1_000;

/// Replies from this size up are decoded on a reader thread, so that Raft's messages do not wait for them.
const LARGE_ANSWER_BYTES: usize = 64 << 10;

pub(super) struct PeersService(pub(super) MasterContext);

impl v1::peers_server::Peers for PeersService {
    type StreamStream = ResponseStream<v1::PeerAck>;

    async fn stream(
        &self,
        request: Request<Streaming<v1::PeerFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let shared = self.0.clone();
        let caller = caller(&request);
        // The response stream yields only its final status. The connection polls it, which drives the reading without a
        // separate task.
        let responses = stream::once(async move {
            read_frames(&shared, caller.as_deref(), request.into_inner()).await?;
            Err::<v1::PeerAck, _>(Status::unavailable("the stream has ended"))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    /// Reassembles one chunked message. Despite the name, that may be any large message, not only a snapshot.
    async fn snapshot_install(
        &self,
        request: Request<Streaming<v1::SnapshotInstallChunk>>,
    ) -> Result<Response<v1::PeerAck>, Status> {
        let caller = caller(&request);
        let mut chunks = request.into_inner();
        let mut data = BytesMut::new();
        let mut header = None;
        let mut last_address = String::new();
        while let Some(chunk) = chunks.message().await? {
            let from = self
                .0
                .check_peer(caller.as_deref(), chunk.from, chunk.to, chunk.cluster_id)
                .map_err(|e| to_status(&e))?;
            record_address(&self.0, from, chunk.address, &mut last_address).await?;
            let received_bytes = (data.len() + chunk.data.len()) as u64;
            if chunk.total_bytes > MAX_LARGE_BYTES || received_bytes > chunk.total_bytes {
                return Err(too_large(chunk.total_bytes));
            }
            data.extend_from_slice(&chunk.data);
            header = Some((from, chunk.total_bytes));
        }
        let Some((from, _)) = header.filter(|(_, total)| *total == data.len() as u64) else {
            return Err(Status::invalid_argument("the message is incomplete"));
        };
        deliver(&self.0, from, data.freeze()).await?;
        Ok(Response::new(v1::PeerAck {}))
    }

    async fn fetch_history(
        &self,
        request: Request<v1::FetchHistoryRequest>,
    ) -> Result<Response<v1::FetchHistoryResponse>, Status> {
        let request = request.into_inner();
        let Some(store) = self.0.history.upgrade() else {
            return Err(Status::unavailable("this master is stopping"));
        };
        let limit = (request.limit as usize).clamp(1, MAX_FETCH_RECORDS);
        let newest_first = false;
        let scan = move || store.scan(request.from_seq, limit, newest_first);
        let read = tokio::task::spawn_blocking(scan).await;
        let found = read
            .map_err(|e| Status::internal(e.to_string()))?
            .map_err(|e| Status::internal(crate::storage::error_chain(&e)))?;

        // The first record is sent even if it exceeds a chunk by itself.
        let mut records = Vec::new();
        let mut bytes = 0;
        for (seq, job, data) in found {
            if bytes > 0 && bytes + data.len() > CHUNK_BYTES {
                break;
            }
            bytes += data.len();
            records.push(v1::HistoryRecord { seq, job, data });
        }
        Ok(Response::new(v1::FetchHistoryResponse { records }))
    }
}

fn too_large(bytes: u64) -> Status {
    api_status(
        ErrorKind::ResourceExhausted,
        "MESSAGE_TOO_LARGE",
        format!("a message of {bytes} bytes"),
        format!("at most {MAX_LARGE_BYTES}"),
    )
}

/// Delivers the messages of all frames until the stream ends.
async fn read_frames(
    shared: &MasterContext,
    caller: Option<&LeafCert>,
    mut frames: Streaming<v1::PeerFrame>,
) -> Result<(), Status> {
    let mut last_address = String::new();
    while let Some(frame) = frames.message().await? {
        let from = shared
            .check_peer(caller, frame.from, frame.to, frame.cluster_id)
            .map_err(|e| to_status(&e))?;
        record_address(shared, from, frame.address, &mut last_address).await?;
        for message in frame.messages {
            deliver(shared, from, message).await?;
        }
    }
    Ok(())
}

/// Reports `from`'s address to the event loop if it has changed on this stream. Must precede the frame's messages, so
/// that they can be answered.
async fn record_address(
    shared: &MasterContext,
    from: MasterId,
    address: String,
    last_address: &mut String,
) -> Result<(), Status> {
    if address == *last_address {
        return Ok(());
    }
    last_address.clone_from(&address);
    send_to_inbox(shared, InboxMessage::PeerAddress { from, address }).await
}

async fn send_to_inbox(shared: &MasterContext, message: InboxMessage) -> Result<(), Status> {
    if shared.inbox.send(message).await {
        Ok(())
    } else {
        Err(Status::unavailable("this master is stopping"))
    }
}

/// Decodes a message, and passes it to the event loop. Later messages may overtake a large answer.
async fn deliver(shared: &MasterContext, from: MasterId, message: Bytes) -> Result<(), Status> {
    if message.len() < LARGE_ANSWER_BYTES || !PeerMessage::is_answer(&message) {
        return enqueue(shared, from, PeerMessage::decode(message)).await;
    }
    let shared = shared.clone();
    tokio::spawn(async move {
        let decode = || PeerMessage::decode(message);
        // A call whose answer is lost here is repeated.
        if let Ok(decoded) = shared.readers.run(ReadCost::Large, decode).await {
            let _ = enqueue(&shared, from, decoded).await;
        }
    });
    Ok(())
}

async fn enqueue(
    shared: &MasterContext,
    from: MasterId,
    decoded: Result<PeerMessage, PeerDecodeError>,
) -> Result<(), Status> {
    let message = match decoded {
        Ok(message) => message,
        // Ignore unknown message kinds from a newer master. Anything essential is sent in kinds that both versions
        // know.
        Err(PeerDecodeError::Kind) => return Ok(()),
        Err(error) => {
            warn!(master = %from, %error, "a master sent a malformed message");
            return Err(Status::invalid_argument(error.to_string()));
        }
    };
    send_to_inbox(shared, InboxMessage::Input(Input::Peer { from, message })).await
}
