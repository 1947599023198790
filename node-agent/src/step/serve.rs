//! The loop of a step host.

use std::collections::VecDeque;
use std::fs::File;
use std::future::pending;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::time::Duration;

use berth_proto::step::WINDOW_BYTES;
use berth_proto::v1::{self, Place, TerminalSize, from_step, to_step};
use bytes::Bytes;
use rustix::fs::{FlockOperation, flock};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::Options;
use super::program::{End, News, Order, Program, Told};
use super::talk::{Caller, is_trusted, next};

/// How long the caller may be away. A cluster that has lost its leader has another long before.
const AWAY: Duration = Duration::from_secs(60);
/// The same if it has broken off by itself: it may only have changed from one master to another.
const LEFT: Duration = Duration::from_secs(5);
/// How long output may follow the program's end: others may have its files open.
const LATE: Duration = Duration::from_millis(500);
/// How long a task that is over waits for its caller to hear that.
const FAREWELL: Duration = Duration::from_secs(2);
/// After being asked to end.
const GRACE: Duration = Duration::from_secs(30);

/// What was printed and has yet to arrive.
struct Printed {
    offset: u64,
    data: Bytes,
    error: bool,
}

struct Host {
    is_task: bool,
    caller: Option<Caller>,
    /// It has said where it stands.
    greeted: bool,
    program: Option<Program>,
    /// Until all of its output is read.
    news: Option<mpsc::Receiver<News>>,
    /// Until it is over.
    end: Option<oneshot::Receiver<End>>,
    begun: bool,
    has_terminal: bool,
    ended: Option<End>,
    /// The caller knows of the end.
    over: bool,
    printed: VecDeque<Printed>,
    printed_bytes: u64,
    /// Input that has come, and that the program has taken.
    come_bytes: u64,
    typed_bytes: u64,
    /// When something was last typed or printed, and when there was last a caller.
    active: Instant,
    seen: Instant,
    /// How long it may be away.
    away_timeout: Duration,
    /// When it is killed.
    kill_at: Option<Instant>,
}

/// Serves until the program's end is known to the caller. Returns its code.
pub(super) async fn serve(options: &Options) -> io::Result<i32> {
    let _held = hold(options);
    let listener = UnixListener::bind(&options.socket)?;
    let mut terminate = signal(SignalKind::terminate())?;
    let now = Instant::now();
    let mut host = Host {
        is_task: options.program.is_some(),
        caller: None,
        greeted: false,
        program: None,
        news: None,
        end: None,
        begun: false,
        has_terminal: false,
        ended: None,
        over: false,
        printed: VecDeque::new(),
        printed_bytes: 0,
        come_bytes: 0,
        typed_bytes: 0,
        active: now,
        seen: now,
        away_timeout: AWAY,
        kill_at: None,
    };
    if let Some(program) = &options.program {
        let size = options.terminal.as_deref().unwrap_or(&[24, 80]);
        let cells = |at: usize| size.get(at).copied().map_or(80, u32::from);
        let size = TerminalSize {
            rows: cells(0),
            columns: cells(1),
        };
        host.begin(Ok(Order::of_task(
            program.clone(),
            options.command.clone(),
            size,
        )));
    }
    while !host.is_over() {
        let due = host.due(options.idle);
        let has_room = host.unread_bytes() < WINDOW_BYTES;
        tokio::select! {
            accepted = listener.accept() => {
                if let Ok((stream, _)) = accepted
                    && is_trusted(&stream)
                {
                    host.caller = Some(Caller::new(stream));
                    host.greeted = false;
                }
            }
            message = next(&mut host.caller) => host.on_message(message),
            news = news_of(&mut host.news), if has_room => host.on_news(news),
            end = end_of(&mut host.end) => host.on_end(end, options).await,
            // The task is being stopped, and its keeper knows the job's grace.
            _ = terminate.recv() => host.stop(None),
            () = sleep_until(due) => host.on_time(options.idle),
        }
    }
    forget(options);
    Ok(host.ended.map_or(1, |(code, _)| code))
}

/// Says that this step lives, for as long as the file is open.
fn hold(options: &Options) -> Option<File> {
    let file = File::open(options.socket.with_extension("gpus")).ok()?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
    Some(file)
}

