//! Connections to the other masters: one long-lived stream each.
//!
//! ```text
//! Dialling --connected--> Streaming --broken--> (report the peer unreachable, pause briefly) --> Dialling
//! ```
//! A message that finds no connection or a full queue is lost; the replica and Raft repeat what matters. They repeat a
//! large message only once its loss is reported, as [`Input::PeerUnreachable`].
//!
//! The log holds the masters' addresses. A master whose log lags behind a change of members does not know the new
//! leader, and would never catch up if it could not answer it. So each master announces its address with its messages,
//! and [`announced`] keeps that for masters that are not in the log.

mod announced;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_proto::v1::peers_client::PeersClient;
use berth_proto::{CHUNK_BYTES, MAX_RESPONSE_BYTES, v1};
use berth_raft::RaftMessageKind;
use berth_replica::{Input, PeerMessage};
use berth_tls::MasterDialler;
use berth_types::{MasterId, MasterInfo};
use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tracing::{debug, info, warn};

use crate::inbox::{InboxMessage, InboxSender};
use announced::AnnouncedAddresses;

/// Queue length per peer: enough for a few pipelined appends, plus the calls forwarded meanwhile.
const QUEUE_CAPACITY: usize = 16_384;
const MAX_FRAME_MESSAGES: usize = 256;
/// Bytes after which a frame is closed.
const FRAME_BYTES: usize = CHUNK_BYTES;
/// A message above this travels in chunks by itself, so that heartbeats do not wait behind it.
const LARGE_MESSAGE_BYTES: usize = 4 * CHUNK_BYTES;
/// Frames written but not yet taken by the connection.
const FRAMES_IN_FLIGHT: usize = 4;
const DIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// Initial delay after a failure; doubles up to [`MAX_BACKOFF`]. Short, because a failover waits for it.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// Timeout for sending a chunked message.
const LARGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a closing link waits for the peer to read what was already sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

#[expect(
    clippy::large_enum_variant,
    reason = "nearly all are of the large variant"
)]
pub(crate) enum OutgoingMessage {
    Message(PeerMessage),
    /// A response that a reader thread has already encoded.
    Encoded(Bytes),
}

/// Where the address of a link comes from.
#[derive(Clone, Copy, PartialEq)]
enum AddressSource {
    MemberList,
    /// The link ends with its connection and is reopened on demand, so that a master that is gone for good is not
    /// dialled for ever.
    Announcement,
}

/// Handle to one peer's `LinkTask`. Dropping it ends the task once the queue is sent, so that a removed master learns
/// of its removal.
struct PeerLink {
    address: String,
    is_member: bool,
    queue: mpsc::Sender<OutgoingMessage>,
}

/// This master's identity towards its peers.
pub(crate) struct LocalMaster {
    pub(crate) id: MasterId,
    /// The address at which peers reach this master.
    pub(crate) address: String,
    pub(crate) cluster_id: Arc<AtomicU64>,
    pub(crate) dialler: MasterDialler,
}

/// Links to all other masters. Owned by the event loop.
pub(crate) struct PeerLinks {
    local_id: MasterId,
    local_address: watch::Sender<String>,
    cluster_id: Arc<AtomicU64>,
    dialler: MasterDialler,
    inbox: InboxSender,
    runtime: Handle,
    links: BTreeMap<MasterId, PeerLink>,
    announced: AnnouncedAddresses,
}

impl PeerLinks {
    pub(crate) fn new(local: LocalMaster, inbox: InboxSender, runtime: Handle) -> Self {
        Self {
            local_id: local.id,
            local_address: watch::Sender::new(local.address),
            cluster_id: local.cluster_id,
            dialler: local.dialler,
            inbox,
            runtime,
            links: BTreeMap::new(),
            announced: AnnouncedAddresses::default(),
        }
    }

    /// Opens and closes links to match the member list.
    pub(crate) fn set_members(&mut self, masters: &[(MasterId, MasterInfo)]) {
        let members: BTreeMap<MasterId, &str> = masters
            .iter()
            .filter(|(id, info)| *id != self.local_id && !info.address.is_empty())
            .map(|(id, info)| (*id, info.address.as_str()))
            .collect();
        // Keep a member's link while its address is unchanged, and an announced link until its peer becomes a member.
        let is_current = |id: &MasterId, link: &mut PeerLink| match members.get(id) {
            Some(address) => link.is_member && *address == link.address,
            None => !link.is_member,
        };
        self.links.retain(is_current);
        for (id, address) in &members {
            if !self.links.contains_key(id) {
                self.open_link(*id, address, AddressSource::MemberList);
            }
        }
        if let Some((_, info)) = masters.iter().find(|(id, _)| *id == self.local_id) {
            self.local_address.send_replace(info.address.clone());
        }
    }

