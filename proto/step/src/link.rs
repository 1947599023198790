//! The caller's end of the connection to one step host, the process that runs a step's program on a node. Delivers the
//! start request, input, signals, output and exit status exactly once across reconnects.

use std::collections::VecDeque;

use berth_agent_protocol::step::{FromStepHost, ProgramExit, ToStepHost, WINDOW_BYTES};
use berth_types::{ApiError, ErrorKind};

use crate::skip_received;

/// Output is acknowledged well before the flow-control window fills.
const ACK_INTERVAL_BYTES: u64 = WINDOW_BYTES / 4;
/// How long the node may keep answering that it cannot find or start the host.
const REFUSED_TIMEOUT_MS: u64 = 45_000;
/// How long masters may keep answering that the task is unknown. After a restore, they wait this long for the agents.
const UNKNOWN_TASK_TIMEOUT_MS: u64 = 600_000;
const NO_RETRY_MS: u64 = 0;

/// A request from the caller to the remote program. `B` describes the program to start.
#[derive(Clone, Debug)]
pub enum LinkRequest<B> {
    /// Starts the program, with a time limit in milliseconds unless that is 0.
    Begin(Box<B>, u64),
    /// Bytes for standard input.
    Input(Vec<u8>),
    /// Closes standard input.
    EndInput,
    /// Resizes the terminal to `(rows, columns)`.
    Resize(u32, u32),
    /// Sends a signal, by its Linux number.
    Signal(u32),
    /// Abandons the program.
    Cancel,
}

/// An action for the I/O shell to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum LinkEffect<B> {
    Send(ToStepHost<B>),
    /// Pass output on; true for standard error.
    Print(Vec<u8>, bool),
    /// Close the link permanently. Carries the program's exit status, unless an older host was cancelled.
    Close(Option<ProgramExit>),
}

/// Tracks what each side has received, to decide what to resend after a reconnect.
#[derive(Debug, Default)]
pub struct HostLink<B> {
    /// The host has answered on the present connection.
    is_ready: bool,
    /// The host has answered on some connection.
    was_ready: bool,
    /// The host is from an older release, which neither counts signals nor understands `Abandon`.
    is_legacy_host: bool,
    is_cancelled: bool,
    /// The program and its time limit in milliseconds.
    begin: Option<(B, u64)>,
    /// The terminal's rows and columns.
    size: Option<(u32, u32)>,
    /// Input that the program has not read, by offset.
    input: VecDeque<(u64, Vec<u8>)>,
    /// Total input from the caller, of which the program has read `read_bytes`.
    input_bytes: u64,
    read_bytes: u64,
    is_input_closed: bool,
    /// Every signal requested so far, of which the first `sent_signals` have been sent.
    signals: Vec<u32>,
    sent_signals: usize,
    /// Total output passed on, of which `acknowledged_bytes` have been confirmed to the host.
    printed_bytes: u64,
    acknowledged_bytes: u64,
    /// When the current series of refused connections began.
    refused_since_ms: Option<u64>,
}

impl<B: Clone> HostLink<B> {
    /// True until a host has answered. From then on no other host may be created, or the program could run twice.
    pub fn can_create_host(&self) -> bool {
        !self.was_ready
    }

    /// Bytes of input that the program has read.
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// The first message of a connection.
    pub fn resume(&self) -> ToStepHost<B> {
        ToStepHost::Resume {
            output_acked: self.printed_bytes,
            guarded: true,
        }
    }

    /// Handles a broken connection, and returns whether to reconnect. `error` is `None` if nobody answered, which is
    /// always retried. `creates_host` is false if the caller attaches to a host that a task starts itself.
    pub fn on_broken(&mut self, now_ms: u64, error: Option<&ApiError>, creates_host: bool) -> bool {
        self.is_ready = false;
        let since_ms = self.refused_since_ms.take().unwrap_or(now_ms);
        let Some(error) = error else { return true };
        let timeout_ms = match (error.kind, error.reason.as_str()) {
            (_, "NODE_FAILED") => REFUSED_TIMEOUT_MS,
            // The host is gone for good, or is no longer wanted.
            (_, "NO_SUCH_TARGET") if creates_host || self.was_ready || self.is_cancelled => {
                NO_RETRY_MS
            }
            // A task's own host may not be listening yet.
            (_, "NO_SUCH_TARGET") => REFUSED_TIMEOUT_MS,
            // These say nothing about the program, which may still be running.
            (ErrorKind::Unavailable | ErrorKind::ResourceExhausted, _)
            | (ErrorKind::Internal, "RPC_FAILED") => return true,
            (ErrorKind::NotFound, _) if self.was_ready => UNKNOWN_TASK_TIMEOUT_MS,
            _ => NO_RETRY_MS,
        };
        self.refused_since_ms = Some(since_ms);
        now_ms < since_ms + timeout_ms
    }

