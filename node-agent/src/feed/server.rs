//! The feeder: writes what `berth run` sends into the pipe that is its standard output.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use berth_proto::v1;
use berth_proto::v1::input_server::{Input, InputServer};
use berth_tls::{Dialler, NodeAcceptor};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe::Sender;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::Door;
use crate::layout::INPUT;

/// How long nobody may be there to send before the program reads an end.
const PATIENCE: Duration = Duration::from_secs(30);
/// How often that is looked at.
const LOOK: Duration = Duration::from_millis(500);

/// Feeds until all is there or nobody sends any more.
///
/// # Errors
/// If it cannot listen, or not say where.
pub fn serve(door: &Door) -> io::Result<()> {
    let pipe = take_output()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(feed(door, pipe))
}

/// The pipe, which must have no second end here: the program would never read an end.
fn take_output() -> io::Result<OwnedFd> {
    let pipe = io::stdout().as_fd().try_clone_to_owned()?;
    let null = File::options().write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    Ok(pipe)
}

async fn feed(door: &Door, pipe: OwnedFd) -> io::Result<()> {
    let (tls, ip) = match &door.tls_dir {
        Some(dir) => (Dialler::from_dir(dir), Ipv4Addr::UNSPECIFIED),
        None => (Ok(Dialler::plain()), Ipv4Addr::LOCALHOST),
    };
    let acceptor = NodeAcceptor::new(tls.map_err(io::Error::other)?).for_people();
    // An address of the other family listens on all of its own.
    let ip = match door.host.parse() {
        Ok(IpAddr::V6(host)) if host.is_loopback() => IpAddr::V6(host),
        Ok(IpAddr::V6(_)) => IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED),
        _ => IpAddr::V4(ip),
    };
    let listener = TcpListener::bind((ip, 0))?;
    let port = listener.local_addr()?.port();
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let feeder = Feeder(Arc::new(Feeding {
        secret: secret()?,
        pipe: Mutex::new(Pipe {
            end: Some(Sender::from_owned_fd(pipe)?),
            taken: 0,
        }),
        callers: AtomicUsize::new(0),
    }));
    let feeding = Arc::clone(&feeder.0);
    tell(&door.host, port, &feeding.secret)?;
    let server = tonic::transport::Server::builder()
        .add_service(InputServer::new(feeder))
        .serve_with_incoming(acceptor.incoming(listener));
    tokio::select! {
        served = server => served.map_err(io::Error::other),
        () = feeding.done() => Ok(()),
    }
}

/// Writes down where it listens, for those who may read the task's output.
fn tell(host: &str, port: u16, secret: &str) -> io::Result<()> {
    let host = match host.contains(':') {
        true => format!("[{host}]"),
        false => host.to_owned(),
    };
    let dir = std::env::var_os("BERTH_TASK_DIR").unwrap_or_default();
    // The directory may be a user's while this process is root, so no link is followed.
    let mut file = File::options()
        .create_new(true)
        .write(true)
        .mode(0o600)
        .open(Path::new(&dir).join(INPUT))?;
    std::os::unix::fs::fchown(&file, Some(Path::new(&dir).metadata()?.uid()), None)?;
    file.write_all(format!("{host}:{port} {secret}\n").as_bytes())
}

fn secret() -> io::Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

struct Feeder(Arc<Feeding>);

struct Feeding {
    secret: String,
    pipe: Mutex<Pipe>,
    /// Calls that are open.
    callers: AtomicUsize,
}

struct Pipe {
    /// Dropped so that the program reads an end.
    end: Option<Sender>,
    taken: u64,
}

/// Counts a call while it is open.
struct Caller<'a>(&'a AtomicUsize);

impl<'a> Caller<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Feeding {
    /// Returns once the program has read an end, or will never get more.
    async fn done(&self) {
        let mut alone = Duration::ZERO;
        loop {
            tokio::time::sleep(LOOK).await;
            if self.callers.load(Ordering::Relaxed) > 0 {
                alone = Duration::ZERO;
                continue;
            }
            let mut pipe = self.pipe.lock().await;
            alone += LOOK;
            if pipe.end.is_none() {
                // The last answer may still be on its way.
                tokio::time::sleep(LOOK).await;
                return;
            }
            if alone >= PATIENCE {
                let taken = pipe.taken;
                tracing::warn!(
                    taken,
                    "`berth run` sends no more standard input: the program reads an end here"
                );
                pipe.end = None;
                return;
            }
        }
    }

    async fn take(&self, piece: &v1::InputPiece) -> Result<u64, Status> {
        let mut pipe = self.pipe.lock().await;
        let Some(known) = pipe.taken.checked_sub(piece.offset) else {
            let what = format!("a piece from {} on, after {}", piece.offset, pipe.taken);
            return Err(Status::out_of_range(what));
        };
        let known = usize::try_from(known).unwrap_or(usize::MAX);
        let mut data = piece.data.get(known..).unwrap_or_default();
        while !data.is_empty() {
            let Some(end) = &mut pipe.end else {
                return Err(Status::aborted("the program has closed its standard input"));
            };
            // Counted at once: the call may be dropped at any `await`.
            match end.write(data).await {
                Ok(written) => {
                    data = &data[written..];
                    pipe.taken += written as u64;
                }
                Err(_) => pipe.end = None,
            }
        }
        if piece.last {
            pipe.end = None;
        }
        Ok(pipe.taken)
    }
}

#[tonic::async_trait]
impl Input for Feeder {
    async fn write(
        &self,
        request: Request<Streaming<v1::InputPiece>>,
    ) -> Result<Response<v1::InputTaken>, Status> {
        let mut pieces = request.into_inner();
        let mut caller = None;
        let mut bytes = 0;
        while let Some(piece) = pieces.message().await? {
            if caller.is_none() {
                if piece.secret != self.0.secret {
                    return Err(Status::permission_denied("this is no call for this task"));
                }
                caller = Some(Caller::new(&self.0.callers));
            }
            bytes = self.0.take(&piece).await?;
        }
        Ok(Response::new(v1::InputTaken { bytes }))
    }
}