    /// Records the address that a peer announced. It is used only while the log has none.
    pub(crate) fn record_address(&mut self, from: MasterId, address: String) {
        if from == self.local_id {
            return;
        }
        let has_changed = self.announced.record(from, address);
        if has_changed {
            // Drop links to stale addresses. The next message reopens them.
            self.links.retain(|id, link| {
                link.is_member || self.announced.address_of(*id) == Some(&link.address)
            });
        }
    }

    pub(crate) fn announced_address(&self, id: MasterId) -> Option<&str> {
        self.announced.address_of(id)
    }

    fn open_link(&mut self, to: MasterId, address: &str, source: AddressSource) {
        let is_member = source == AddressSource::MemberList;
        let (queue, messages) = mpsc::channel(QUEUE_CAPACITY);
        let task = LinkTask {
            local_id: self.local_id,
            local_address: self.local_address.subscribe(),
            to,
            address: address.to_owned(),
            reconnects: is_member,
            cluster_id: Arc::clone(&self.cluster_id),
            dialler: self.dialler.clone(),
            inbox: self.inbox.clone(),
            messages,
        };
        let link = PeerLink {
            address: address.to_owned(),
            is_member,
            queue,
        };
        self.runtime.spawn(task.run());
        self.links.insert(to, link);
    }

    /// Queues a message. It is dropped if the peer has no known address, or its queue is full.
    pub(crate) fn send(&mut self, to: MasterId, message: OutgoingMessage) {
        let usable = |link: &PeerLink| link.is_member || !link.queue.is_closed();
        if !self.links.get(&to).is_some_and(usable)
            && let Some(address) = self.announced.address_of(to).map(str::to_owned)
        {
            info!(master = %to, address, "the log does not have this master yet: answering where it says it is");
            self.open_link(to, &address, AddressSource::Announcement);
        }
        let Some(link) = self.links.get(&to) else {
            debug!(master = %to, "no address for a master");
            return;
        };
        if link.queue.try_send(message).is_err() {
            debug!(master = %to, "a message was dropped: the queue is full");
            self.inbox
                .try_send(InboxMessage::Input(Input::PeerUnreachable(to)));
        }
    }
}

/// Dials one peer, and streams its queued messages to it.
struct LinkTask {
    local_id: MasterId,
    local_address: watch::Receiver<String>,
    to: MasterId,
    address: String,
    reconnects: bool,
    cluster_id: Arc<AtomicU64>,
    dialler: MasterDialler,
    inbox: InboxSender,
    messages: mpsc::Receiver<OutgoingMessage>,
}

