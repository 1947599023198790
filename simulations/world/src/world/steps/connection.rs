//! One task of a step with its host and its link, and the connection between the two.

use std::collections::VecDeque;

use berth_agent_protocol::step::{FromHost, ToHost};
use berth_step::engine::{self, Closed};
use berth_step::host::{self, Host};
use berth_step::link::{self, Link, Request};
use berth_types::{ApiError, ErrorKind, TaskKey};

use crate::checkers::steps::Trace;
use crate::rng::Dice;

/// SIGUSR1, which each task waits for.
pub(super) const NUDGE: u32 = 10;
/// Bytes that each task reads.
const INPUT_BYTES: usize = 4;

/// Whether a caller can reach a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Down,
    /// Over this stream of its agent.
    Up(u64),
    /// The leader says that the attempt is over.
    Over,
}

#[derive(Default)]
pub(super) struct Wire {
    pub(super) number: usize,
    pub(super) machine: usize,
    pub(super) key: TaskKey,
    pub(super) trace: Trace,
    /// The task prints for so long, and exits with `code` once it also has its input and its signal.
    pub(super) run_ms: u64,
    pub(super) code: i32,
    pub(super) limit_ms: u64,
    pub(super) is_closed: bool,
    pub(super) has_resumed: bool,
    pub(super) host: Option<Host>,
    link: Link<()>,
    is_guard: bool,
    started_ms: Option<u64>,
    has_all_input: bool,
    session: Option<u64>,
    down: VecDeque<ToHost<()>>,
    up: VecDeque<FromHost>,
    pub(super) news: Vec<engine::Input>,
}

impl Wire {
    pub(super) fn request(&mut self, request: Request<()>) {
        let effects = self.link.on_request(request);
        self.carry_out(effects);
    }

    /// The caller dies, and its guard takes over.
    pub(super) fn abandon(&mut self, now_ms: u64) {
        self.disconnect(now_ms);
        (self.link, self.is_guard) = (Link::default(), true);
        self.request(Request::Cancel);
    }

    /// The caller may type the next byte.
    pub(super) fn type_in(&mut self, dice: &mut Dice) {
        if self.trace.typed.len() < INPUT_BYTES && dice.chance(500) {
            let byte = dice.bits().to_le_bytes()[0];
            self.trace.typed.push(byte);
            self.request(Request::Input(vec![byte]));
            if self.trace.typed.len() == INPUT_BYTES {
                self.request(Request::EndInput);
            }
        }
    }

    fn carry_out(&mut self, effects: Vec<link::Effect<()>>) {
        for effect in effects {
            match effect {
                link::Effect::Send(message) => self.down.push_back(message),
                link::Effect::Print(..) if self.is_guard => {}
                link::Effect::Print(data, _) => self.trace.delivered.extend(data),
                link::Effect::Close(ended) => self.close(Closed::Ended(ended.unwrap_or_default())),
            }
        }
    }

    fn close(&mut self, why: Closed) {
        if !std::mem::replace(&mut self.is_closed, true) {
            self.news.push(engine::Input::Closed(self.number, why));
        }
    }

    fn disconnect(&mut self, now_ms: u64) {
        if self.session.take().is_some() {
            // The worst case: to the leader it looks as if the caller had hung up.
            self.tell_host(now_ms, host::Input::Message(ToHost::Left));
            self.tell_host(now_ms, host::Input::Disconnected);
            self.link.on_broken(now_ms, None, true);
            self.has_resumed |= self.started_ms.is_some() && !self.is_closed;
        }
        self.down.clear();
        self.up.clear();
    }

    fn connect(&mut self, now_ms: u64, route: Route) {
        if matches!(route, Route::Up(_))
            && self.link.may_make_host()
            && !self.is_guard
            && !self.trace.is_lost
        {
            self.host.get_or_insert_with(|| Host::new(now_ms));
        }
        let (kind, reason) = match route {
            Route::Up(session) if self.host.is_some() => {
                self.session = Some(session);
                return self.down.push_back(self.link.resume());
            }
            Route::Up(_) => (ErrorKind::NotFound, "NO_SUCH_TARGET"),
            Route::Over => (ErrorKind::FailedPrecondition, "NOT_RUNNING"),
            Route::Down => (ErrorKind::Unavailable, "NODE_UNREACHABLE"),
        };
        if !self.link.on_broken(
            now_ms,
            Some(&ApiError::new(kind, reason, "", "")),
            !self.is_guard,
        ) {
            self.close(Closed::Lost(reason.to_owned()));
        }
    }

    /// Lets some messages arrive. Those on a connection that breaks are lost.
    pub(super) fn carry(&mut self, now_ms: u64, route: Route, dice: &mut Dice) {
        if self.session.map(Route::Up) != Some(route) || (self.host.is_none() && self.up.is_empty())
        {
            self.disconnect(now_ms);
            if !self.is_closed {
                self.connect(now_ms, route);
            }
        }
        while dice.chance(800)
            && let Some(message) = self.down.pop_front()
        {
            self.tell_host(now_ms, host::Input::Message(message));
        }
        while dice.chance(800)
            && let Some(message) = self.up.pop_front()
        {
            if matches!(message, FromHost::Ready { .. }) {
                self.news.push(engine::Input::Ready(self.number, true));
            }
            let effects = self.link.on_message(message);
            self.carry_out(effects);
        }
    }

    /// What happens on the node.
    pub(super) fn work(&mut self, now_ms: u64, has_leader: bool, dice: &mut Dice) {
        let Some(host) = &self.host else { return };
        let is_due = host.due_ms().is_some_and(|due_ms| due_ms <= now_ms);
        if let Some(started_ms) = self.started_ms.filter(|_| self.trace.code.is_none()) {
            self.trace.is_out_of_time = self.limit_ms > 0 && now_ms >= started_ms + self.limit_ms;
            let has_all = self.has_all_input
                && self.trace.read.len() == INPUT_BYTES
                && self.trace.signals_got > 0;
            if now_ms < started_ms + self.run_ms && !self.trace.was_stopped {
                let data = dice.bits().to_le_bytes()[..2].to_vec();
                self.trace.printed.extend(&data);
                self.tell_host(now_ms, host::Input::Printed(data, dice.chance(100)));
            } else if has_all || self.trace.was_stopped {
                let code = *self.trace.code.insert(if self.trace.was_stopped {
                    143
                } else {
                    self.code
                });
                self.tell_host(now_ms, host::Input::Exited(code, String::new()));
            }
        }
        if is_due {
            self.tell_host(now_ms, host::Input::Tick { has_leader });
        }
    }

    fn tell_host(&mut self, now_ms: u64, input: host::Input<()>) {
        let Some(host) = &mut self.host else { return };
        for effect in host.step(now_ms, input) {
            match effect {
                host::Effect::Send(message) => self.up.push_back(message),
                host::Effect::Start(()) => {
                    self.trace.starts += 1;
                    self.started_ms = Some(now_ms);
                }
                host::Effect::Write(data) => {
                    self.tell_host(now_ms, host::Input::Read(data.len() as u64));
                    self.trace.read.extend(data);
                }
                host::Effect::CloseInput => self.has_all_input = true,
                host::Effect::Signal(NUDGE) => self.trace.signals_got += 1,
                host::Effect::Signal(_) | host::Effect::Stop => {
                    self.trace.was_stopped |= self.trace.code.is_none()
                }
                host::Effect::Resize(..) => {}
            }
        }
        self.host.take_if(|host| host.done().is_some());
    }
}
