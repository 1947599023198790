//! The agent's client for the keeper: connects to it or starts it, sends requests and receives replies.

use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_codec::RecordLayout::Fixed;
use berth_types::TaskIsolation;
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use crate::clock;
use crate::keeper::confinement::{self, CgroupMode};
use crate::keeper::protocol::{
    self, FrameError, KeeperTaskStatus, OLDEST_VERSION, PROTOCOL_VERSION, Reply, Request,
};
use crate::layout::DataLayout;

/// How long a new keeper may take to answer. It may first have to kill the tasks of a dead predecessor.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const RESTART_DELAY: Duration = Duration::from_millis(50);
const READ_BYTES: usize = 64 << 10;
/// The first protocol version with `SpawnWithin`.
const LIMITS_SINCE: u32 = 2;
/// The first protocol version with `LeaseUntil`.
const LEASE_UNTIL_SINCE: u32 = 3;
/// The first protocol version with steps.
const STEPS_SINCE: u32 = 4;
/// The first protocol version in which the keeper can switch accounts.
const EXEC_SETUP_SINCE: u32 = 5;
/// Batches of replies that may wait for the agent's loop.
const REPLY_QUEUE_LEN: usize = 64;

/// A failure to start the keeper or to talk to it.
#[derive(Debug, Error)]
pub enum KeeperClientError {
    #[error("the keeper cannot be started from {program}")]
    Start {
        program: String,
        #[source]
        source: std::io::Error,
    },
    #[error("the keeper ended at once ({status}); see {log}")]
    ExitedEarly {
        status: String,
        /// Path of the keeper's log.
        log: String,
    },
    #[error("the keeper does not answer; see {log}")]
    Unresponsive {
        /// Path of the keeper's log.
        log: String,
    },
    #[error("the connection to the keeper broke")]
    Io(#[from] std::io::Error),
    #[error(
        "the keeper speaks protocol {keeper_version}, this agent {PROTOCOL_VERSION}: finish its tasks with the old version first"
    )]
    VersionMismatch { keeper_version: u32 },
    #[error("the keeper's answer cannot be read")]
    Frame(#[from] FrameError),
}

/// A connection to a keeper.
#[derive(Debug)]
pub struct KeeperClient {
    /// A random ID that the keeper picks when it starts.
    pub incarnation: u64,
    pub pid: u32,
    /// The keeper's tasks at the time of connecting.
    pub tasks: Vec<KeeperTaskStatus>,
    pub isolation: TaskIsolation,
    /// The name of the parent of the task cgroups; empty if there is none.
    pub parent_cgroup: String,
    /// The keeper's protocol version, which is older than the agent's if the keeper has outlived an upgrade.
    version: u32,
    requests: mpsc::UnboundedSender<Vec<u8>>,
    /// Replies in order, in batches; closed when the connection is gone.
    pub replies: mpsc::Receiver<Vec<Reply>>,
    /// The process, if this agent started it; reaped when it ends.
    pub child: Option<Child>,
}

