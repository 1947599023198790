//! Connections from callers to steps and ports of tasks, over the stream to a master.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::step::{CHUNK_BYTES, WINDOW_BYTES, encode};
use berth_proto::v1;
use berth_proto::v1::agent_message::Kind;
use berth_proto::v1::{ToStep, to_step};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::attach::steps::Refusal;

/// Most connections at a time.
const MOST_PIPES: usize = 1_024;
/// How long a step may take until it listens, and how often that is looked at.
const STARTS_WITHIN: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_millis(1);

/// Where a pipe leads.
#[derive(Debug)]
pub(crate) enum Target {
    /// Its socket, and the account that must be listening there.
    Step(PathBuf, Option<u32>),
    Port(SocketAddr),
}

#[derive(Debug)]
struct Pipe {
    /// To the task; `None` ends it.
    data: mpsc::UnboundedSender<Option<Bytes>>,
    /// Bytes that may be sent.
    credit: Arc<Semaphore>,
    task: AbortHandle,
    is_step: bool,
}

/// Pipes of the current stream to a master.
#[derive(Debug, Default)]
pub(crate) struct Pipes(BTreeMap<u64, Pipe>);

type Outbox = mpsc::Sender<v1::AgentMessage>;

impl Pipes {
    pub(crate) fn open(&mut self, id: u64, target: Result<Target, Refusal>, outbox: Outbox) {
        self.0.retain(|_, pipe| !pipe.task.is_finished());
        let target = match target {
            Ok(_) if self.0.len() >= MOST_PIPES => {
                let text = "the node has too many connections to its tasks";
                Err(Refusal::new(v1::PipeError::Node, text))
            }
            target => target,
        };
        let is_step = matches!(target, Ok(Target::Step(..)));
        let (data, taken) = mpsc::unbounded_channel();
        let window = usize::try_from(WINDOW_BYTES).unwrap_or(Semaphore::MAX_PERMITS);
        let credit = Arc::new(Semaphore::new(window));
        let task = tokio::spawn(serve(id, target, taken, Arc::clone(&credit), outbox));
        let task = task.abort_handle();
        self.0.insert(
            id,
            Pipe {
                data,
                credit,
                task,
                is_step,
            },
        );
    }

    pub(crate) fn on_data(&mut self, said: v1::PipeData) {
        if let Some(pipe) = self.0.get(&said.pipe_id) {
            // It may have ended.
            if !said.data.is_empty() {
                let _ = pipe.data.send(Some(said.data));
            }
            if said.end {
                let _ = pipe.data.send(None);
            }
        }
    }

    pub(crate) fn on_credit(&mut self, credit: &v1::PipeCredit) {
        if let Some(pipe) = self.0.get(&credit.pipe_id) {
            let more = usize::try_from(credit.bytes.min(WINDOW_BYTES)).unwrap_or(0);
            pipe.credit.add_permits(more);
        }
    }

    /// The caller has broken off. A step is told, and does not wait for it as long as for one whose master is gone.
    pub(crate) fn close(&mut self, id: u64) {
        let Some(pipe) = self.0.remove(&id) else {
            return;
        };
        if !pipe.is_step {
            return pipe.task.abort();
        }
        let left = ToStep {
            kind: Some(to_step::Kind::Left(to_step::Done {})),
        };
        // Both fail if it is over.
        let _ = pipe.data.send(Some(encode(&left)));
        let _ = pipe.data.send(None);
        pipe.credit.close();
    }

    /// The stream is gone, and its pipes with it.
    pub(crate) fn close_all(&mut self) {
        for pipe in std::mem::take(&mut self.0).into_values() {
            pipe.task.abort();
        }
    }
}

