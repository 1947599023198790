//! A master that has missed a membership change must answer a leader that is not in its log.

use berth_proto::v1;
use berth_proto::v1::peers_client::PeersClient;
use berth_proto::v1::peers_server::{Peers, PeersServer};
use berth_raft::{RaftMessage, RaftMessageKind};
use berth_replica::PeerMessage;
use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream, UnboundedReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use crate::support::{RunningMaster, configs, free_ports, ok, with_deadline};

const LAGGING_ID: u8 = 4;
const LEADER_ID: u8 = 9;
const TERM: u8 = 5;
/// The leader's heartbeat, encoded by hand because the fields of `RaftMessage` are private. A protobuf key is the field
/// number shifted left by three bits.
const HEARTBEAT_FIELDS: [[u8; 2]; 4] = [
    [1 << 3, RaftMessageKind::Heartbeat as u8],
    [2 << 3, LAGGING_ID], // to
    [3 << 3, LEADER_ID],  // from
    [4 << 3, TERM],
];

/// The master that became leader after the missed membership change. Forwards the frames it receives to the test.
struct FakeLeader(mpsc::UnboundedSender<v1::PeerFrame>);

impl Peers for FakeLeader {
    type StreamStream = UnboundedReceiverStream<Result<v1::PeerAck, Status>>;

    async fn stream(
        &self,
        request: Request<Streaming<v1::PeerFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let sink = self.0.clone();
        let mut frames = request.into_inner();
        let (acks, ack_stream) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok(Some(frame)) = frames.message().await {
                if sink.send(frame).is_err() {
                    break;
                }
            }
            // Holding the sender until now keeps the response stream open.
            drop(acks);
        });
        Ok(Response::new(UnboundedReceiverStream::new(ack_stream)))
    }

    async fn snapshot_install(
        &self,
        _: Request<Streaming<v1::SnapshotInstallChunk>>,
    ) -> Result<Response<v1::PeerAck>, Status> {
        Err(Status::unimplemented("unused in this test"))
    }

    async fn fetch_history(
        &self,
        _: Request<v1::FetchHistoryRequest>,
    ) -> Result<Response<v1::FetchHistoryResponse>, Status> {
        Err(Status::unimplemented("unused in this test"))
    }
}

/// Returns the leader's address and the frames that it receives.
async fn start_fake_leader() -> (String, mpsc::UnboundedReceiver<v1::PeerFrame>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sink, received) = mpsc::unbounded_channel();
    let server = tonic::transport::Server::builder()
        .add_service(PeersServer::new(FakeLeader(sink)))
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(server);
    (address, received)
}

fn heartbeat(address: &str) -> v1::PeerFrame {
    let message = RaftMessage::decode(Bytes::from(HEARTBEAT_FIELDS.concat())).unwrap();
    assert_eq!(message.kind(), RaftMessageKind::Heartbeat);
    v1::PeerFrame {
        from: LEADER_ID.into(),
        to: LAGGING_ID.into(),
        // 0 means not yet known, which every master accepts.
        cluster_id: 0,
        messages: vec![PeerMessage::Raft(message).encode()],
        address: address.to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_leader_is_answered_at_its_advertised_address() {
    with_deadline(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = configs(dir.path(), &free_ports(5)).remove(usize::from(LAGGING_ID) - 1);
        // The lagging master knows only masters 1 to 3, which are all gone.
        config.join = true;
        config.masters.truncate(3);
        let lagging = RunningMaster::start(&config).await;
        let (address, mut received) = start_fake_leader().await;

        let (frames, outgoing) = mpsc::channel(8);
        // Invalid addresses are ignored.
        for bad_address in ["", "nowhere", "h\u{0}:1"] {
            frames.send(heartbeat(bad_address)).await.unwrap();
        }
        frames.send(heartbeat(&address)).await.unwrap();
        let mut client = PeersClient::new(lagging.channel());
        let _acks = ok(client.stream(ReceiverStream::new(outgoing))).await;

        // The master may report its cluster version before it answers the heartbeat.
        let answer = 'frames: loop {
            let frame = received.recv().await.unwrap();
            assert_eq!(frame.from, u64::from(LAGGING_ID));
            assert_eq!(frame.to, u64::from(LEADER_ID));
            assert_eq!(frame.address, lagging.address);
            for bytes in frame.messages {
                if let PeerMessage::Raft(message) = PeerMessage::decode(bytes).unwrap() {
                    break 'frames message;
                }
            }
        };
        assert_eq!(answer.kind(), RaftMessageKind::HeartbeatResponse);
        lagging.stop().await;
    })
    .await;
}
