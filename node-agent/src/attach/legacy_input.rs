//! Standard input from a `berth` that does not know [`Origin::input`](berth_types::Origin::input).
//!
//! It reads `host:port SECRET` from the task's `LOG_STREAM_INPUT` and calls `berth.v1.Input/Write` there. The address is the agent's
//! listener for copies, and the call is passed on to the task's input step.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};

use berth_proto::step::{Incoming, encode};
use berth_proto::v1::input_server::{Input, InputServer};
use berth_proto::v1::{self, FromStep, ToStep, from_step, to_step};
use berth_types::{Epoch, JobId, Rank, TaskKey};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tonic::{Request, Response, Status, Streaming};

use super::sockets;
use crate::checkpoint::copies::Copies;
use crate::config::dialled;
use crate::layout::Layout;
use crate::task::manifest::TaskManifest;

/// A word that names the task, and that only those know who may read its logs.
pub(crate) fn new_secret(key: TaskKey) -> io::Result<String> {
    let mut bytes = [0; 16];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    let random = u128::from_le_bytes(bytes);
    Ok(format!("{}.{}.{random:032x}", key.job, key.epoch))
}

fn task_of(secret: &str) -> Option<TaskKey> {
    let mut parts = secret.split('.');
    Some(TaskKey {
        job: JobId(parts.next()?.parse().ok()?),
        epoch: Epoch(parts.next()?.parse().ok()?),
        rank: Rank(0),
    })
}

/// Where such callers are sent.
#[derive(Debug)]
pub(crate) struct InputAddress {
    layout: Layout,
    copies: Arc<Copies>,
    /// How callers reach this node.
    host: String,
    /// Empty until there is a listener.
    address: Mutex<String>,
}

impl InputAddress {
    pub(crate) fn new(layout: Layout, copies: Arc<Copies>, host: String) -> Self {
        let address = Mutex::new(copies.address.clone());
        Self {
            layout,
            copies,
            host,
            address,
        }
    }

    /// The content of `LOG_STREAM_INPUT`, if the task has such a caller. The port may be another one after a restart. Blocks.
    pub(crate) fn line(&self, key: TaskKey) -> Option<io::Result<String>> {
        let secret = TaskManifest::of(&self.layout, key).ok()?.input?.secret?;
        let mut address = self.address.lock().unwrap_or_else(PoisonError::into_inner);
        if address.is_empty() {
            match self.listen() {
                Ok(own) => *address = own,
                Err(error) => return Some(Err(error)),
            }
        }
        Some(Ok(format!("{address} {secret}\n")))
    }

    /// A node with `copies.listen = "off"` gets a listener when the first such caller comes.
    fn listen(&self) -> io::Result<String> {
        let ip = match (self.host.parse::<IpAddr>(), self.copies.tls.is_tls()) {
            (Ok(ip), is_tls) if is_tls || ip.is_loopback() => ip,
            (_, true) => Ipv4Addr::UNSPECIFIED.into(),
            (_, false) => Ipv4Addr::LOCALHOST.into(),
        };
        // Behind address translation the node's address is not its own.
        let any = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0));
        let listener = match TcpListener::bind((ip, 0)) {
            Err(_) if self.copies.tls.is_tls() => any()?,
            bound => bound?,
        };
        let address = dialled(&self.host, listener.local_addr()?.port());
        listener.set_nonblocking(true)?;
        let _entered = self.copies.runtime.enter();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let incoming = self.copies.acceptor().incoming(listener);
        let router = tonic::transport::Server::builder().add_service(service(self.layout.clone()));
        tokio::spawn(router.serve_with_incoming(incoming));
        Ok(address)
    }
}

pub(crate) fn service(layout: Layout) -> InputServer<Adapter> {
    InputServer::new(Adapter(layout))
}

pub(crate) struct Adapter(Layout);

#[tonic::async_trait]
impl Input for Adapter {
    async fn write(
        &self,
        request: Request<Streaming<v1::InputPiece>>,
    ) -> Result<Response<v1::InputTaken>, Status> {
        let mut pieces = request.into_inner();
        let denied = || Status::permission_denied("this is no call for this task");
        let first = pieces.message().await?.ok_or_else(denied)?;
        let (layout, key) = (self.0.clone(), task_of(&first.secret).ok_or_else(denied)?);
        let manifest = crate::blocking::spawn(move || TaskManifest::of(&layout, key)).await;
        let manifest = manifest.ok().and_then(Result::ok).ok_or_else(denied)?;
        let secret = manifest.input.as_ref().and_then(|i| i.secret.as_ref());
        // Hashes, so that the time of the comparison tells nothing.
        if secret.map(Sha256::digest) != Some(Sha256::digest(&first.secret)) {
            return Err(denied());
        }
        let socket = sockets::input(self.0.task_dir(key), manifest.uid()).await?;
        let mut step = Step(socket.ok_or_else(closed)?, Incoming::default());
        // A task of its own, which is not dropped with the call: the step is to hear that its caller has left.
        let passing = tokio::spawn(async move {
            let taken = step.pass_on(first, pieces).await;
            let _ = step.say(to_step::Kind::Left(to_step::Done {})).await;
            taken
        });
        let bytes = passing.await.map_err(io::Error::from)??;
        Ok(Response::new(v1::InputTaken { bytes }))
    }
}

/// The caller takes this code for "the program wants no more".
fn closed() -> Status {
    Status::aborted("the program has closed its standard input")
}

struct Step(UnixStream, Incoming);

impl Step {
    /// Returns how much the step has taken since its start.
    async fn pass_on(
        &mut self,
        first: v1::InputPiece,
        mut pieces: Streaming<v1::InputPiece>,
    ) -> Result<u64, Status> {
        let resume = to_step::Kind::Resume(v1::Resume::default());
        let (mut taken, mut next) = (self.ask(resume).await?, Some(first));
        while let Some(piece) = next {
            let (offset, data, last) = (piece.offset, piece.data, piece.last);
            let typed = v1::Typed { offset, data, last };
            taken = self.ask(to_step::Kind::Typed(typed)).await?;
            next = pieces.message().await?;
        }
        Ok(taken)
    }

    async fn say(&mut self, kind: to_step::Kind) -> io::Result<()> {
        let message = encode(&ToStep { kind: Some(kind) });
        self.0.write_all(&message).await
    }

    async fn ask(&mut self, kind: to_step::Kind) -> Result<u64, Status> {
        // The caller comes again then, and hears whether the input is over.
        let broken = || Status::unavailable("the connection to the task's input broke");
        self.say(kind).await.map_err(|_| broken())?;
        let mut chunk = [0; 256];
        loop {
            let message = self.1.take::<FromStep>().map_err(|_| broken())?;
            match message.and_then(|message| message.kind) {
                Some(from_step::Kind::Ready(ready)) => return Ok(ready.typed),
                Some(from_step::Kind::Typed(taken)) => return Ok(taken),
                Some(_) => return Err(closed()),
                None => match self.0.read(&mut chunk).await {
                    Ok(read @ 1..) => self.1.push(&chunk[..read]),
                    Ok(_) | Err(_) => return Err(broken()),
                },
            }
        }
    }
}