/// Nobody need look here any more.
fn forget(options: &Options) {
    let _ = std::fs::remove_file(&options.socket);
    release_gpus(options);
}

/// Others may have them.
fn release_gpus(options: &Options) {
    let _ = std::fs::remove_file(options.socket.with_extension("gpus"));
}

async fn news_of(news: &mut Option<mpsc::Receiver<News>>) -> Option<News> {
    match news {
        Some(news) => news.recv().await,
        None => pending().await,
    }
}

async fn end_of(end: &mut Option<oneshot::Receiver<End>>) -> End {
    match end {
        Some(end) => (end.await).unwrap_or_else(|_| (-1, "its end is not known".to_owned())),
        None => pending().await,
    }
}

impl Host {
    fn is_over(&self) -> bool {
        self.ended.is_some() && self.news.is_none() && self.over
    }

    fn unread_bytes(&self) -> u64 {
        let first = self.printed.front();
        first.map_or(0, |first| self.printed_bytes - first.offset)
    }

    /// How long the caller may be away.
    fn away(&self) -> Duration {
        match self.is_task && self.ended.is_some() {
            true => FAREWELL,
            false => self.away_timeout,
        }
    }

    fn due(&self, idle: Duration) -> Instant {
        let mut due = self.active + idle;
        if self.caller.is_none() {
            due = due.min(self.seen + self.away());
        }
        self.kill_at.map_or(due, |at| due.min(at))
    }

    /// Nobody comes back, nobody works at the terminal, or the program has had its time.
    fn on_time(&mut self, idle: Duration) {
        let now = Instant::now();
        if self.kill_at.is_some_and(|at| now >= at) {
            if self.ended.is_some() {
                self.news = None;
                self.over = true;
                return;
            }
            self.kill_at = Some(now + Duration::from_secs(1));
            if let Some(program) = &mut self.program {
                program.signal(9);
            }
            return;
        }
        let is_idle = self.has_terminal && now >= self.active + idle;
        if is_idle {
            self.print(b"\r\nberth: closed, because nothing happened here for long\r\n");
        }
        if now >= self.active + idle {
            self.active = now;
        }
        let away = self.away();
        let is_left = self.caller.is_none() && now >= self.seen + away;
        if is_left {
            self.seen = now;
        }
        if !is_idle && !is_left {
            return;
        }
        if is_left && (self.ended.is_some() || !self.begun) {
            self.ended
                .get_or_insert((1, "nobody asked for it".to_owned()));
            self.news = None;
            self.over = true;
            return;
        }
        self.stop(Some(GRACE));
    }

    fn stop(&mut self, grace: Option<Duration>) {
        if let Some(program) = &mut self.program {
            program.stop();
            self.kill_at = self.kill_at.or(grace.map(|grace| Instant::now() + grace));
        } else if self.ended.is_some() {
            // The task does not wait for long for a caller to take the last words.
            self.kill_at = Some(Instant::now() + FAREWELL);
        } else if !self.begun {
            self.ended = Some((143, "stopped before it began".to_owned()));
            self.over = true;
        }
    }

    fn begin(&mut self, order: Result<Order, End>) {
        self.begun = true;
        self.active = Instant::now();
        match order.and_then(Program::start) {
            Ok((program, Told { news, end })) => {
                self.has_terminal = program.has_terminal();
                self.program = Some(program);
                self.news = Some(news);
                self.end = Some(end);
            }
            Err(end) => {
                self.ended = Some(end);
                self.tell_end();
            }
        }
    }

    fn on_message(&mut self, message: Option<to_step::Kind>) {
        self.seen = Instant::now();
        let Some(message) = message else {
            self.caller = None;
            return;
        };
        match message {
            to_step::Kind::Resume(resume) => {
                self.away_timeout = AWAY;
                self.greet(resume.taken);
            }
            to_step::Kind::Left(_) => self.away_timeout = LEFT,
            to_step::Kind::Begin(begin) if !self.begun => self.begin(Order::of(begin)),
            to_step::Kind::Begin(_) => {}
            to_step::Kind::Typed(typed) => self.on_typed(&typed),
            to_step::Kind::Size(size) => {
                if let Some(program) = &self.program {
                    program.resize(&size);
                }
            }
            to_step::Kind::Signal(number) => {
                if let (Some(program), Ok(number)) = (&mut self.program, i32::try_from(number)) {
                    program.signal(number);
                }
            }
            to_step::Kind::Taken(bytes) => self.on_taken(bytes),
            to_step::Kind::Over(_) => {
                self.over = true;
                if !self.begun {
                    self.ended = Some((0, String::new()));
                }
            }
        }
    }

