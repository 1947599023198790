//! Standard input from a `berth` client that predates [`SubmitContext::input`](berth_types::SubmitContext::input).
//!
//! The client reads `host:port SECRET` from the task's `LOG_STREAM_INPUT` and calls `berth.v1.Input/Write` there. The
//! address is the agent's listener for checkpoint copies, and the call is passed on to the task's input step.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};

use berth_proto::step::{FrameDecoder, encode};
use berth_proto::v1::input_server::{Input, InputServer};
use berth_proto::v1::{self, FromStep, ToStep, from_step, to_step};
use berth_types::{Epoch, JobId, Rank, TaskKey};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tonic::{Request, Response, Status, Streaming};

use super::sockets;
use crate::checkpoint::copies::CheckpointCopier;
use crate::config::join_host_port;
use crate::layout::DataLayout;
use crate::task::manifest::TaskManifest;

/// Generates a secret that identifies the task. Only users who may read the task's logs can learn it.
pub(crate) fn new_secret(key: TaskKey) -> io::Result<String> {
    let mut bytes = [0; 16];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    let random = u128::from_le_bytes(bytes);
    Ok(format!("{}.{}.{random:032x}", key.job, key.epoch))
}

/// The secret names no rank, because only rank 0 gets standard input.
fn task_from_secret(secret: &str) -> Option<TaskKey> {
    let mut parts = secret.split('.');
    Some(TaskKey {
        job: JobId(parts.next()?.parse().ok()?),
        epoch: Epoch(parts.next()?.parse().ok()?),
        rank: Rank(0),
    })
}

/// The address to which older clients send standard input.
#[derive(Debug)]
pub(crate) struct LegacyInputEndpoint {
    layout: DataLayout,
    copies: Arc<CheckpointCopier>,
    /// The host name under which clients reach this node.
    host: String,
    /// Empty until there is a listener.
    address: Mutex<String>,
}

impl LegacyInputEndpoint {
    pub(crate) fn new(layout: DataLayout, copies: Arc<CheckpointCopier>, host: String) -> Self {
        let address = Mutex::new(copies.address.clone());
        Self {
            layout,
            copies,
            host,
            address,
        }
    }

    /// Returns the content of `LOG_STREAM_INPUT`, if an older client submitted the task. The port may change after a
    /// restart. Blocking.
    pub(crate) fn endpoint_line(&self, key: TaskKey) -> Option<io::Result<String>> {
        let secret = TaskManifest::load(&self.layout, key).ok()?.input?.secret?;
        let mut address = self.address.lock().unwrap_or_else(PoisonError::into_inner);
        if address.is_empty() {
            match self.listen() {
                Ok(bound) => *address = bound,
                Err(error) => return Some(Err(error)),
            }
        }
        Some(Ok(format!("{address} {secret}\n")))
    }

    /// Opens a listener on demand, for a node with `copies.listen = "off"`.
    fn listen(&self) -> io::Result<String> {
        // Without TLS, listen only on a loopback address.
        let is_tls = self.copies.tls.is_tls();
        let ip = match self.host.parse::<IpAddr>() {
            Ok(ip) if is_tls || ip.is_loopback() => ip,
            _ if is_tls => Ipv4Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::LOCALHOST.into(),
        };
        let listener = match TcpListener::bind((ip, 0)) {
            // Behind NAT, the node cannot bind its advertised address.
            Err(_) if is_tls => TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?,
            bound => bound?,
        };
        let address = join_host_port(&self.host, listener.local_addr()?.port());

        listener.set_nonblocking(true)?;
        // Tokio's listener and `spawn` need a runtime context.
        let _entered = self.copies.runtime.enter();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let incoming = self.copies.acceptor().incoming(listener);
        let router = tonic::transport::Server::builder().add_service(service(self.layout.clone()));
        tokio::spawn(router.serve_with_incoming(incoming));
        Ok(address)
    }
}