async fn serve(
    id: u64,
    target: Result<Target, Refusal>,
    data: mpsc::UnboundedReceiver<Option<Bytes>>,
    credit: Arc<Semaphore>,
    outbox: Outbox,
) {
    let stands = v1::PipeData {
        pipe_id: id,
        ..v1::PipeData::default()
    };
    let way = Way {
        id,
        credit,
        outbox: outbox.clone(),
    };
    let connected = match target {
        Ok(Target::Step(socket, uid)) => match reach(&socket, uid).await {
            Ok(stream) => {
                let _ = outbox.send(said(stands)).await;
                let (from, to) = stream.into_split();
                way.carry(from, to, data).await;
                return;
            }
            Err(error) => Err(Refusal::new(
                v1::PipeError::Node,
                format!("the step did not start: {error}"),
            )),
        },
        Ok(Target::Port(address)) => match TcpStream::connect(address).await {
            Ok(stream) => {
                let _ = stream.set_nodelay(true);
                let _ = outbox.send(said(stands)).await;
                let (from, to) = stream.into_split();
                way.carry(from, to, data).await;
                return;
            }
            Err(error) => Err(Refusal::new(
                v1::PipeError::NotFound,
                format!("cannot connect to {address}: {error}"),
            )),
        },
        Err(refusal) => Err::<(), _>(refusal),
    };
    if let Err(refusal) = connected {
        let end = v1::PipeData {
            end: true,
            error: refusal.text,
            kind: refusal.kind.into(),
            ..stands
        };
        let _ = outbox.send(said(end)).await;
    }
}

fn said(data: v1::PipeData) -> v1::AgentMessage {
    v1::AgentMessage {
        kind: Some(Kind::PipeData(data)),
    }
}

/// Connects to a step, which may just be starting.
async fn reach(socket: &PathBuf, uid: Option<u32>) -> std::io::Result<UnixStream> {
    let until = Instant::now() + STARTS_WITHIN;
    loop {
        match UnixStream::connect(socket).await {
            // The directory is the account's, and a link in it may lead to any socket.
            Ok(stream) if uid.is_some() && Some(stream.peer_cred()?.uid()) != uid => {
                return Err(std::io::ErrorKind::PermissionDenied.into());
            }
            Ok(stream) => return Ok(stream),
            Err(error) if Instant::now() >= until => return Err(error),
            Err(_) => sleep(LOOK).await,
        }
    }
}

struct Way {
    id: u64,
    credit: Arc<Semaphore>,
    outbox: Outbox,
}

impl Way {
    /// Copies both ways until both are over.
    async fn carry(
        &self,
        from: impl AsyncRead + Unpin,
        to: impl AsyncWrite + Unpin,
        data: mpsc::UnboundedReceiver<Option<Bytes>>,
    ) {
        tokio::join!(self.bring(from), self.take(to, data));
    }

    async fn bring(&self, mut from: impl AsyncRead + Unpin) {
        let mut chunk = vec![0; CHUNK_BYTES];
        let most = u32::try_from(CHUNK_BYTES).unwrap_or(u32::MAX);
        let mut error = String::new();
        while let Ok(mut allowed) = self.credit.acquire_many(most).await {
            let read = match from.read(&mut chunk).await {
                Ok(0) => break,
                Ok(read) => read,
                Err(e) => {
                    error = e.to_string();
                    break;
                }
            };
            // What was not read may be sent later.
            if let Some(used) = allowed.split(read) {
                used.forget();
            }
            drop(allowed);
            let message = said(v1::PipeData {
                pipe_id: self.id,
                data: Bytes::copy_from_slice(&chunk[..read]),
                ..v1::PipeData::default()
            });
            if self.outbox.send(message).await.is_err() {
                return;
            }
        }
        let end = said(v1::PipeData {
            pipe_id: self.id,
            end: true,
            error,
            ..v1::PipeData::default()
        });
        let _ = self.outbox.send(end).await;
    }

    async fn take(
        &self,
        mut to: impl AsyncWrite + Unpin,
        mut data: mpsc::UnboundedReceiver<Option<Bytes>>,
    ) {
        while let Some(Some(data)) = data.recv().await {
            if to.write_all(&data).await.is_err() {
                return;
            }
            let credit = Kind::PipeCredit(v1::PipeCredit {
                pipe_id: self.id,
                bytes: data.len() as u64,
            });
            let credit = v1::AgentMessage { kind: Some(credit) };
            if self.outbox.send(credit).await.is_err() {
                return;
            }
        }
        let _ = to.shutdown().await;
    }
}
