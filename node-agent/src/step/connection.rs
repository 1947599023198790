//! A step host's connection to its caller, the client that started the step. The caller may disconnect and reconnect.

use std::time::Duration;

use berth_proto::step::{FrameDecoder, encode};
use berth_proto::v1::{FromStep, ToStep, from_step, to_step};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Time allowed for flushing queued messages on close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 64 << 10;

/// Messages sent on a broken connection are lost. The step host resends them on the next one.
#[derive(Debug)]
pub(super) struct CallerConnection {
    messages: mpsc::Receiver<to_step::Kind>,
    outbox: mpsc::UnboundedSender<Bytes>,
    writer: JoinHandle<()>,
}

impl CallerConnection {
    pub(super) fn new(stream: UnixStream) -> Self {
        let (read_half, write_half) = stream.into_split();
        let (inbox, messages) = mpsc::channel(1);
        // Flow control bounds this queue: it holds only what the caller has not acknowledged.
        let (outbox, outgoing) = mpsc::unbounded_channel();
        let writer = tokio::spawn(write_frames(write_half, outgoing));
        tokio::spawn(read_frames(read_half, inbox));
        Self {
            messages,
            outbox,
            writer,
        }
    }

    /// Flushes queued messages and closes the connection.
    pub(super) async fn close(self) {
        drop(self.outbox);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.writer).await;
    }

    pub(super) fn send(&self, kind: from_step::Kind) {
        let message = FromStep { kind: Some(kind) };
        let _ = self.outbox.send(encode(&message));
    }
}

async fn write_frames(mut socket: OwnedWriteHalf, mut outgoing: mpsc::UnboundedReceiver<Bytes>) {
    while let Some(frame) = outgoing.recv().await {
        if socket.write_all(&frame).await.is_err() {
            return;
        }
    }
}

async fn read_frames(mut socket: OwnedReadHalf, inbox: mpsc::Sender<to_step::Kind>) {
    let mut decoder = FrameDecoder::default();
    let mut chunk = vec![0; READ_BYTES];
    while let Ok(length @ 1..) = socket.read(&mut chunk).await {
        decoder.push(&chunk[..length]);
        loop {
            let message = match decoder.next_message::<ToStep>() {
                Ok(Some(message)) => message,
                Ok(None) => break,
                Err(_) => return,
            };
            // Skip message kinds that only newer callers know.
            let Some(kind) = message.kind else { continue };
            if inbox.send(kind).await.is_err() {
                return;
            }
        }
    }
}

/// The caller's next message; `None` once its connection is gone. Without a caller it never returns.
pub(super) async fn next_message(caller: &mut Option<CallerConnection>) -> Option<to_step::Kind> {
    match caller {
        Some(caller) => caller.messages.recv().await,
        None => std::future::pending().await,
    }
}

/// Whether the peer could be the agent, which runs as this user or as root.
pub(super) fn is_trusted(stream: &UnixStream) -> bool {
    let euid = rustix::process::geteuid().as_raw();
    stream
        .peer_cred()
        .is_ok_and(|peer| peer.uid() == 0 || peer.uid() == euid)
}