impl KeeperClient {
    /// Connects to this data directory's keeper, starting one from `program` if none is running. `cgroup_mode` applies
    /// only to a new keeper.
    pub async fn connect_or_start(
        layout: &DataLayout,
        program: &Path,
        cgroup_mode: &CgroupMode,
    ) -> Result<Self, KeeperClientError> {
        // Try a dedicated systemd scope first, if available. Retries do without.
        let mut use_scope =
            *cgroup_mode == CgroupMode::Delegated && confinement::can_create_scope();
        let deadline = Instant::now() + START_TIMEOUT;
        // Stop restarting halfway, so that a keeper that keeps exiting is reported as such, and not as unresponsive.
        let restart_deadline = deadline - START_TIMEOUT / 2;
        let log = layout.keeper_log().display().to_string();
        let mut child = None;
        loop {
            match UnixStream::connect(layout.keeper_socket()).await {
                Ok(stream) => {
                    let result = timeout_at(deadline, handshake(stream)).await;
                    let mut client =
                        result.map_err(|_| KeeperClientError::Unresponsive { log })??;
                    client.child = child;
                    return Ok(client);
                }
                Err(e)
                    if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {}
                Err(e) => return Err(e.into()),
            }

            match &mut child {
                None => {
                    child = Some(start_keeper(layout, program, cgroup_mode, use_scope)?);
                    use_scope = false;
                }
                Some(running) => {
                    if let Some(status) = running.try_wait()? {
                        // Another keeper may just be coming up or going down: its lock decides.
                        sleep(RESTART_DELAY).await;
                        child = None;
                        if Instant::now() >= restart_deadline {
                            let status = status.to_string();
                            return Err(KeeperClientError::ExitedEarly { status, log });
                        }
                    }
                }
            }
            if Instant::now() >= deadline {
                return Err(KeeperClientError::Unresponsive { log });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the keeper understands `SpawnBeside`.
    pub fn supports_steps(&self) -> bool {
        self.version >= STEPS_SINCE
    }

    /// Whether the keeper applies the `entry` field of a `SpawnRequest`.
    pub fn supports_exec_setup(&self) -> bool {
        self.version >= EXEC_SETUP_SINCE
    }

    /// Queues requests in order. They are lost if the connection is down, in which case [`Self::replies`] closes.
    ///
    /// # Errors
    /// Fails if a request is too large for a frame.
    pub fn send(&self, requests: &[Request]) -> Result<(), FrameError> {
        let layout = protocol::layout_for_version(self.version);
        let mut bytes = Vec::new();
        for request in requests {
            // Translate the requests that an older keeper does not know.
            match request {
                Request::SpawnWithin { spawn, .. } if self.version < LIMITS_SINCE => {
                    protocol::encode(&Request::Spawn(spawn.clone()), layout, &mut bytes)?;
                }
                Request::LeaseUntil { boot_ms } if self.version < LEASE_UNTIL_SINCE => {
                    let ms = boot_ms.saturating_sub(clock::boot_ms());
                    protocol::encode(&Request::Lease { ms }, layout, &mut bytes)?;
                }
                request => protocol::encode(request, layout, &mut bytes)?,
            }
        }
        let _ = self.requests.send(bytes);
        Ok(())
    }
}

/// Starts a keeper that does not end with this process: no shared session, nothing inherited but its log.
fn start_keeper(
    layout: &DataLayout,
    program: &Path,
    cgroup_mode: &CgroupMode,
    use_scope: bool,
) -> Result<Child, KeeperClientError> {
    let failed = |source| KeeperClientError::Start {
        program: program.display().to_string(),
        source,
    };
    std::fs::create_dir_all(layout.keeper_dir()).map_err(failed)?;
    let log = std::fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(layout.keeper_log())
        .map_err(failed)?;
    let stdout = log.try_clone().map_err(failed)?;
    let mut command = if use_scope {
        confinement::command_in_scope(program)
    } else {
        let mut command = Command::new(program);
        command.arg0("berth-keeper");
        command
    };
    // The systemd notification variables are meant for the agent only.
    for name in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"] {
        command.env_remove(name);
    }
    command
        .arg("keeper")
        .arg("--dir")
        .arg(layout.root())
        .arg("--cgroup")
        .arg(cgroup_mode.to_string())
        .current_dir(layout.root())
        .stdin(Stdio::null())
        .stdout(stdout)
        .stderr(log)
        .spawn()
        .map_err(failed)
}

/// Exchanges versions with the keeper, and reads its state.
async fn handshake(stream: UnixStream) -> Result<KeeperClient, KeeperClientError> {
    let (mut reader, mut writer) = stream.into_split();
    send_hello(&mut writer).await?;

    let mut input = Vec::new();
    let mut hello = None;
    // These defaults apply to a keeper that is too old to report its isolation.
    let mut isolation = confinement::process_group_isolation("an old keeper");
    let mut parent_cgroup = String::new();
    let closed = || KeeperClientError::Io(ErrorKind::UnexpectedEof.into());
    let mut replies = Vec::new().into_iter();
    // The state ends the handshake. Any replies after it are left for the read loop.
    let tasks = loop {
        match replies.next() {
            Some(Reply::Hello {
                version,
                incarnation,
                pid,
            }) => hello = Some((version, incarnation, pid)),
            Some(Reply::Isolation {
                isolation: reported,
                group,
            }) => {
                isolation = reported;
                parent_cgroup = group;
            }
            Some(Reply::State { tasks }) => break tasks,
            Some(Reply::Spawned { .. } | Reply::Exited { .. } | Reply::Stopped) => {}
            None => {
                let batch = read_batch(&mut reader, &mut input).await?;
                replies = batch.ok_or_else(closed)?.into_iter();
            }
        }
    };
    let (version, incarnation, pid) = hello.ok_or_else(closed)?;
    if !(OLDEST_VERSION..=PROTOCOL_VERSION).contains(&version) {
        return Err(KeeperClientError::VersionMismatch {
            keeper_version: version,
        });
    }

    let (requests, outbox) = mpsc::unbounded_channel();
    let (inbox, batches) = mpsc::channel(REPLY_QUEUE_LEN);
    tokio::spawn(write_loop(writer, outbox));
    tokio::spawn(read_loop(reader, input, replies.collect(), inbox));
    Ok(KeeperClient {
        incarnation,
        pid,
        tasks,
        isolation,
        parent_cgroup,
        version,
        requests,
        replies: batches,
        child: None,
    })
}

/// Sends this agent's protocol version, and asks for the keeper's tasks.
async fn send_hello(writer: &mut OwnedWriteHalf) -> Result<(), KeeperClientError> {
    let version = PROTOCOL_VERSION;
    let mut bytes = Vec::new();
    // The keeper's version is not known yet, so use the layout that all versions read.
    protocol::encode(&Request::Hello { version }, Fixed, &mut bytes)?;
    protocol::encode(&Request::List, Fixed, &mut bytes)?;
    Ok(writer.write_all(&bytes).await?)
}

/// Reads until at least one complete reply has arrived. Returns `None` at EOF.
async fn read_batch(
    reader: &mut OwnedReadHalf,
    input: &mut Vec<u8>,
) -> Result<Option<Vec<Reply>>, KeeperClientError> {
    loop {
        input.reserve(READ_BYTES);
        if reader.read_buf(input).await? == 0 {
            return Ok(None);
        }
        let mut offset = 0;
        let mut replies = Vec::new();
        while let Some(reply) = protocol::decode(input, &mut offset)? {
            replies.push(reply);
        }
        input.drain(..offset);
        if !replies.is_empty() {
            return Ok(Some(replies));
        }
    }
}

/// Forwards `batch`, which was read during the handshake, and then all further replies.
async fn read_loop(
    mut reader: OwnedReadHalf,
    mut input: Vec<u8>,
    mut batch: Vec<Reply>,
    inbox: mpsc::Sender<Vec<Reply>>,
) {
    loop {
        if !batch.is_empty() && inbox.send(batch).await.is_err() {
            return;
        }
        match read_batch(&mut reader, &mut input).await {
            Ok(Some(replies)) => batch = replies,
            Ok(None) => return,
            Err(error) => {
                tracing::warn!(%error, "keeper");
                return;
            }
        }
    }
}

async fn write_loop(mut writer: OwnedWriteHalf, mut outbox: mpsc::UnboundedReceiver<Vec<u8>>) {
    while let Some(mut bytes) = outbox.recv().await {
        while let Ok(more) = outbox.try_recv() {
            bytes.extend(more);
        }
        if writer.write_all(&bytes).await.is_err() {
            // The reader sees the end of the connection.
            return;
        }
    }
}
