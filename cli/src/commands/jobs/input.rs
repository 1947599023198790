//! Standard input of `berth run`, on its way to the first worker.
//!
//! All of it is kept until the job ends: an attempt that starts again reads it from the start.

use std::convert::Infallible;
use std::fs::File;
use std::io::{ErrorKind, IsTerminal, Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_client::Client;
use berth_proto::from_status;
use berth_proto::v1::input_client::InputClient;
use berth_proto::v1::{InputPiece, LogStream, LogsRequest};
use berth_types::{ErrorKind as Kind, JobId};
use futures_util::stream;
use tokio::sync::watch;
use tonic::Code;

use crate::console::note;

/// Largest piece.
const PIECE_BYTES: u64 = 64 << 10;
/// How far a pipe is read ahead of what the job has taken: it may never end.
const AHEAD_BYTES: u64 = 64 << 20;
/// How often a job is looked at that has not started, at first and at most; and one that has got all.
const LOOK: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
const LOOK_AGAIN: Duration = Duration::from_secs(5);
/// Trouble that lasts so long is told.
const PATIENCE: Duration = Duration::from_secs(3);
/// A node that does not take a connection by then cannot be reached.
const CONNECT: Duration = Duration::from_secs(5);

/// What there is of the input so far.
#[derive(Clone, Copy, Debug, Default)]
struct End {
    bytes: u64,
    /// Nothing follows.
    is_last: bool,
}

/// The input, from where it stood when `berth run` was called.
pub(super) struct Source {
    file: File,
    start: u64,
    end: watch::Receiver<End>,
    taken: Arc<AtomicU64>,
}

impl Source {
    /// Standard input, if somebody may have something to say there.
    pub(super) fn open() -> std::io::Result<Option<Self>> {
        let stdin = std::io::stdin();
        let mut file = File::from(stdin.as_fd().try_clone_to_owned()?);
        let kind = file.metadata()?.file_type();
        if kind.is_file() {
            return Self::of_file(file);
        }
        let is_ours = match stdin.is_terminal() {
            // A job of the shell that runs in the background would be stopped for reading.
            true => {
                let foreground = rustix::termios::tcgetpgrp(&stdin);
                foreground.is_ok_and(|group| group == rustix::process::getpgrp())
            }
            false => kind.is_fifo() || kind.is_socket(),
        };
        if !is_ours {
            return Ok(None);
        }
        let kept = tempfile::tempfile()?;
        let copy = kept.try_clone()?;
        let taken = Arc::new(AtomicU64::new(0));
        let (tell, end) = watch::channel(End::default());
        let read_by = Arc::clone(&taken);
        // It may wait in a read for ever, and ends with the process.
        std::thread::spawn(move || {
            if let Err(error) = keep(&mut file, copy, &tell, &read_by) {
                note(&format!("standard input cannot be read any more: {error}"));
            }
        });
        Ok(Some(Self {
            file: kept,
            start: 0,
            end,
            taken,
        }))
    }

    /// A file is read where it lies, and not used up: in a loop of a shell it is the loop's.
    fn of_file(mut file: File) -> std::io::Result<Option<Self>> {
        let start = file.stream_position()?;
        let bytes = file.metadata()?.len().saturating_sub(start);
        let is_last = true;
        let (_, end) = watch::channel(End { bytes, is_last });
        Ok((bytes > 0).then_some(Self {
            file,
            start,
            end,
            taken: Arc::default(),
        }))
    }

    /// The piece from `offset` on, once there is one.
    async fn piece(&self, secret: &str, offset: u64) -> std::io::Result<InputPiece> {
        let mut end = self.end.clone();
        let wanted = |end: &End| end.bytes > offset || end.is_last;
        let seen = end.wait_for(wanted).await.map(|end| *end);
        let end = seen.map_err(|_| std::io::Error::from(ErrorKind::UnexpectedEof))?;
        let length = (end.bytes - offset).min(PIECE_BYTES);
        let mut data = vec![0; usize::try_from(length).unwrap_or(0)];
        self.file.read_exact_at(&mut data, self.start + offset)?;
        self.taken.fetch_max(offset + length, Ordering::Relaxed);
        Ok(InputPiece {
            secret: secret.to_owned(),
            offset,
            data: data.into(),
            last: end.is_last && offset + length == end.bytes,
        })
    }
}

/// Copies a pipe or a terminal into a file, to its end.
fn keep(
    from: &mut File,
    mut to: File,
    end: &watch::Sender<End>,
    taken: &AtomicU64,
) -> std::io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES as usize];
    let mut bytes = 0;
    loop {
        while bytes > taken.load(Ordering::Relaxed) + AHEAD_BYTES {
            std::thread::sleep(LOOK.0);
        }
        let read = match from.read(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            read => read?,
        };
        to.write_all(&buffer[..read])?;
        bytes += read as u64;
        let is_last = read == 0;
        end.send_replace(End { bytes, is_last });
        if is_last {
            return Ok(());
        }
    }
}