    /// Sends a request, or buffers it while disconnected.
    pub fn on_request(&mut self, request: LinkRequest<B>) -> Vec<LinkEffect<B>> {
        let message = match request {
            LinkRequest::Begin(program, limit_ms) => {
                self.begin = Some(((*program).clone(), limit_ms));
                ToStepHost::Begin(*program, limit_ms)
            }
            LinkRequest::Input(data) => {
                let offset = self.input_bytes;
                self.input_bytes += data.len() as u64;
                self.input.push_back((offset, data.clone()));
                ToStepHost::Input {
                    offset,
                    data,
                    is_last: false,
                }
            }
            LinkRequest::EndInput => {
                self.is_input_closed = true;
                self.end_of_input()
            }
            LinkRequest::Resize(rows, columns) => {
                self.size = Some((rows, columns));
                ToStepHost::Resize(rows, columns)
            }
            LinkRequest::Signal(number) => {
                self.signals.push(number);
                if self.is_ready {
                    self.sent_signals += 1;
                }
                ToStepHost::Signal(number)
            }
            LinkRequest::Cancel => {
                self.is_cancelled = true;
                return self.cancel();
            }
        };
        if !self.is_ready {
            return Vec::new();
        }
        vec![LinkEffect::Send(message)]
    }

    pub fn on_message(&mut self, message: FromStepHost) -> Vec<LinkEffect<B>> {
        match message {
            FromStepHost::Ready {
                input_acked,
                begun,
                signals,
            } => {
                self.is_ready = true;
                self.was_ready = true;
                self.refused_since_ms = None;
                self.is_legacy_host = signals.is_none();
                self.on_input_acked(input_acked);
                if self.is_cancelled {
                    self.cancel()
                } else {
                    self.resend_missed(begun, signals)
                }
            }
            FromStepHost::Output(output) => {
                let end = output.offset.saturating_add(output.data.len() as u64);
                let data = skip_received(output.data, output.offset, self.printed_bytes);
                let mut effects = vec![LinkEffect::Print(data, output.is_stderr)];
                self.printed_bytes = self.printed_bytes.max(end);
                if self.printed_bytes - self.acknowledged_bytes >= ACK_INTERVAL_BYTES {
                    self.acknowledged_bytes = self.printed_bytes;
                    effects.push(LinkEffect::Send(ToStepHost::OutputAck(self.printed_bytes)));
                }
                effects
            }
            FromStepHost::InputAck(bytes) => {
                self.on_input_acked(bytes);
                Vec::new()
            }
            FromStepHost::Exited(ended) => vec![
                LinkEffect::Send(ToStepHost::ExitAck),
                LinkEffect::Close(Some(ended)),
            ],
        }
    }

    fn resend_missed(&mut self, begun: bool, received_signals: Option<u64>) -> Vec<LinkEffect<B>> {
        let mut messages = Vec::new();
        if !begun && let Some((program, limit_ms)) = self.begin.clone() {
            messages.push(ToStepHost::Begin(program, limit_ms));
        }
        if let Some((rows, columns)) = self.size {
            messages.push(ToStepHost::Resize(rows, columns));
        }
        for (offset, data) in self.input.iter().cloned() {
            messages.push(ToStepHost::Input {
                offset,
                data,
                is_last: false,
            });
        }
        if self.is_input_closed {
            messages.push(self.end_of_input());
        }
        // An older host reports no count, so assume that every signal sent has arrived.
        let arrived = received_signals
            .and_then(|count| usize::try_from(count).ok())
            .unwrap_or(self.sent_signals);
        for &signal in self.signals.iter().skip(arrived) {
            messages.push(ToStepHost::Signal(signal));
        }
        self.sent_signals = self.signals.len();
        messages.into_iter().map(LinkEffect::Send).collect()
    }

    fn cancel(&self) -> Vec<LinkEffect<B>> {
        if !self.is_ready {
            // `on_message` cancels again once the host has answered.
            Vec::new()
        } else if self.is_legacy_host {
            // An older host stops its program when the connection closes.
            vec![
                LinkEffect::Send(ToStepHost::ExitAck),
                LinkEffect::Close(None),
            ]
        } else {
            vec![LinkEffect::Send(ToStepHost::Abandon)]
        }
    }

    fn end_of_input(&self) -> ToStepHost<B> {
        ToStepHost::Input {
            offset: self.input_bytes,
            data: Vec::new(),
            is_last: true,
        }
    }

    fn on_input_acked(&mut self, bytes: u64) {
        self.read_bytes = bytes;
        let is_read = |(offset, data): &mut (u64, Vec<u8>)| *offset + data.len() as u64 <= bytes;
        while self.input.pop_front_if(is_read).is_some() {}
    }
}
