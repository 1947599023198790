//! The node's end: it runs one program, and keeps its output and its exit until the caller has them.
//!
//! ```text
//! Waiting --Begin--> Running --Exited--> Ended --Over--> Done
//! ```
//! An abandoned host stops its program, and goes to `Done` without waiting for `Begin` or `Over`.

use std::collections::VecDeque;

use berth_agent_protocol::step::{CHUNK_BYTES, Ended, FromHost, Output, ToHost, WINDOW_BYTES};

use crate::{GRACE_MS, KILL, unseen};

/// How long a guarded caller may be away while the node has a leader. Its machine may have died, and the guard with it.
pub const GUARDED_AWAY_MS: u64 = 600_000;
/// How long any other caller may be away while the node has a leader.
const AWAY_MS: u64 = 60_000;
/// How long an unguarded caller may be away after closing its connection: it may only have changed masters.
const LEFT_MS: u64 = 5_000;
/// How long the end of a task is held up for a caller who is not expected back.
const FAREWELL_MS: u64 = 2_000;
/// How often a host without a caller looks whether its node has a leader.
const LOOK_MS: u64 = 1_000;
/// Output that is kept for an absent caller before the program has to wait. It counts against the job's memory.
pub const SPOOL_BYTES: u64 = 16 << 20;

/// What has happened.
#[derive(Debug)]
pub enum Input<B> {
    /// The caller says this.
    Message(ToHost<B>),
    /// The connection has broken, or a new one replaces it.
    Disconnected,
    /// The program has printed; true for standard error.
    Printed(Vec<u8>, bool),
    /// The program has read so many more bytes.
    Read(u64),
    /// The program is over with this code and reason, and all its output is read.
    Exited(i32, String),
    /// The attempt is being stopped. The keeper enforces the job's grace.
    AttemptStopping,
    /// [`Host::due_ms`] has come.
    Tick {
        /// The node is in contact with a leader, so a living caller could reach it.
        has_leader: bool,
    },
}

/// What the shell is to do.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect<B> {
    /// Tell the caller.
    Send(FromHost),
    /// Start the program.
    Start(B),
    /// Write to its standard input.
    Write(Vec<u8>),
    /// Close its standard input.
    CloseInput,
    /// Give its terminal these rows and columns.
    Resize(u32, u32),
    /// Send it a signal.
    Signal(u32),
    /// Ask it to end.
    Stop,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Waiting,
    Running,
    Ended(Ended),
    Done(i32),
}

/// One program of a step, on its node.
#[derive(Debug, Default)]
pub struct Host {
    phase: Phase,
    /// The program is its job's task, which holds the job's resources until the host is done.
    is_task: bool,
    is_connected: bool,
    is_guarded: bool,
    has_left: bool,
    is_abandoned: bool,
    is_attempt_stopping: bool,
    timed_out: bool,
    /// Output that the caller has not acknowledged.
    spool: VecDeque<Output>,
    printed_bytes: u64,
    received_bytes: u64,
    read_bytes: u64,
    signals: u64,
    now_ms: u64,
    /// Since when the caller's absence counts.
    away_since_ms: u64,
    /// When something was last typed or printed.
    active_ms: u64,
    idle_limit_ms: Option<u64>,
    stop_at_ms: Option<u64>,
    kill_at_ms: Option<u64>,
}

impl Host {
    /// A host that waits for its caller to say what to run.
    pub fn new(now_ms: u64) -> Self {
        Self {
            now_ms,
            away_since_ms: now_ms,
            active_ms: now_ms,
            ..Self::default()
        }
    }

    /// The host of a task's own program, which the shell starts at once.
    pub fn of_task(now_ms: u64) -> Self {
        Self {
            phase: Phase::Running,
            is_task: true,
            ..Self::new(now_ms)
        }
    }

    /// Stops the program once nothing is typed or printed for so long. For terminals.
    pub fn limit_idle(&mut self, limit_ms: u64) {
        self.idle_limit_ms = Some(limit_ms);
    }

