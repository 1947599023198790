//! The shell around [`Host`]: a socket, a clock and the program.

use std::fs::File;
use std::future::pending;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::time::Duration;

use berth_proto::v1::{Begin, Place, TerminalSize, from_step};
use berth_step::host::{Effect, Host, Input};
use rustix::fs::{FlockOperation, flock};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use super::connection::{Caller, is_trusted, next};
use super::program::{End, News, Order, Program, Told};
use super::{Options, leader};

/// How long output may follow the program's end: others may have its files open.
const LATE: Duration = Duration::from_millis(500);

struct Shell<'a> {
    options: &'a Options,
    host: Host,
    started: Instant,
    caller: Option<Caller>,
    program: Option<Program>,
    /// Until all of its output is read.
    news: Option<mpsc::Receiver<News>>,
    /// Until it is over.
    end: Option<oneshot::Receiver<End>>,
}

/// Serves until the program's end is known to the caller. Returns its code.
pub(super) async fn serve(options: &Options) -> io::Result<i32> {
    let _held = hold(options);
    let listener = UnixListener::bind(&options.socket)?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut shell = Shell {
        options,
        host: Host::new(0),
        started: Instant::now(),
        caller: None,
        program: None,
        news: None,
        end: None,
    };
    if let Some(program) = &options.program {
        let size = options.terminal.as_deref().unwrap_or(&[24, 80]);
        let cells = |at: usize| size.get(at).copied().map_or(80, u32::from);
        let size = TerminalSize {
            rows: cells(0),
            columns: cells(1),
        };
        shell.host = Host::of_task(0);
        shell.start(Ok(Order::of_task(
            program.clone(),
            options.command.clone(),
            size,
        )));
    }
    let code = loop {
        if let Some(code) = shell.host.done() {
            break code;
        }
        let due = shell
            .host
            .due_ms()
            .map_or(Duration::MAX, Duration::from_millis);
        tokio::select! {
            accepted = listener.accept() => {
                if let Ok((stream, _)) = accepted
                    && is_trusted(&stream)
                {
                    shell.connect(Some(Caller::new(stream)));
                }
            }
            message = next(&mut shell.caller) => match message {
                Some(message) => shell.feed(Input::Message(message.into())),
                None => shell.connect(None),
            },
            news = news_of(&mut shell.news), if shell.host.has_room() => shell.on_news(news),
            end = end_of(&mut shell.end) => shell.on_end(end).await,
            _ = terminate.recv() => shell.feed(Input::AttemptStopping),
            () = sleep(due.saturating_sub(shell.started.elapsed())) => {}
        }
        // A program that prints without a pause never lets the timer expire.
        if shell.started.elapsed() >= due {
            shell.tick();
        }
    };
    forget(options);
    if let Some(caller) = shell.caller {
        caller.close().await;
    }
    Ok(code)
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

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Shell<'_> {
    fn feed(&mut self, input: Input<Begin>) {
        for effect in self.host.step(millis(self.started.elapsed()), input) {
            match (effect, &mut self.program) {
                (Effect::Send(message), _) => self.send(message.into()),
                (Effect::Start(begin), _) => self.start(Order::of(begin)),
                (_, None) => {}
                (Effect::Write(data), Some(program)) => program.type_in(data.into()),
                (Effect::CloseInput, Some(program)) => program.close_input(),
                (Effect::Resize(rows, columns), Some(program)) => {
                    program.resize(&TerminalSize { rows, columns })
                }
                (Effect::Signal(number), Some(program)) => program.signal(number.cast_signed()),
                (Effect::Stop, Some(program)) => program.stop(),
            }
        }
    }

    fn tick(&mut self) {
        self.feed(Input::Tick {
            has_leader: leader::is_in_contact(),
        });
    }

    fn connect(&mut self, caller: Option<Caller>) {
        self.feed(Input::Disconnected);
        self.caller = caller;
    }

    fn send(&self, mut kind: from_step::Kind) {
        if let from_step::Kind::Ready(ready) = &mut kind {
            let text = |name| std::env::var(name).unwrap_or_default();
            let (node_name, address) = (text("BERTH_NODE_NAME"), text("BERTH_ADDRESS"));
            ready.port = free_port(&address).unwrap_or(0).into();
            ready.place = Some(Place { node_name, address });
        }
        if let Some(caller) = &self.caller {
            caller.tell(kind);
        }
    }

    fn start(&mut self, order: Result<Order, End>) {
        match order.and_then(Program::start) {
            Ok((program, Told { news, end })) => {
                if program.has_terminal() {
                    self.host.limit_idle(millis(self.options.idle));
                }
                (self.program, self.news, self.end) = (Some(program), Some(news), Some(end));
            }
            Err((code, reason)) => {
                release_gpus(self.options);
                self.feed(Input::Exited(code, reason));
            }
        }
    }

    fn on_news(&mut self, news: Option<News>) {
        match news {
            Some(News::Printed { data, error }) => {
                if self.options.program.is_some() {
                    // For `berth logs`.
                    let _ = io::stdout().write_all(&data);
                    let _ = io::stdout().flush();
                }
                self.feed(Input::Printed(data.into(), error));
            }
            Some(News::Typed(bytes)) => self.feed(Input::Read(bytes)),
            None => self.news = None,
        }
    }

    async fn on_end(&mut self, (code, reason): End) {
        release_gpus(self.options);
        (self.end, self.program) = (None, None);
        let until = Instant::now() + LATE;
        while let Some(news) = &mut self.news {
            let news = tokio::time::timeout_at(until, news.recv()).await;
            self.on_news(news.unwrap_or_default());
        }
        self.feed(Input::Exited(code, reason));
    }
}

/// A port that is free at this address now.
fn free_port(address: &str) -> io::Result<u16> {
    let ip = address.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    Ok(TcpListener::bind((ip, 0))?.local_addr()?.port())
}