impl LinkTask {
    async fn run(mut self) {
        let mut backoff = MIN_BACKOFF;
        let mut is_reported = false;
        loop {
            match self.dialler.connect(&self.address, DIAL_TIMEOUT).await {
                Ok(channel) => {
                    info!(master = %self.to, address = self.address, "connected to a master");
                    let connected = tokio::time::Instant::now();
                    let error = self.stream(channel).await;
                    info!(master = %self.to, error = %error, "the connection to a master is gone");
                    // A connection that breaks at once counts as another failure.
                    if connected.elapsed() > MAX_BACKOFF {
                        backoff = MIN_BACKOFF;
                    }
                    is_reported = false;
                }
                Err(error) => debug!(master = %self.to, %error, "a master cannot be reached"),
            }

            // Report each outage once, and again whenever it loses more messages.
            let lost_messages = self.discard_queued();
            if lost_messages || !is_reported {
                let input = Input::PeerUnreachable(self.to);
                is_reported = self.inbox.try_send(InboxMessage::Input(input));
            }
            if self.messages.is_closed() {
                return;
            }
            tokio::time::sleep(backoff).await;
            if !self.reconnects {
                return;
            }
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Discards queued messages, which would be stale by the next connection. Returns true if there were any.
    fn discard_queued(&mut self) -> bool {
        let to = self.to;
        let mut discarded = false;
        while let Ok(message) = self.messages.try_recv() {
            // Raft sends the peer nothing else until it learns what became of the snapshot.
            if is_snapshot(&message) {
                let input = Input::SnapshotSent { to, ok: false };
                self.inbox.try_send(InboxMessage::Input(input));
            }
            discarded = true;
        }
        discarded
    }

    /// Streams until the connection breaks, and returns the cause.
    async fn stream(&mut self, channel: Channel) -> Status {
        let mut client = PeersClient::new(channel)
            .max_decoding_message_size(MAX_RESPONSE_BYTES)
            .max_encoding_message_size(MAX_RESPONSE_BYTES);
        let (frames, outgoing) = mpsc::channel(FRAMES_IN_FLIGHT);
        let mut acks = match client.stream(ReceiverStream::new(outgoing)).await {
            Ok(response) => response.into_inner(),
            Err(status) => return log_if_refused(&status, self.to),
        };
        let mut batch = Vec::with_capacity(MAX_FRAME_MESSAGES);
        loop {
            tokio::select! {
                biased;
                ack = acks.message() => match ack {
                    Ok(Some(_)) => {}
                    Ok(None) => return Status::unavailable("the other master closed the stream"),
                    Err(status) => return log_if_refused(&status, self.to),
                },
                count = self.messages.recv_many(&mut batch, MAX_FRAME_MESSAGES) => {
                    // An empty batch means that the `PeerLink` was dropped.
                    if count == 0 {
                        drop(frames);
                        // The other side closes once it has read everything.
                        let drain = async { while let Ok(Some(_)) = acks.message().await {} };
                        let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;
                        return Status::cancelled("no longer needed");
                    }
                    for frame in self.pack_frames(&client, &mut batch) {
                        if frames.send(frame).await.is_err() {
                            return Status::unavailable("the connection is gone");
                        }
                    }
                }
            }
        }
    }

    fn frame(&self, messages: Vec<Bytes>) -> v1::PeerFrame {
        v1::PeerFrame {
            from: self.local_id.0,
            to: self.to.0,
            cluster_id: self.cluster_id.load(Ordering::Relaxed),
            messages,
            address: self.local_address.borrow().clone(),
        }
    }

    /// Packs messages into frames; large ones leave in chunks on their own.
    fn pack_frames(
        &self,
        client: &PeersClient<Channel>,
        batch: &mut Vec<OutgoingMessage>,
    ) -> Vec<v1::PeerFrame> {
        let mut frames = Vec::new();
        let mut messages = Vec::new();
        let mut bytes = 0;
        for message in batch.drain(..) {
            let snapshot = is_snapshot(&message);
            let encoded = match message {
                OutgoingMessage::Message(message) => message.encode(),
                OutgoingMessage::Encoded(bytes) => bytes,
            };
            if snapshot || encoded.len() > LARGE_MESSAGE_BYTES {
                tokio::spawn(self.send_large(client.clone(), encoded, snapshot));
                continue;
            }
            bytes += encoded.len();
            messages.push(encoded);
            if bytes >= FRAME_BYTES {
                frames.push(self.frame(std::mem::take(&mut messages)));
                bytes = 0;
            }
        }
        if !messages.is_empty() {
            frames.push(self.frame(messages));
        }
        frames
    }

    /// Sends one message in chunks. Reports a snapshot's outcome to the replica, and otherwise only a failure.
    fn send_large(
        &self,
        mut client: PeersClient<Channel>,
        mut data: Bytes,
        snapshot: bool,
    ) -> impl Future<Output = ()> + Send + 'static {
        let local_id = self.local_id;
        let to = self.to;
        let inbox = self.inbox.clone();
        let cluster_id = self.cluster_id.load(Ordering::Relaxed);
        let address = self.local_address.borrow().clone();
        async move {
            let total_bytes = data.len() as u64;
            let answer = PeerMessage::is_answer(&data);
            info!(master = %to, total_bytes, snapshot, answer, "sending a large message in chunks");
            let chunks = std::iter::from_fn(move || {
                let len = data.len().min(CHUNK_BYTES);
                (len > 0).then(|| v1::SnapshotInstallChunk {
                    from: local_id.0,
                    to: to.0,
                    cluster_id,
                    total_bytes,
                    data: data.split_to(len),
                    address: address.clone(),
                })
            });
            // Despite its name, this call carries any large message.
            let sent = client.snapshot_install(tokio_stream::iter(chunks));
            let ok = match tokio::time::timeout(LARGE_TIMEOUT, sent).await {
                Ok(Ok(_)) => true,
                Ok(Err(status)) => {
                    warn!(master = %to, error = status.message(), "a large message did not arrive");
                    false
                }
                Err(_) => {
                    warn!(master = %to, "a large message took too long");
                    false
                }
            };
            let input = if snapshot {
                Input::SnapshotSent { to, ok }
            } else if ok {
                return;
            } else {
                Input::PeerUnreachable(to)
            };
            inbox.send(InboxMessage::Input(input)).await;
        }
    }
}

fn is_snapshot(message: &OutgoingMessage) -> bool {
    matches!(message, OutgoingMessage::Message(PeerMessage::Raft(raft)) if raft.kind() == RaftMessageKind::Snapshot)
}

/// Warns if the peer refused this master. Unlike a broken connection, that needs an operator's attention.
fn log_if_refused(status: &Status, to: MasterId) -> Status {
    if matches!(
        status.code(),
        Code::FailedPrecondition | Code::Unauthenticated | Code::PermissionDenied
    ) {
        warn!(master = %to, "a master refuses this one: {}", status.message());
    }
    status.clone()
}
