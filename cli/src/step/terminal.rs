//! The terminal here becomes that of a program there.

use std::io::{IsTerminal, Read};
use std::os::fd::AsFd;

use berth_client::attach::{Request, StepHandle};
use berth_proto::step::WINDOW_BYTES;
use berth_proto::v1::TerminalSize;
use bytes::Bytes;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// Typed at the start of a line, as in ssh, it gives up.
const ESCAPE: &[u8] = b"~.";

/// True if somebody sits here.
pub(crate) fn is_here() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// How large the terminal is.
pub(crate) fn size() -> TerminalSize {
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
pub(crate) struct Raw(Termios);

impl Raw {
    /// Of the terminal at standard input, if there is one.
    pub(crate) fn begin() -> Option<Self> {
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
pub(crate) async fn type_on(handle: StepHandle, is_raw: bool) {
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
        handle.send(Request::Input(data));
        let has_room = |taken: &u64| sent < *taken + WINDOW_BYTES;
        if taken.wait_for(has_room).await.is_err() {
            break;
        }
    }
    handle.send(Request::EndInput);
    std::future::pending::<()>().await;
}

/// Tells the program when the terminal here gets another size.
pub(crate) async fn resize_on(handle: StepHandle) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else {
        return std::future::pending().await;
    };
    while changes.recv().await.is_some() {
        handle.send(Request::Size(size()));
    }
}

/// Passes signals on that are meant for the program.
pub(crate) async fn signal_on(handles: Vec<StepHandle>) {
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
        SignalKind::quit(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
    ];
    let (tell, mut heard) = mpsc::channel(1);
    for kind in kinds {
        let Ok(mut signals) = signal(kind) else {
            continue;
        };
        let tell = tell.clone();
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                if tell.send(kind.as_raw_value()).await.is_err() {
                    return;
                }
            }
        });
    }
    while let Some(number) = heard.recv().await {
        for handle in &handles {
            handle.send(Request::Signal(u32::try_from(number).unwrap_or_default()));
        }
    }
}
