//! `berth-agent keeper-stop`: stops a node's keeper and all its tasks.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::keeper::journal::KeeperJournal;
use crate::keeper::orphans;
use crate::keeper::protocol::{self, PROTOCOL_VERSION, Reply, Request};
use crate::keeper::server::{KeeperError, acquire_lock};
use crate::layout::DataLayout;

/// How long after SIGKILL the keeper may take to confirm that all tasks are gone.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeeperStopOutcome {
    /// A keeper and its tasks were stopped.
    Keeper,
    /// No keeper was running. Holds the number of leftover task processes that were killed.
    Orphans(usize),
}

/// Stops this data directory's keeper and its tasks, with SIGTERM and then SIGKILL after `grace`. If no keeper is
/// running, kills what a dead one left behind.
///
/// # Errors
/// Fails if the keeper does not answer in time, or processes do not exit.
pub fn stop(root: &Path, grace: Duration) -> Result<KeeperStopOutcome, KeeperError> {
    let root = root
        .canonicalize()
        .map_err(KeeperError::io(format!("find {}", root.display())))?;
    let layout = DataLayout::new(root);
    match acquire_lock(&layout) {
        Ok(lock) => {
            let (journal, tasks) = KeeperJournal::open(&layout.keeper_journal())?;
            let killed = orphans::kill_survivors(&layout.tasks_dir(), &tasks)
                .map_err(KeeperError::Survivors)?;
            drop((journal, lock));
            Ok(KeeperStopOutcome::Orphans(killed))
        }
        Err(KeeperError::AlreadyRunning(_)) => {
            shut_down(&layout, grace)?;
            Ok(KeeperStopOutcome::Keeper)
        }
        Err(error) => Err(error),
    }
}

fn shut_down(layout: &DataLayout, grace: Duration) -> Result<(), KeeperError> {
    let socket = layout.keeper_socket();
    let action = format!("stop the keeper at {}", socket.display());
    let mut stream = request_shutdown(&socket, grace).map_err(KeeperError::io(&action))?;
    let deadline = Instant::now() + grace + STOP_TIMEOUT;
    wait_until_stopped(&mut stream, deadline).map_err(KeeperError::io(&action))?;
    wait_for_lock(layout, deadline)
}

fn request_shutdown(socket: &Path, grace: Duration) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket)?;
    let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
    let mut bytes = Vec::new();
    let version = PROTOCOL_VERSION;
    // Every version of the keeper understands the fixed layout.
    for request in [Request::Hello { version }, Request::Shutdown { grace_ms }] {
        protocol::encode(&request, berth_codec::RecordLayout::Fixed, &mut bytes)
            .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
    }
    stream.write_all(&bytes)?;
    stream.set_read_timeout(Some(grace + STOP_TIMEOUT))?;
    Ok(stream)
}

/// Reads replies until the keeper reports that it has stopped, or closes the connection.
fn wait_until_stopped(stream: &mut UnixStream, deadline: Instant) -> io::Result<()> {
    let mut input = Vec::new();
    let mut chunk = [0; 16 << 10];
    while Instant::now() < deadline {
        match stream.read(&mut chunk) {
            Ok(0) => return Ok(()),
            Ok(length) => input.extend_from_slice(&chunk[..length]),
            // The keeper closes without replying if the reply does not fit the socket. Its lock shows whether it has
            // exited.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(()),
            Err(error) => return Err(error),
        }
        let mut offset = 0;
        while let Some(reply) = protocol::decode::<Reply>(&input, &mut offset)
            .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?
        {
            if reply == Reply::Stopped {
                return Ok(());
            }
        }
        input.drain(..offset);
    }
    Err(ErrorKind::TimedOut.into())
}

/// The keeper is gone once its lock is free.
fn wait_for_lock(layout: &DataLayout, deadline: Instant) -> Result<(), KeeperError> {
    loop {
        match acquire_lock(layout) {
            Ok(_) => return Ok(()),
            Err(KeeperError::AlreadyRunning(_)) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(5));
            }
            Err(error) => return Err(error),
        }
    }
}
