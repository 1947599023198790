//! Connecting to the socket of a step host, which may just be starting. It lies in a directory of the task's account.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use crate::layout::INPUT_SOCKET;

/// How long a host may take until it listens.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// First and longest pause between two tries.
const PAUSE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));

/// To a step of the account `uid`.
pub(super) async fn step(socket: PathBuf, uid: Option<u32>) -> io::Result<UnixStream> {
    let connect = move || std::os::unix::net::UnixStream::connect(&socket);
    reach(connect, uid, None).await
}

/// To the host of a task's standard input; `None` if that has ended.
pub(super) async fn input(task_dir: PathBuf, uid: Option<u32>) -> io::Result<Option<UnixStream>> {
    let connect = move || {
        // The directory's own path may be too long for a socket.
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = File::from(rustix::fs::open(&task_dir, flags, Mode::empty())?);
        let short = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string());
        std::os::unix::net::UnixStream::connect(short.join(INPUT_SOCKET))
    };
    match reach(connect, uid, Some(ErrorKind::ConnectionRefused)).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(None),
        reached => reached.map(Some),
    }
}

/// A link in the account's directory may lead to a disk that hangs, or to anybody's socket.
async fn reach(
    connect: impl Fn() -> io::Result<std::os::unix::net::UnixStream> + Clone + Send + 'static,
    uid: Option<u32>,
    lasting: Option<ErrorKind>,
) -> io::Result<UnixStream> {
    let (deadline, mut pause) = (Instant::now() + START_TIMEOUT, PAUSE.0);
    let stream = loop {
        match crate::blocking::spawn(connect.clone()).await? {
            Err(error) if Some(error.kind()) != lasting && Instant::now() < deadline => {}
            connected => break connected?,
        }
        sleep(pause).await;
        pause = (pause * 5 / 4).min(PAUSE.1);
    };
    stream.set_nonblocking(true)?;
    let stream = UnixStream::from_std(stream)?;
    match uid.is_none() || Some(stream.peer_cred()?.uid()) == uid {
        true => Ok(stream),
        false => Err(ErrorKind::PermissionDenied.into()),
    }
}
