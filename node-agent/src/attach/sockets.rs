//! Connects to the socket of a step host, the process that runs a command inside a task. The host may still be
//! starting, and the socket's directory belongs to the task's account.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use crate::layout::INPUT_SOCKET;

/// How long a host may take until it listens.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial and maximum delay between attempts.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Connects to a step host that runs as `uid`.
pub(super) async fn connect_step(socket: PathBuf, uid: Option<u32>) -> io::Result<UnixStream> {
    let connect = move || StdUnixStream::connect(&socket);
    connect_with_retry(connect, uid, None).await
}

/// Connects to the host of a task's standard input; `None` if it has exited.
pub(super) async fn connect_stdin(
    task_dir: PathBuf,
    uid: Option<u32>,
) -> io::Result<Option<UnixStream>> {
    let connect = move || {
        // The directory's own path may be too long for a socket.
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = File::from(rustix::fs::open(&task_dir, flags, Mode::empty())?);
        let short = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string());
        StdUnixStream::connect(short.join(INPUT_SOCKET))
    };
    // A missing socket may yet appear, but one that refuses connections has outlived its host.
    match connect_with_retry(connect, uid, Some(ErrorKind::ConnectionRefused)).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(None),
        result => result.map(Some),
    }
}

/// Connects on a blocking thread and verifies the peer's uid, because a symlink in the account's directory may lead to
/// a hung disk or to another user's socket. Errors other than `fatal_kind` are retried until [`START_TIMEOUT`].
async fn connect_with_retry(
    connect: impl Fn() -> io::Result<StdUnixStream> + Clone + Send + 'static,
    uid: Option<u32>,
    fatal_kind: Option<ErrorKind>,
) -> io::Result<UnixStream> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut pause = MIN_RETRY_DELAY;
    let stream = loop {
        match crate::blocking::spawn(connect.clone()).await? {
            Ok(stream) => break stream,
            Err(error) if Some(error.kind()) == fatal_kind || Instant::now() >= deadline => {
                return Err(error);
            }
            Err(_) => sleep(pause).await,
        }
        pause = (pause * 5 / 4).min(MAX_RETRY_DELAY);
    };

    stream.set_nonblocking(true)?;
    let stream = UnixStream::from_std(stream)?;
    if let Some(uid) = uid
        && stream.peer_cred()?.uid() != uid
    {
        return Err(ErrorKind::PermissionDenied.into());
    }
    Ok(stream)
}
