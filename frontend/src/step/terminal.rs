//! The terminal here becomes that of a program there.

use std::io::{IsTerminal, Read};
use std::os::fd::AsFd;

use berth_client::attach::{Request, StepHandle};
use berth_proto::step::WINDOW_BYTES;
use berth_proto::v1::TerminalSize;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use rustix::process::Signal;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::outage;
use crate::failure::Failure;

/// Typed at the start of a line, as in ssh, it gives up.
const ESCAPE: &[u8] = b"~.";

/// True if somebody sits here.
pub fn is_here() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// How large the terminal is.
pub fn size() -> TerminalSize {
    match tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_row > 0 && size.ws_col > 0 => TerminalSize {
            rows: size.ws_row.into(),
            columns: size.ws_col.into(),
        },
        _ => TerminalSize {
            rows: 24,
            columns: 80,
        },
    }
}

/// While it lives, keys go to the program as they are: Ctrl-C, too.
#[derive(Debug)]
pub struct Raw(Termios);

impl Raw {
    /// Of the terminal at standard input, if there is one.
    pub fn begin() -> Option<Self> {
        let stdin = std::io::stdin();
        let before = tcgetattr(stdin.as_fd()).ok()?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(stdin.as_fd(), OptionalActions::Now, &raw).ok()?;
        Some(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // The shell puts most of it right by itself.
        let _ = tcsetattr(std::io::stdin().as_fd(), OptionalActions::Now, &self.0);
    }
}

/// Passes on what is typed, or what comes through a pipe, until there is no more. Returns if the caller wants to leave.
pub async fn type_on(handle: StepHandle, is_raw: bool) {
    let (tell, mut typed) = mpsc::channel::<Bytes>(1);
    // It may wait in a read for ever, and ends with the process.
    std::thread::spawn(move || {
        let mut chunk = vec![0; 16 << 10];
        while let Ok(bytes @ 1..) = std::io::stdin().read(&mut chunk) {
            let data = Bytes::copy_from_slice(&chunk[..bytes]);
            if tell.blocking_send(data).is_err() {
                return;
            }
        }
    });
    let (mut sent, mut at_line_start, mut waits) = (0u64, true, false);
    let mut taken = handle.taken.clone();
    while let Some(data) = typed.recv().await {
        let mut data = data;
        if is_raw {
            if waits && data.starts_with(&ESCAPE[1..]) || at_line_start && data.starts_with(ESCAPE)
            {
                return;
            }
            if waits {
                data = [&ESCAPE[..1], &data[..]].concat().into();
            }
            waits = at_line_start && data[..] == ESCAPE[..1];
            if waits {
                continue;
            }
            at_line_start = data.ends_with(b"\r") || data.ends_with(b"\n");
        }
        sent += data.len() as u64;
        handle.send(Request::Input(data.into()));
        let has_room = |taken: &u64| sent < *taken + WINDOW_BYTES;
        if taken.wait_for(has_room).await.is_err() {
            break;
        }
    }
    handle.send(Request::EndInput);
    std::future::pending::<()>().await;
}

/// The signals that are meant for the programs there. From now on they do not end this process.
pub(crate) fn signals() -> mpsc::UnboundedReceiver<Signal> {
    let (tell, heard) = mpsc::unbounded_channel();
    for kind in [
        Signal::INT,
        Signal::TERM,
        Signal::HUP,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
        Signal::WINCH,
    ] {
        if let Ok(mut stream) = signal(SignalKind::from_raw(kind.as_raw())) {
            let tell = tell.clone();
            tokio::spawn(async move {
                while stream.recv().await.is_some() && tell.send(kind).is_ok() {}
            });
        }
    }
    heard
}

/// Passes on signals and the terminal's size. Returns if the caller is to end and cannot say so.
pub async fn signal_on(handle: StepHandle) -> Failure {
    let (mut signals, mut undelivered) = (signals(), FuturesUnordered::new());
    loop {
        let signal = tokio::select! {
            Some(signal) = signals.recv() => signal,
            Some(outcome) = undelivered.next() => match outcome {
                Some(failure) => return failure,
                None => continue,
            },
            else => return Failure::local("cannot install signal handlers", ""),
        };
        handle.send(match signal {
            Signal::WINCH => Request::Size(size().rows, size().columns),
            _ => Request::Signal(signal.as_raw().unsigned_abs()),
        });
        undelivered.push(outage::gives_up(signal, vec![handle.clone()]));
    }
}
