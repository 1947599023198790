//! The caller's end of the connection to one host. However often that breaks, the start, input, signals, output and the exit arrive once.

use std::collections::VecDeque;

use berth_agent_protocol::step::{Ended, FromHost, ToHost, WINDOW_BYTES};
use berth_types::{ApiError, ErrorKind};

use crate::unseen;

/// Output is acknowledged in steps of this size.
const ACKNOWLEDGE_BYTES: u64 = WINDOW_BYTES / 4;
/// How long the node may keep answering that it cannot find or start the host.
const REFUSED_MS: u64 = 45_000;
/// How long masters may not know the task: after a restore, they wait ten minutes for the agents to report.
const UNKNOWN_MS: u64 = 600_000;

/// What the program is to do, or to be told.
#[derive(Clone, Debug)]
pub enum Request<B> {
    /// Starts the program, with a time limit in milliseconds unless that is 0.
    Begin(Box<B>, u64),
    /// Bytes for its standard input.
    Input(Vec<u8>),
    /// Nothing more will be typed.
    EndInput,
    /// Its terminal has these rows and columns now.
    Size(u32, u32),
    /// A signal, as Linux numbers it.
    Signal(u32),
    /// It is not wanted any more.
    Cancel,
}

/// What the shell is to do.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect<B> {
    /// Tell the host.
    Send(ToHost<B>),
    /// Pass output on; true for standard error.
    Print(Vec<u8>, bool),
    /// Hang up for good, with the program's end unless an older host was cancelled.
    Close(Option<Ended>),
}

/// What must be repeated on a new connection, and what must not.
#[derive(Debug, Default)]
pub struct Link<B> {
    /// The host has answered on the present connection.
    is_ready: bool,
    was_ready: bool,
    is_old_host: bool,
    is_cancelled: bool,
    begin: Option<(B, u64)>,
    size: Option<(u32, u32)>,
    /// Input that the program has not read, by offset.
    input: VecDeque<(u64, Vec<u8>)>,
    input_bytes: u64,
    read_bytes: u64,
    ends_input: bool,
    signals: Vec<u32>,
    sent_signals: usize,
    printed_bytes: u64,
    acknowledged_bytes: u64,
    refused_since_ms: Option<u64>,
}

impl<B: Clone> Link<B> {
    /// True until a host has answered. From then on no other may be made, or the program could run twice.
    pub fn may_make_host(&self) -> bool {
        !self.was_ready
    }

    /// Bytes of input that the program has read.
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// The first message of a connection.
    pub fn resume(&self) -> ToHost<B> {
        ToHost::Resume {
            taken: self.printed_bytes,
            guarded: true,
        }
    }

    /// The connection has broken, with the error of whoever has answered. True if another is to be tried: silence never ends a link.
    pub fn on_broken(&mut self, now_ms: u64, answer: Option<&ApiError>, makes_host: bool) -> bool {
        self.is_ready = false;
        let since_ms = self.refused_since_ms.take().unwrap_or(now_ms);
        let Some(error) = answer else { return true };
        let patience_ms = match (error.kind, error.reason.as_str()) {
            (_, "NODE_FAILED") => REFUSED_MS,
            (_, "NO_SUCH_TARGET") if makes_host || self.was_ready || self.is_cancelled => 0,
            // A task's own host may not listen yet.
            (_, "NO_SUCH_TARGET") => REFUSED_MS,
            (ErrorKind::Unavailable | ErrorKind::ResourceExhausted, _)
            | (ErrorKind::Internal, "RPC_FAILED") => return true,
            (ErrorKind::NotFound, _) if self.was_ready => UNKNOWN_MS,
            _ => 0,
        };
        self.refused_since_ms = Some(since_ms);
        now_ms < since_ms + patience_ms
    }