/// Where an attempt takes its input.
struct Place {
    attempt: u32,
    node: String,
    address: String,
    secret: String,
}

/// Why input does not arrive.
enum Trouble {
    /// It may do so later.
    NotNow(String),
    /// It never will.
    Never(String),
}

/// Passes the input on to each attempt of the job, for as long as it is polled.
pub(super) async fn pass_on(client: &Client, id: JobId, source: &Source) -> Infallible {
    let (mut done, mut told, mut pause) = (0, false, LOOK.0);
    let mut in_vain_since: Option<Instant> = None;
    loop {
        let sent = match place(client, id).await {
            Ok(Some(place)) if place.attempt > done => {
                let sent = send(client, &place, source).await;
                if sent.is_ok() {
                    done = place.attempt;
                }
                sent
            }
            Ok(_) => Ok(()),
            Err(trouble) => Err(trouble),
        };
        match sent {
            Ok(()) => in_vain_since = None,
            Err(Trouble::NotNow(what)) => {
                // A job that ends takes its input's place along, a little before it is known to be over.
                let since = in_vain_since.get_or_insert_with(Instant::now);
                if !told && since.elapsed() >= PATIENCE {
                    told = true;
                    note(&format!("standard input is not passed on yet: {what}"));
                }
            }
            Err(Trouble::Never(what)) => {
                note(&format!("standard input is not passed on: {what}"));
                return std::future::pending().await;
            }
        }
        tokio::time::sleep(if done > 0 { LOOK_AGAIN } else { pause }).await;
        pause = (pause * 5 / 4).min(LOOK.1);
    }
}

/// Where the newest attempt takes its input; `None` if it does not do so yet.
async fn place(client: &Client, id: JobId) -> Result<Option<Place>, Trouble> {
    let request = LogsRequest {
        job: id.0,
        attempt: None,
        rank: 0,
        stream: LogStream::Input.into(),
        follow: false,
        tail_bytes: None,
        offset: 0,
    };
    let mut chunks = match client.logs(&request).await {
        Ok(chunks) => chunks,
        Err(berth_client::Error::Api(error)) if error.kind == Kind::InvalidArgument => {
            let what = "the cluster's masters are older than this `berth`; upgrade them, or put the input into a file";
            return Err(Trouble::Never(what.to_owned()));
        }
        // It has not started, or is over.
        Err(_) => return Ok(None),
    };
    let (mut source, mut text) = (None, Vec::new());
    while let Ok(Some(chunk)) = chunks.message().await {
        source = chunk.source.or(source);
        if !chunk.data.is_empty() && chunk.stream != i32::from(LogStream::Input) {
            let what = "the node's agent is older than this `berth`; upgrade it, or put the input into a file";
            return Err(Trouble::Never(what.to_owned()));
        }
        text.extend_from_slice(&chunk.data);
    }
    let text = String::from_utf8_lossy(&text);
    Ok(source.and_then(|source| {
        let (address, secret) = text.strip_suffix('\n')?.split_once(' ')?;
        Some(Place {
            attempt: source.attempt,
            node: source.node_name,
            address: address.to_owned(),
            secret: secret.to_owned(),
        })
    }))
}

/// Sends all there is, and will be, to one attempt.
async fn send(client: &Client, place: &Place, source: &Source) -> Result<(), Trouble> {
    let Place { node, address, .. } = place;
    let dialler = client.dialler();
    let channel = dialler.connect_node(node, address, CONNECT).await;
    let channel = channel.map_err(|error| {
        let why = berth_tls::why(&error);
        Trouble::NotNow(format!(
            "node {node} cannot be reached at {address} ({why}); is a firewall between?"
        ))
    })?;
    // The call wants a stream that borrows nothing.
    let (pieces, stream) = tokio::sync::mpsc::channel::<InputPiece>(1);
    let feed = async move {
        // Dropped at the end of this, which ends the call.
        let pieces = pieces;
        let mut offset = 0;
        loop {
            let piece = source.piece(&place.secret, offset).await?;
            let is_last = piece.last;
            offset += piece.data.len() as u64;
            if pieces.send(piece).await.is_err() || is_last {
                return Ok::<(), std::io::Error>(());
            }
        }
    };
    let stream = stream::unfold(stream, |mut stream| async move {
        let piece = stream.recv().await?;
        Some((piece, stream))
    });
    let mut input = InputClient::new(channel);
    let call = input.write(stream);
    tokio::pin!(call, feed);
    let answer = tokio::select! {
        answer = &mut call => answer,
        fed = &mut feed => match fed {
            Ok(()) => call.await,
            Err(error) => return Err(Trouble::Never(error.to_string())),
        },
    };
    match answer {
        Ok(_) => Ok(()),
        // The program does not want more.
        Err(status) if status.code() == Code::Aborted => Ok(()),
        Err(status) => Err(Trouble::NotNow(from_status(&status).to_string())),
    }
}
