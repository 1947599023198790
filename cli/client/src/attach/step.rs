//! The connection to one step. It is made anew when masters die, and nothing is lost or printed twice.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use berth_proto::step::{CHUNK_BYTES, Incoming, WINDOW_BYTES, encode, id_from};
use berth_proto::v1::attach_request::Kind;
use berth_proto::v1::attach_to::Target;
use berth_proto::v1::{self, AttachRequest, AttachTo, FromStep, ToStep, from_step, to_step};
use berth_proto::{from_status, v1::StepOf};
use berth_types::{ApiError, ErrorKind};
use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tonic::Streaming;

use super::pipe::Outbox;
use crate::client::Client;
use crate::error::Error;

/// How long a step is looked for whose connection broke: nodes come back to a new leader long before.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(45);
const PAUSE: Duration = Duration::from_millis(100);
/// How long the last messages may take after its end.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// What has been printed here is acknowledged in steps of this size.
const ACKNOWLEDGE_BYTES: u64 = WINDOW_BYTES / 4;

/// What the program is to do, or to be told.
#[derive(Clone, Debug)]
pub enum Request {
    /// Starts the program.
    Begin(Box<v1::Begin>),
    /// Bytes for its standard input.
    Input(Bytes),
    /// Nothing more will be typed.
    EndInput,
    /// Its terminal has another size.
    Size(v1::TerminalSize),
    /// A signal, as Linux numbers it.
    Signal(u32),
    /// It is not wanted any more, and has not begun.
    Cancel,
}

/// One step: where, and with what.
#[derive(Debug)]
pub struct StepConnection {
    to: AttachTo,
    step: StepOf,
    requests: mpsc::UnboundedReceiver<Request>,
    ready: watch::Sender<Option<v1::Ready>>,
    begin: Option<Box<v1::Begin>>,
    /// Typed and not taken yet.
    typed: VecDeque<(u64, Bytes)>,
    typed_bytes: u64,
    /// Input that the program has taken.
    taken_bytes: watch::Sender<u64>,
    ends_input: bool,
    printed_bytes: u64,
    acknowledged_bytes: u64,
}

/// How to speak to a step while [`StepConnection::run`] runs.
#[derive(Clone, Debug)]
pub struct StepHandle {
    requests: mpsc::UnboundedSender<Request>,
    /// Where the step is, as soon as it has a place.
    pub ready: watch::Receiver<Option<v1::Ready>>,
    /// Bytes of input that the program has taken. A sender stays within `WINDOW_BYTES` of it.
    pub taken: watch::Receiver<u64>,
}

impl StepHandle {
    /// Passes a request on; after the end of the step it is dropped.
    pub fn send(&self, request: Request) {
        let _ = self.requests.send(request);
    }
}

/// The end of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// Its exit code; negative if it could not start.
    pub code: i32,
    /// Empty if the code says it all.
    pub reason: String,
}

/// Why a connection is over.
enum Disconnect {
    Ended(Ended),
    /// It may stand again soon.
    Lost(Error),
    Failed(Error),
}

/// A name that no other step has.
pub fn new_step_id() -> String {
    id_from(uuid::Uuid::now_v7().as_u128())
}

impl StepConnection {
    /// To a step that is made if it is not there; with `gpus` and `cpus` of the task for itself if they are given.
    pub fn new(to: AttachTo, step: StepOf) -> (Self, StepHandle) {
        let (sender, requests) = mpsc::unbounded_channel();
        let (ready, is_ready) = watch::channel(None);
        let (taken_bytes, taken) = watch::channel(0);
        let connection = Self {
            to,
            step,
            requests,
            ready,
            begin: None,
            typed: VecDeque::new(),
            typed_bytes: 0,
            taken_bytes,
            ends_input: false,
            printed_bytes: 0,
            acknowledged_bytes: 0,
        };
        let handle = StepHandle {
            requests: sender,
            ready: is_ready,
            taken,
        };
        (connection, handle)
    }

