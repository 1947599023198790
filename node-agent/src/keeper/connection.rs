//! One connection to the keeper: non-blocking, with bounded buffers.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;

use berth_codec::RecordLayout;
use thiserror::Error;

use crate::keeper::protocol::{self, FrameError, MAX_FRAME_BYTES, Reply, Request};

/// A client with more unread reply bytes than this is considered dead.
const MAX_UNREAD_BYTES: usize = 2 * MAX_FRAME_BYTES;
const READ_BYTES: usize = 64 << 10;

/// Why a connection is dropped.
#[derive(Debug, Error)]
pub enum KeeperConnectionError {
    #[error("closed by the other side")]
    Closed,
    #[error("broken")]
    Io(#[from] std::io::Error),
    #[error("not the keeper's protocol")]
    Frame(#[from] FrameError),
    #[error("{0} bytes of answers were not read")]
    Unread(usize),
}

#[derive(Debug)]
pub struct ClientConnection {
    stream: UnixStream,
    input: Vec<u8>,
    output: Vec<u8>,
    /// How many bytes of `output` the socket has taken.
    written: usize,
    /// The encoding that the client understands.
    pub layout: RecordLayout,
    /// Whether the client has subscribed to task changes.
    pub subscribed: bool,
    /// Whether the socket is registered for `EPOLLOUT`.
    pub awaits_writable: bool,
}

impl ClientConnection {
    /// Takes over an accepted, non-blocking stream.
    pub fn new(stream: UnixStream) -> Self {
        Self {
            stream,
            input: Vec::new(),
            output: Vec::new(),
            written: 0,
            // Every version reads this layout, so it applies until the client has sent its version.
            layout: RecordLayout::Fixed,
            subscribed: false,
            awaits_writable: false,
        }
    }

    pub fn stream(&self) -> &UnixStream {
        &self.stream
    }

    /// Returns all complete requests, including those sent just before the client hung up. After an error the
    /// connection is unusable.
    pub fn receive(&mut self) -> Result<Vec<Request>, KeeperConnectionError> {
        let mut closed = false;
        loop {
            let filled = self.input.len();
            self.input.resize(filled + READ_BYTES, 0);
            let read = self.stream.read(&mut self.input[filled..]);
            self.input
                .truncate(filled + read.as_ref().copied().unwrap_or(0));
            match read {
                Ok(0) => {
                    closed = true;
                    break;
                }
                // A short read has emptied the socket.
                Ok(length) if length < READ_BYTES => break,
                Ok(_) => {}
                Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e.into()),
            }
        }

        let mut offset = 0;
        let mut requests = Vec::new();
        while let Some(request) = protocol::decode(&self.input, &mut offset)? {
            requests.push(request);
        }
        self.input.drain(..offset);
        // If there are requests, the next call reports the closure.
        if closed && requests.is_empty() {
            return Err(KeeperConnectionError::Closed);
        }
        Ok(requests)
    }

    /// Queues a reply. Fails if it is too large, or the client has too much unread data.
    pub fn send(&mut self, reply: &Reply) -> Result<(), KeeperConnectionError> {
        protocol::encode(reply, self.layout, &mut self.output)?;
        let unread = self.output.len() - self.written;
        if unread > MAX_UNREAD_BYTES {
            return Err(KeeperConnectionError::Unread(unread));
        }
        Ok(())
    }

    /// Writes as much as the socket takes. Returns true if nothing is left.
    pub fn flush(&mut self) -> Result<bool, KeeperConnectionError> {
        while self.written < self.output.len() {
            match self.stream.write(&self.output[self.written..]) {
                Ok(0) => return Err(KeeperConnectionError::Closed),
                Ok(length) => self.written += length,
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e.into()),
            }
        }
        self.output.clear();
        self.written = 0;
        Ok(true)
    }
}