    fn greet(&mut self, taken: u64) {
        self.on_taken(taken);
        self.greeted = true;
        let text = |name| std::env::var(name).unwrap_or_default();
        let (node_name, address) = (text("BERTH_NODE_NAME"), text("BERTH_ADDRESS"));
        self.tell(from_step::Kind::Ready(v1::Ready {
            typed: self.typed_bytes,
            begun: self.begun,
            port: free_port(&address).unwrap_or(0).into(),
            place: Some(Place { node_name, address }),
        }));
        for printed in &self.printed {
            self.tell(from_step::Kind::Printed(printed.message()));
        }
        self.tell_end();
    }

    fn on_typed(&mut self, typed: &v1::Typed) {
        self.active = Instant::now();
        let known = self.come_bytes.saturating_sub(typed.offset);
        let known = usize::try_from(known).unwrap_or(usize::MAX);
        let Some(program) = &mut self.program else {
            return;
        };
        if let Some(data) = typed.data.get(known..).filter(|data| !data.is_empty()) {
            self.come_bytes += data.len() as u64;
            program.type_in(Bytes::copy_from_slice(data));
        }
        if typed.last {
            program.close_input();
        }
    }

    fn on_taken(&mut self, bytes: u64) {
        while let Some(first) = self.printed.front()
            && first.offset + first.data.len() as u64 <= bytes
        {
            self.printed.pop_front();
        }
    }

    fn on_news(&mut self, news: Option<News>) {
        match news {
            Some(News::Printed { data, error }) => {
                self.active = Instant::now();
                if self.is_task {
                    // For `berth logs`.
                    let _ = io::stdout().write_all(&data);
                    let _ = io::stdout().flush();
                }
                self.add(data, error);
            }
            Some(News::Typed(bytes)) => {
                self.typed_bytes += bytes;
                self.tell(from_step::Kind::Typed(self.typed_bytes));
            }
            // All is read: what is left is its end.
            None => self.news = None,
        }
    }

    fn print(&mut self, text: &'static [u8]) {
        self.add(Bytes::from_static(text), false);
    }

    fn add(&mut self, data: Bytes, error: bool) {
        let printed = Printed {
            offset: self.printed_bytes,
            data,
            error,
        };
        self.printed_bytes += printed.data.len() as u64;
        self.tell(from_step::Kind::Printed(printed.message()));
        self.printed.push_back(printed);
    }

    async fn on_end(&mut self, end: End, options: &Options) {
        release_gpus(options);
        self.ended = Some(end);
        if self.kill_at.is_some() {
            self.kill_at = Some(Instant::now() + FAREWELL);
        }
        self.end = None;
        self.program = None;
        // Others may have its output open for ever.
        let until = Instant::now() + LATE;
        while let Some(news) = &mut self.news {
            match tokio::time::timeout_at(until, news.recv()).await {
                Ok(news) => self.on_news(news),
                Err(_) => self.news = None,
            }
        }
        self.tell_end();
    }

    fn tell_end(&self) {
        if let (Some((code, reason)), None) = (&self.ended, &self.news) {
            self.tell(from_step::Kind::Ended(v1::Ended {
                code: *code,
                reason: reason.clone(),
            }));
        }
    }

    fn tell(&self, kind: from_step::Kind) {
        if let Some(caller) = self.caller.as_ref().filter(|_| self.greeted) {
            caller.tell(kind);
        }
    }
}

impl Printed {
    fn message(&self) -> v1::Printed {
        v1::Printed {
            offset: self.offset,
            data: self.data.clone(),
            error: self.error,
        }
    }
}

/// A port that is free at this address now.
fn free_port(address: &str) -> io::Result<u16> {
    let ip = address.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    Ok(TcpListener::bind((ip, 0))?.local_addr()?.port())
}