    /// Serves the step until it is over. `output` gets what it prints, with true for standard error.
    pub async fn run(
        mut self,
        client: &Client,
        mut output: impl FnMut(&[u8], bool),
    ) -> Result<Ended, Error> {
        let mut lost: Option<Instant> = None;
        loop {
            let before = self.printed_bytes + self.typed_bytes;
            let broken = match self.serve(client, &mut output).await {
                Disconnect::Ended(end) => return Ok(end),
                Disconnect::Failed(error) => return Err(error),
                Disconnect::Lost(error) => error,
            };
            if self.printed_bytes + self.typed_bytes > before {
                lost = None;
            }
            let since = *lost.get_or_insert_with(Instant::now);
            if since.elapsed() > RECONNECT_TIMEOUT {
                return Err(broken);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn serve(&mut self, client: &Client, output: &mut impl FnMut(&[u8], bool)) -> Disconnect {
        let was_ready = self.ready.borrow().is_some();
        let step = StepOf {
            start: self.step.start && !was_ready,
            ..self.step.clone()
        };
        let to = AttachTo {
            target: Some(Target::Step(step)),
            ..self.to.clone()
        };
        let (outbox, mut answers) = match client.attach(&to).await {
            Ok(attached) => attached,
            Err(Error::Api(error)) if self.is_transient(&error) => {
                return Disconnect::Lost(Error::Api(error));
            }
            Err(error) => return Disconnect::Failed(error),
        };
        let taken = self.printed_bytes;
        send(&outbox, to_step::Kind::Resume(v1::Resume { taken })).await;
        let mut incoming = Incoming::default();
        loop {
            let message = tokio::select! {
                answer = answers.message() => match answer {
                    Ok(Some(answer)) => {
                        incoming.push(&answer.data);
                        None
                    }
                    Ok(None) => return Disconnect::Lost(gone()),
                    Err(status) => {
                        let error = from_status(&status);
                        let is_transient = self.is_transient(&error);
                        let error = Error::from(error);
                        return if is_transient { Disconnect::Lost(error) } else { Disconnect::Failed(error) };
                    }
                },
                Some(request) = self.requests.recv() => Some(request),
            };
            if let Some(request) = message {
                let is_cancelled = matches!(request, Request::Cancel);
                self.on_request(request, &outbox).await;
                if is_cancelled {
                    close(outbox, answers).await;
                    let reason = String::new();
                    return Disconnect::Ended(Ended { code: 0, reason });
                }
                continue;
            }
            loop {
                match incoming.take::<FromStep>() {
                    Ok(Some(FromStep { kind: Some(kind) })) => {
                        if let Some(end) = self.on_message(kind, &outbox, output).await {
                            send(&outbox, to_step::Kind::Over(to_step::Done {})).await;
                            close(outbox, answers).await;
                            return Disconnect::Ended(end);
                        }
                    }
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(error) => {
                        let hint = "are `berth` and the node's agent of the same version?";
                        return Disconnect::Failed(Error::failed(error.to_string(), hint));
                    }
                }
            }
        }
    }

    /// True for trouble that a new leader ends, and for a program that is just starting.
    fn is_transient(&self, error: &ApiError) -> bool {
        let is_starting = !self.step.start && self.ready.borrow().is_none();
        error.kind == ErrorKind::Unavailable || is_starting && error.reason == "NO_SUCH_TARGET"
    }

    async fn on_request(&mut self, request: Request, outbox: &Outbox) {
        let kind = match request {
            Request::Begin(begin) => {
                self.begin = Some(begin.clone());
                to_step::Kind::Begin(*begin)
            }
            Request::Input(data) => {
                let offset = self.typed_bytes;
                self.typed_bytes += data.len() as u64;
                self.typed.push_back((offset, data.clone()));
                let last = false;
                to_step::Kind::Typed(v1::Typed { offset, data, last })
            }
            Request::EndInput => {
                self.ends_input = true;
                self.end_of_input()
            }
            Request::Size(size) => {
                if let Some(begin) = &mut self.begin {
                    begin.terminal = Some(size);
                }
                to_step::Kind::Size(size)
            }
            Request::Signal(number) => to_step::Kind::Signal(number),
            Request::Cancel => to_step::Kind::Over(to_step::Done {}),
        };
        send(outbox, kind).await;
    }

    fn end_of_input(&self) -> to_step::Kind {
        to_step::Kind::Typed(v1::Typed {
            offset: self.typed_bytes,
            data: Bytes::new(),
            last: true,
        })
    }

    async fn on_message(
        &mut self,
        kind: from_step::Kind,
        outbox: &Outbox,
        output: &mut impl FnMut(&[u8], bool),
    ) -> Option<Ended> {
        match kind {
            from_step::Kind::Ready(ready) => self.on_ready(ready, outbox).await,
            from_step::Kind::Printed(printed) => {
                // What came before the connection broke comes again.
                let known = self.printed_bytes.saturating_sub(printed.offset);
                let known = usize::try_from(known).unwrap_or(usize::MAX);
                if let Some(data) = printed.data.get(known..) {
                    output(data, printed.error);
                    self.printed_bytes += data.len() as u64;
                }
                if self.printed_bytes >= self.acknowledged_bytes + ACKNOWLEDGE_BYTES {
                    self.acknowledged_bytes = self.printed_bytes;
                    send(outbox, to_step::Kind::Taken(self.printed_bytes)).await;
                }
            }
            from_step::Kind::Typed(taken) => self.on_typed(taken),
            from_step::Kind::Ended(v1::Ended { code, reason }) => {
                return Some(Ended { code, reason });
            }
        }
        None
    }

    /// Tells a step that was there before what it may have missed.
    async fn on_ready(&mut self, ready: v1::Ready, outbox: &Outbox) {
        self.on_typed(ready.typed);
        if let Some(begin) = self.begin.as_ref().filter(|_| !ready.begun) {
            send(outbox, to_step::Kind::Begin((**begin).clone())).await;
        }
        for (offset, data) in self.typed.clone() {
            let last = false;
            let typed = v1::Typed { offset, data, last };
            send(outbox, to_step::Kind::Typed(typed)).await;
        }
        if self.ends_input {
            send(outbox, self.end_of_input()).await;
        }
        self.ready.send_replace(Some(ready));
    }

    fn on_typed(&mut self, taken: u64) {
        while let Some((offset, data)) = self.typed.front()
            && offset + data.len() as u64 <= taken
        {
            self.typed.pop_front();
        }
        self.taken_bytes.send_replace(taken);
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

fn gone() -> Error {
    Error::failed(
        "the connection to the program is gone",
        "`berth job` tells how its job is",
    )
}