    /// The program's exit code, once the host may end.
    pub fn done(&self) -> Option<i32> {
        match self.phase {
            Phase::Done(code) => Some(code),
            _ => None,
        }
    }

    /// False while no more output should be read from the program.
    pub fn has_room(&self) -> bool {
        let bytes = self
            .spool
            .front()
            .map_or(0, |first| self.printed_bytes - first.offset);
        match self.is_connected {
            true => bytes < WINDOW_BYTES,
            false => bytes + ((self.spool.len() * size_of::<Output>()) as u64) < SPOOL_BYTES,
        }
    }

    /// When the next [`Input::Tick`] is needed.
    pub fn due_ms(&self) -> Option<u64> {
        let look = (!self.is_connected).then_some((self.now_ms / LOOK_MS + 1) * LOOK_MS);
        [look, self.idle_at_ms(), self.stop_at_ms, self.kill_at_ms]
            .into_iter()
            .flatten()
            .min()
    }

    fn idle_at_ms(&self) -> Option<u64> {
        Some(self.active_ms.saturating_add(self.idle_limit_ms?))
    }

    /// Takes one input.
    pub fn step<B>(&mut self, now_ms: u64, input: Input<B>) -> Vec<Effect<B>> {
        self.now_ms = now_ms;
        let mut out = Vec::new();
        match input {
            Input::Message(message) => self.on_message(message, &mut out),
            Input::Disconnected => (self.is_connected, self.away_since_ms) = (false, now_ms),
            Input::Printed(data, error) => self.on_printed(data, error, &mut out),
            Input::Read(bytes) => {
                self.read_bytes += bytes;
                self.send(FromHost::Typed(self.read_bytes), &mut out);
            }
            Input::Exited(code, reason) => self.end(code, reason, &mut out),
            Input::AttemptStopping => {
                (self.is_attempt_stopping, self.stop_at_ms) = (true, None);
                self.stop(&mut out);
            }
            Input::Tick { has_leader } => self.on_tick(has_leader, &mut out),
        }
        if self.is_abandoned {
            self.spool.clear();
            self.finish();
        }
        out
    }

    fn on_message<B>(&mut self, message: ToHost<B>, out: &mut Vec<Effect<B>>) {
        match message {
            ToHost::Resume { taken, guarded } => {
                (self.is_connected, self.is_guarded, self.has_left) = (true, guarded, false);
                self.on_taken(taken);
                self.greet(out);
            }
            ToHost::Begin(program, limit_ms) if self.phase == Phase::Waiting => {
                (self.phase, self.active_ms) = (Phase::Running, self.now_ms);
                self.stop_at_ms = (limit_ms > 0).then(|| self.now_ms.saturating_add(limit_ms));
                out.push(Effect::Start(program));
            }
            ToHost::Input { offset, data, last }
                if self.phase == Phase::Running && offset <= self.received_bytes =>
            {
                let data = unseen(data, offset, self.received_bytes);
                self.received_bytes += data.len() as u64;
                self.active_ms = self.now_ms;
                out.extend((!data.is_empty()).then_some(Effect::Write(data)));
                out.extend(last.then_some(Effect::CloseInput));
            }
            ToHost::Begin(..) | ToHost::Input { .. } => {}
            ToHost::Size(rows, columns) => out.push(Effect::Resize(rows, columns)),
            ToHost::Signal(number) => {
                self.signals += 1;
                out.push(Effect::Signal(number));
            }
            ToHost::Taken(bytes) => self.on_taken(bytes),
            ToHost::Left => self.has_left = true,
            ToHost::Over | ToHost::Abandon => self.abandon(out),
        }
    }

    fn greet<B>(&self, out: &mut Vec<Effect<B>>) {
        let ready = FromHost::Ready {
            typed: self.read_bytes,
            begun: self.phase != Phase::Waiting,
            signals: Some(self.signals),
        };
        self.send(ready, out);
        for output in &self.spool {
            self.send(FromHost::Output(output.clone()), out);
        }
        if let Phase::Ended(ended) = &self.phase {
            self.send(FromHost::Ended(ended.clone()), out);
        }
    }

