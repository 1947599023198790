//! The connection to whoever called, which may break and come again.

use std::time::Duration;

use berth_proto::step::{Incoming, encode};
use berth_proto::v1::{FromStep, ToStep, from_step, to_step};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// How long last words may take to be written.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// One connection. What is sent to a broken one is lost, and sent again on the next.
#[derive(Debug)]
pub(super) struct Caller {
    messages: mpsc::Receiver<to_step::Kind>,
    outbox: mpsc::UnboundedSender<Bytes>,
    writer: JoinHandle<()>,
}

impl Caller {
    pub(super) fn new(stream: UnixStream) -> Self {
        let (mut reader, mut writer) = stream.into_split();
        let (inbox, messages) = mpsc::channel(1);
        // What waits there is bounded by what the caller has yet to say that it has taken.
        let (outbox, mut outgoing) = mpsc::unbounded_channel::<Bytes>();
        let writer = tokio::spawn(async move {
            while let Some(bytes) = outgoing.recv().await {
                if writer.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        });
        tokio::spawn(async move {
            let (mut incoming, mut chunk) = (Incoming::default(), vec![0; 64 << 10]);
            while let Ok(bytes @ 1..) = reader.read(&mut chunk).await {
                incoming.push(&chunk[..bytes]);
                loop {
                    let message = match incoming.take::<ToStep>() {
                        Ok(Some(message)) => message,
                        Ok(None) => break,
                        Err(_) => return,
                    };
                    // One of a newer caller says nothing here.
                    let Some(kind) = message.kind else { continue };
                    if inbox.send(kind).await.is_err() {
                        return;
                    }
                }
            }
        });
        Self {
            messages,
            outbox,
            writer,
        }
    }

    /// Writes what it was told, and hangs up.
    pub(super) async fn close(self) {
        drop(self.outbox);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.writer).await;
    }

    pub(super) fn tell(&self, kind: from_step::Kind) {
        let message = FromStep { kind: Some(kind) };
        let _ = self.outbox.send(encode(&message));
    }
}

/// The caller's next message; `None` once its connection is gone. Without a caller it never returns.
pub(super) async fn next(caller: &mut Option<Caller>) -> Option<to_step::Kind> {
    match caller {
        Some(caller) => caller.messages.recv().await,
        None => std::future::pending().await,
    }
}

/// The agent runs as this user, or as root.
pub(super) fn is_trusted(stream: &UnixStream) -> bool {
    let own = rustix::process::geteuid().as_raw();
    stream
        .peer_cred()
        .is_ok_and(|peer| peer.uid() == 0 || peer.uid() == own)
}