pub(crate) fn service(layout: DataLayout) -> InputServer<LegacyInputService> {
    InputServer::new(LegacyInputService { layout })
}

pub(crate) struct LegacyInputService {
    layout: DataLayout,
}

impl Input for LegacyInputService {
    async fn write(
        &self,
        request: Request<Streaming<v1::InputPiece>>,
    ) -> Result<Response<v1::InputTaken>, Status> {
        let mut pieces = request.into_inner();
        let denied = || Status::permission_denied("this call is not for this task");
        let first = pieces.message().await?.ok_or_else(denied)?;
        let layout = self.layout.clone();
        let key = task_from_secret(&first.secret).ok_or_else(denied)?;
        let manifest = crate::blocking::spawn(move || TaskManifest::load(&layout, key)).await;
        let manifest = manifest.ok().and_then(Result::ok).ok_or_else(denied)?;
        let input = manifest.input.as_ref().ok_or_else(denied)?;
        let secret = input.secret.as_ref().ok_or_else(denied)?;
        // Compare hashes, so that timing reveals nothing about the secret.
        if Sha256::digest(secret) != Sha256::digest(&first.secret) {
            return Err(denied());
        }

        let socket = sockets::connect_stdin(self.layout.task_dir(key), manifest.uid()).await?;
        let mut step = StdinConnection {
            socket: socket.ok_or_else(closed)?,
            decoder: FrameDecoder::default(),
        };
        // Spawned so that the step learns that its caller has left even if the call is dropped.
        let forwarding = tokio::spawn(async move {
            let acked = step.forward(first, pieces).await;
            let _ = step.send(to_step::Kind::Left(to_step::Done {})).await;
            acked
        });
        let bytes = forwarding.await.map_err(io::Error::from)??;
        Ok(Response::new(v1::InputTaken { bytes }))
    }
}

/// Clients interpret `ABORTED` as the program having closed its input.
fn closed() -> Status {
    Status::aborted("the program has closed its standard input")
}

struct StdinConnection {
    socket: UnixStream,
    decoder: FrameDecoder,
}

impl StdinConnection {
    /// Forwards all input, and returns the total bytes that the step has consumed since it started.
    async fn forward(
        &mut self,
        first: v1::InputPiece,
        mut pieces: Streaming<v1::InputPiece>,
    ) -> Result<u64, Status> {
        // The step answers `Resume` with the number of bytes that it already has.
        let resume = to_step::Kind::Resume(v1::Resume::default());
        let mut acked = self.send_and_await_ack(resume).await?;
        let mut next = Some(first);
        while let Some(piece) = next {
            let input = v1::Typed {
                offset: piece.offset,
                data: piece.data,
                last: piece.last,
            };
            acked = self.send_and_await_ack(to_step::Kind::Typed(input)).await?;
            next = pieces.message().await?;
        }
        Ok(acked)
    }

    async fn send(&mut self, kind: to_step::Kind) -> io::Result<()> {
        let message = encode(&ToStep { kind: Some(kind) });
        self.socket.write_all(&message).await
    }

    async fn send_and_await_ack(&mut self, kind: to_step::Kind) -> Result<u64, Status> {
        // On this error the client retries, and then learns whether the input is closed.
        let broken = || Status::unavailable("the connection to the task's input broke");
        self.send(kind).await.map_err(|_| broken())?;
        let mut chunk = [0; 256];
        loop {
            let message = self
                .decoder
                .next_message::<FromStep>()
                .map_err(|_| broken())?;
            match message.and_then(|message| message.kind) {
                Some(from_step::Kind::Ready(ready)) => return Ok(ready.typed),
                Some(from_step::Kind::Typed(acked)) => return Ok(acked),
                Some(_) => return Err(closed()),
                None => match self.socket.read(&mut chunk).await {
                    Ok(read @ 1..) => self.decoder.push(&chunk[..read]),
                    Ok(_) | Err(_) => return Err(broken()),
                },
            }
        }
    }
}