    fn on_taken(&mut self, bytes: u64) {
        let has_arrived = |first: &mut Output| first.offset + first.data.len() as u64 <= bytes;
        while self.spool.pop_front_if(has_arrived).is_some() {}
    }

    fn on_printed<B>(&mut self, data: Vec<u8>, error: bool, out: &mut Vec<Effect<B>>) {
        let output = Output {
            offset: self.printed_bytes,
            data,
            error,
        };
        self.printed_bytes += output.data.len() as u64;
        self.active_ms = self.now_ms;
        match self.spool.back_mut() {
            Some(last)
                if last.error == error && last.data.len() + output.data.len() <= CHUNK_BYTES =>
            {
                last.data.extend(&output.data)
            }
            _ => self.spool.push_back(output.clone()),
        }
        self.send(FromHost::Output(output), out);
    }

    fn on_tick<B>(&mut self, has_leader: bool, out: &mut Vec<Effect<B>>) {
        let now_ms = self.now_ms;
        if self.kill_at_ms.take_if(|at| *at <= now_ms).is_some() {
            out.push(Effect::Signal(KILL));
            self.finish();
        }
        if self.stop_at_ms.take_if(|at| *at <= now_ms).is_some() {
            self.timed_out = true;
            self.stop(out);
        }
        if self.idle_at_ms().is_some_and(|at| at <= now_ms) {
            self.idle_limit_ms = None;
            let text = b"\r\nberth: closed, because the terminal was idle for too long\r\n";
            self.on_printed(text.to_vec(), false, out);
            self.stop(out);
        }
        let (patience_ms, needs_leader) = self.patience();
        if self.is_connected || (needs_leader && !has_leader) {
            self.away_since_ms = now_ms;
        } else if now_ms >= self.away_since_ms + patience_ms {
            self.abandon(out);
        }
    }

    /// How long the caller may be away, and whether only time with a leader counts.
    fn patience(&self) -> (u64, bool) {
        let has_ended = matches!(self.phase, Phase::Ended(_));
        let holds_job = has_ended && self.is_task;
        match self.is_guarded {
            _ if has_ended && self.is_attempt_stopping => (FAREWELL_MS, false),
            false if holds_job => (FAREWELL_MS, false),
            false if self.has_left => (LEFT_MS, false),
            true if !holds_job => (GUARDED_AWAY_MS, true),
            _ => (AWAY_MS, true),
        }
    }

    fn abandon<B>(&mut self, out: &mut Vec<Effect<B>>) {
        if !std::mem::replace(&mut self.is_abandoned, true) {
            self.stop(out);
        }
    }

    fn stop<B>(&mut self, out: &mut Vec<Effect<B>>) {
        match self.phase {
            Phase::Waiting => {
                self.end(143, "stopped by a signal before it began".to_owned(), out);
                self.finish();
            }
            Phase::Running => {
                out.push(Effect::Stop);
                if !self.is_attempt_stopping {
                    self.kill_at_ms.get_or_insert(self.now_ms + GRACE_MS);
                }
            }
            Phase::Ended(_) => self.kill_at_ms = Some(self.now_ms + FAREWELL_MS),
            Phase::Done(_) => {}
        }
    }

    fn end<B>(&mut self, code: i32, reason: String, out: &mut Vec<Effect<B>>) {
        let ended = Ended {
            code,
            reason,
            timed_out: self.timed_out,
        };
        (self.stop_at_ms, self.kill_at_ms, self.idle_limit_ms) = (None, None, None);
        self.send(FromHost::Ended(ended.clone()), out);
        self.phase = Phase::Ended(ended);
    }

    fn finish(&mut self) {
        if let Phase::Ended(ended) = &self.phase {
            self.phase = Phase::Done(ended.code);
        }
    }

    fn send<B>(&self, message: FromHost, out: &mut Vec<Effect<B>>) {
        out.extend(self.is_connected.then_some(Effect::Send(message)));
    }
}