    /// Takes a request, which waits here while there is no connection.
    pub fn on_request(&mut self, request: Request<B>) -> Vec<Effect<B>> {
        let message = match request {
            Request::Begin(program, limit_ms) => {
                self.begin = Some(((*program).clone(), limit_ms));
                ToHost::Begin(*program, limit_ms)
            }
            Request::Input(data) => {
                let offset = self.input_bytes;
                self.input_bytes += data.len() as u64;
                self.input.push_back((offset, data.clone()));
                ToHost::Input {
                    offset,
                    data,
                    last: false,
                }
            }
            Request::EndInput => {
                self.ends_input = true;
                self.end_of_input()
            }
            Request::Size(rows, columns) => {
                self.size = Some((rows, columns));
                ToHost::Size(rows, columns)
            }
            Request::Signal(number) => {
                self.signals.push(number);
                self.sent_signals += usize::from(self.is_ready);
                ToHost::Signal(number)
            }
            Request::Cancel => {
                self.is_cancelled = true;
                return self.cancel();
            }
        };
        Vec::from_iter(self.is_ready.then_some(Effect::Send(message)))
    }

    /// Takes a message of the host.
    pub fn on_message(&mut self, message: FromHost) -> Vec<Effect<B>> {
        match message {
            FromHost::Ready {
                typed,
                begun,
                signals,
            } => {
                (self.is_ready, self.was_ready, self.refused_since_ms) = (true, true, None);
                self.is_old_host = signals.is_none();
                self.on_read(typed);
                match self.is_cancelled {
                    true => self.cancel(),
                    false => self.catch_up(begun, signals),
                }
            }
            FromHost::Output(output) => {
                let end = output.offset.saturating_add(output.data.len() as u64);
                let mut out = vec![Effect::Print(
                    unseen(output.data, output.offset, self.printed_bytes),
                    output.error,
                )];
                self.printed_bytes = self.printed_bytes.max(end);
                if self.printed_bytes - self.acknowledged_bytes >= ACKNOWLEDGE_BYTES {
                    self.acknowledged_bytes = self.printed_bytes;
                    out.push(Effect::Send(ToHost::Taken(self.printed_bytes)));
                }
                out
            }
            FromHost::Typed(bytes) => {
                self.on_read(bytes);
                Vec::new()
            }
            FromHost::Ended(ended) => vec![Effect::Send(ToHost::Over), Effect::Close(Some(ended))],
        }
    }

    /// What the host has missed.
    fn catch_up(&mut self, begun: bool, signals: Option<u64>) -> Vec<Effect<B>> {
        let begin = self.begin.clone().filter(|_| !begun);
        let mut all =
            Vec::from_iter(begin.map(|(program, limit_ms)| ToHost::Begin(program, limit_ms)));
        all.extend(self.size.map(|(rows, columns)| ToHost::Size(rows, columns)));
        all.extend(
            self.input
                .iter()
                .cloned()
                .map(|(offset, data)| ToHost::Input {
                    offset,
                    data,
                    last: false,
                }),
        );
        all.extend(self.ends_input.then(|| self.end_of_input()));
        let arrived = signals
            .and_then(|count| usize::try_from(count).ok())
            .unwrap_or(self.sent_signals);
        all.extend(
            self.signals
                .iter()
                .skip(arrived)
                .copied()
                .map(ToHost::Signal),
        );
        self.sent_signals = self.signals.len();
        all.into_iter().map(Effect::Send).collect()
    }

    fn cancel(&self) -> Vec<Effect<B>> {
        match (self.is_ready, self.is_old_host) {
            (false, _) => Vec::new(),
            (true, false) => vec![Effect::Send(ToHost::Abandon)],
            // An older host stops its program when the connection closes.
            (true, true) => vec![Effect::Send(ToHost::Over), Effect::Close(None)],
        }
    }

    fn end_of_input(&self) -> ToHost<B> {
        ToHost::Input {
            offset: self.input_bytes,
            data: Vec::new(),
            last: true,
        }
    }

    fn on_read(&mut self, bytes: u64) {
        self.read_bytes = bytes;
        let is_read = |(offset, data): &mut (u64, Vec<u8>)| *offset + data.len() as u64 <= bytes;
        while self.input.pop_front_if(is_read).is_some() {}
    }
}
