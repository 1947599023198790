//! The shell around a [`Link`]: the connection to one host of a step, which is made anew whenever it breaks.

use std::time::{Duration, Instant};

use berth_agent_protocol::step::Ended;
use berth_proto::step::{CHUNK_BYTES, Incoming, encode, id_from};
use berth_proto::v1::attach_request::Kind;
use berth_proto::v1::attach_to::Target;
use berth_proto::v1::{self, AttachRequest, AttachTo, FromStep, ToStep, from_step, to_step};
use berth_proto::{from_status, v1::StepOf};
use berth_step::link::{Effect, Link};
use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tonic::Streaming;

use super::pipe::Outbox;
use crate::client::Client;
use crate::error::Error;

const PAUSE: Duration = Duration::from_millis(100);
/// How long the last messages may take after its end.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// What the program is to do, or to be told.
pub type Request = berth_step::link::Request<v1::Begin>;

/// One step: where, and with what. Whoever leaves it before its end sends `Cancel`, or the host waits for minutes.
#[derive(Debug)]
pub struct StepConnection {
    to: AttachTo,
    step: StepOf,
    link: Link<v1::Begin>,
    requests: mpsc::UnboundedReceiver<Request>,
    ready: watch::Sender<Option<v1::Ready>>,
    taken: watch::Sender<u64>,
    connected: watch::Sender<bool>,
}

/// How to speak to a step while [`StepConnection::run`] runs.
#[derive(Clone, Debug)]
pub struct StepHandle {
    requests: mpsc::UnboundedSender<Request>,
    /// Where the step is, as soon as it has a place.
    pub ready: watch::Receiver<Option<v1::Ready>>,
    /// Bytes of input that the program has taken. A sender stays within `WINDOW_BYTES` of it.
    pub taken: watch::Receiver<u64>,
    /// True while the host is reached.
    pub connected: watch::Receiver<bool>,
}

impl StepHandle {
    /// Passes a request on; after the end of the step it is dropped.
    pub fn send(&self, request: Request) {
        let _ = self.requests.send(request);
    }
}

/// A name that no other step has.
pub fn new_step_id() -> String {
    id_from(uuid::Uuid::now_v7().as_u128())
}

impl StepConnection {
    /// To a step that is made if it is not there; with `gpus` and `cpus` of the task for itself if they are given.
    pub fn new(to: AttachTo, step: StepOf) -> (Self, StepHandle) {
        let (sender, requests) = mpsc::unbounded_channel();
        let connection = Self {
            to,
            step,
            link: Link::default(),
            requests,
            ready: watch::Sender::default(),
            taken: watch::Sender::default(),
            connected: watch::Sender::default(),
        };
        let handle = StepHandle {
            requests: sender,
            ready: connection.ready.subscribe(),
            taken: connection.taken.subscribe(),
            connected: connection.connected.subscribe(),
        };
        (connection, handle)
    }

    /// Serves the step until it is over, however long masters are away. `output` gets what it prints, with true for standard error.
    pub async fn run(
        mut self,
        client: &Client,
        mut output: impl FnMut(&[u8], bool),
    ) -> Result<Ended, Error> {
        let start = Instant::now();
        loop {
            while let Ok(request) = self.requests.try_recv() {
                self.link.on_request(request);
            }
            let served = self.serve(client, &mut output).await;
            self.connected.send_replace(false);
            let answer = match served {
                Ok(Some(ended)) => return Ok(ended),
                Ok(None) | Err(Error::Unreachable { .. }) => None,
                Err(Error::Api(error)) => Some(error),
                Err(error) => return Err(error),
            };
            let now_ms = u64::try_from(start.elapsed().as_millis()).unwrap_or_default();
            if !self
                .link
                .on_broken(now_ms, answer.as_deref(), self.step.start)
                && let Some(error) = answer
            {
                return Err(Error::Api(error));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Serves one connection; `None` if it is closed before the program's end.
    async fn serve(
        &mut self,
        client: &Client,
        output: &mut impl FnMut(&[u8], bool),
    ) -> Result<Option<Ended>, Error> {
        let step = StepOf {
            start: self.step.start && self.link.may_make_host(),
            ..self.step.clone()
        };
        let to = AttachTo {
            target: Some(Target::Step(step)),
            ..self.to.clone()
        };
        let (outbox, mut answers) = client.attach(&to).await?;
        send(&outbox, self.link.resume().into()).await;
        let mut incoming = Incoming::default();
        loop {
            let effects = tokio::select! {
                answer = answers.message() => {
                    let Some(answer) = answer.map_err(|status| from_status(&status))? else {
                        return Ok(None);
                    };
                    incoming.push(&answer.data);
                    self.on_messages(&mut incoming)?
                }
                Some(request) = self.requests.recv() => self.link.on_request(request),
            };
            for effect in effects {
                match effect {
                    Effect::Send(message) => send(&outbox, message.into()).await,
                    Effect::Print(data, error) => output(&data, error),
                    Effect::Close(ended) => {
                        close(outbox, answers).await;
                        return ended
                            .map(Some)
                            .ok_or_else(|| Error::failed("it is cancelled", ""));
                    }
                }
            }
        }
    }

    fn on_messages(&mut self, incoming: &mut Incoming) -> Result<Vec<Effect<v1::Begin>>, Error> {
        let hint = "are `berth` and the node's agent of the same version?";
        let mut effects = Vec::new();
        while let Some(FromStep { kind }) = incoming
            .take()
            .map_err(|error| Error::failed(error.to_string(), hint))?
        {
            let Some(kind) = kind else { continue };
            if let from_step::Kind::Ready(ready) = &kind {
                self.ready.send_replace(Some(ready.clone()));
                self.connected.send_replace(true);
            }
            effects.extend(self.link.on_message(kind.into()));
        }
        let bytes = self.link.read_bytes();
        self.taken
            .send_if_modified(|taken| std::mem::replace(taken, bytes) != bytes);
        Ok(effects)
    }
}

pub(super) async fn send(outbox: &Outbox, kind: to_step::Kind) {
    let message = encode(&ToStep { kind: Some(kind) });
    // A long one goes in pieces.
    for piece in message.chunks(CHUNK_BYTES) {
        let kind = Some(Kind::Data(Bytes::copy_from_slice(piece)));
        // A broken connection is noticed where it is read.
        let _ = outbox.send(AttachRequest { kind }).await;
    }
}

/// Lets the last words arrive: the other side closes then.
async fn close(outbox: Outbox, mut answers: Streaming<v1::AttachResponse>) {
    drop(outbox);
    let goes = async { while let Ok(Some(_)) = answers.message().await {} };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, goes).await;
}
