//! Connections from callers to steps and ports of tasks, over the stream to a master.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use berth_proto::step::{CHUNK_BYTES, WINDOW_BYTES, encode};
use berth_proto::v1;
use berth_proto::v1::agent_message::Kind;
use berth_proto::v1::{FromStep, ToStep, from_step, to_step};
use berth_types::TaskKey;
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot};
use tokio::task::AbortHandle;

use super::sockets;
use super::steps::Refusal;
use super::target::{Lookup, Target};

/// Most connections at a time.
const MOST_PIPES: usize = 1_024;

#[derive(Debug)]
struct Pipe {
    /// To the task; `None` ends it.
    data: mpsc::UnboundedSender<Option<Bytes>>,
    /// Bytes that may be sent.
    credit: Arc<Semaphore>,
    task: AbortHandle,
    is_step: bool,
}

impl Pipe {
    /// The caller sends no more. A master that only passes the call on says this of a caller that has broken off, too.
    fn end(&self) {
        // Both fail if it is over.
        if self.is_step {
            let kind = Some(to_step::Kind::Left(to_step::Done {}));
            let _ = self.data.send(Some(encode(&ToStep { kind })));
        }
        let _ = self.data.send(None);
    }
}

/// Pipes of the current stream to a master.
#[derive(Debug, Default)]
pub(crate) struct Pipes {
    open: BTreeMap<u64, Pipe>,
    /// The lookups of one task take turns, so that two steps never get the same GPU.
    turns: BTreeMap<Option<TaskKey>, Weak<Mutex<()>>>,
}

type Outbox = mpsc::Sender<v1::AgentMessage>;

impl Pipes {
    /// `started` tells the first process of a task that has none yet.
    pub(crate) fn open(
        &mut self,
        mut lookup: Lookup,
        started: Option<oneshot::Receiver<Option<u32>>>,
        outbox: Outbox,
    ) {
        self.open.retain(|_, pipe| !pipe.task.is_finished());
        let id = lookup.request.pipe_id;
        let is_step = matches!(lookup.request.target, Some(v1::open_pipe::Target::Step(_)));
        let (is_full, turn) = (self.open.len() >= MOST_PIPES, self.turn(lookup.key()));
        let target = async move {
            let of_node = |text: &str| Refusal::new(v1::PipeError::Node, text);
            if is_full {
                return Err(of_node("the node has too many connections to its tasks"));
            }
            if let Some(started) = started {
                lookup.pid = started.await.ok().flatten();
            }
            let turn = turn.lock_owned().await;
            let found = crate::blocking::spawn(move || (lookup.target(), turn).0).await;
            found.unwrap_or_else(|error| Err(of_node(&error.to_string())))
        };
        let (data, taken) = mpsc::unbounded_channel();
        let window = usize::try_from(WINDOW_BYTES).unwrap_or(Semaphore::MAX_PERMITS);
        let credit = Arc::new(Semaphore::new(window));
        let task = tokio::spawn(serve(id, target, taken, Arc::clone(&credit), outbox));
        let task = task.abort_handle();
        self.open.insert(
            id,
            Pipe {
                data,
                credit,
                task,
                is_step,
            },
        );
    }

    fn turn(&mut self, key: Option<TaskKey>) -> Arc<Mutex<()>> {
        self.turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = self.turns.get(&key).and_then(Weak::upgrade);
        let turn = turn.unwrap_or_default();
        self.turns.insert(key, Arc::downgrade(&turn));
        turn
    }

    pub(crate) fn on_data(&mut self, said: v1::PipeData) {
        if let Some(pipe) = self.open.get(&said.pipe_id) {
            // It may have ended.
            if !said.data.is_empty() {
                let _ = pipe.data.send(Some(said.data));
            }
            if said.end {
                pipe.end();
            }
        }
    }

    pub(crate) fn on_credit(&mut self, credit: &v1::PipeCredit) {
        if let Some(pipe) = self.open.get(&credit.pipe_id) {
            let more = usize::try_from(credit.bytes.min(WINDOW_BYTES)).unwrap_or(0);
            pipe.credit.add_permits(more);
        }
    }

    /// The caller has broken off. A step is told, and does not wait for it as long as for one whose master is gone.
    pub(crate) fn close(&mut self, id: u64) {
        let Some(pipe) = self.open.remove(&id) else {
            return;
        };
        if !pipe.is_step {
            return pipe.task.abort();
        }
        pipe.end();
        pipe.credit.close();
    }

    /// The stream is gone, and its pipes with it.
    pub(crate) fn close_all(&mut self) {
        for pipe in std::mem::take(&mut self.open).into_values() {
            pipe.task.abort();
        }
    }
}

async fn serve(
    id: u64,
    target: impl Future<Output = Result<Target, Refusal>>,
    data: mpsc::UnboundedReceiver<Option<Bytes>>,
    credit: Arc<Semaphore>,
    outbox: Outbox,
) {
    let way = Way { id, credit, outbox };
    if let Err(refusal) = async { way.connect(target.await?, data).await }.await {
        let end = v1::PipeData {
            pipe_id: id,
            end: true,
            error: refusal.text,
            kind: refusal.kind.into(),
            ..v1::PipeData::default()
        };
        let _ = way.outbox.send(said(end)).await;
    }
}

fn said(data: v1::PipeData) -> v1::AgentMessage {
    v1::AgentMessage {
        kind: Some(Kind::PipeData(data)),
    }
}

struct Way {
    id: u64,
    credit: Arc<Semaphore>,
    outbox: Outbox,
}

impl Way {
    async fn connect(
        &self,
        target: Target,
        data: mpsc::UnboundedReceiver<Option<Bytes>>,
    ) -> Result<(), Refusal> {
        let step = match target {
            Target::Step(socket, uid) => sockets::step(socket, uid).await.map(Some),
            Target::Input(task_dir, uid) => sockets::input(task_dir, uid).await,
            Target::Port(address) => {
                let stream = TcpStream::connect(address).await.map_err(|error| {
                    let text = format!("cannot connect to {address}: {error}");
                    Refusal::new(v1::PipeError::NotFound, text)
                })?;
                let _ = stream.set_nodelay(true);
                let (from, to) = stream.into_split();
                self.carry(from, to, data).await;
                return Ok(());
            }
        };
        let failed = |error| format!("the step did not start: {error}");
        match step.map_err(|error| Refusal::new(v1::PipeError::Node, failed(error)))? {
            Some(stream) => {
                let (from, to) = stream.into_split();
                self.carry(from, to, data).await;
            }
            // What the host said last, for a caller that has missed it.
            None => {
                let kind = Some(from_step::Kind::Ended(v1::Ended::default()));
                let ended = encode(&FromStep { kind });
                self.carry(&ended[..], tokio::io::sink(), data).await;
            }
        }
        Ok(())
    }

    /// Copies both ways until both are over.
    async fn carry(
        &self,
        from: impl AsyncRead + Unpin,
        to: impl AsyncWrite + Unpin,
        data: mpsc::UnboundedReceiver<Option<Bytes>>,
    ) {
        let stands = v1::PipeData {
            pipe_id: self.id,
            ..v1::PipeData::default()
        };
        let _ = self.outbox.send(said(stands)).await;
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
