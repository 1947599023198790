//! The node's side of `berth ssh`.
//!
//! ```text
//! step host --stdin, stdout--> relay, one per connection --Unix socket--> server, one per task
//! ```
//! A step's container ends with the step, and takes its processes or their files along. So the first relay starts a
//! server that lasts until the task's processes are killed. All connections share its container, and find there what
//! earlier ones left running.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use berth_agent_protocol::step::{CHUNK_BYTES, SSH_SEED_BYTES};
use berth_host::terminal;
use berth_ssh::{HostKey, ServerOptions};
use tokio::io::AsyncReadExt;
use tokio::net::UnixListener;

use super::connection::is_trusted;
use crate::keeper::orphans::TASK_DIR_VARIABLE;
use crate::launch::container::{CONTAINER_VARIABLE, ContainerSpec};
use crate::launch::host_libc;

const SOCKET_FILE: &str = ".ssh.sock";
/// The server's standard error. It is locked for as long as the server starts or runs.
const LOG_FILE: &str = ".ssh.log";
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Holds the lock, which is its standard input, because container runtimes do not keep descriptors open.
const HOLD_LOCK_SCRIPT: &str = r#""$@" < /dev/null; exit"#;
const TMUX_DIR_VARIABLE: &str = "TMUX_TMPDIR";
/// Leaves room for `/tmux-UID/default` in a socket's address.
const MAX_TMUX_DIR_BYTES: usize = 83;

fn task_dir() -> Result<PathBuf> {
    let dir = std::env::var_os(TASK_DIR_VARIABLE).context("this runs only inside a task")?;
    Ok(dir.into())
}

/// The directory's own path may be too long for a socket.
fn socket_path(task_dir: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET_FILE}", task_dir.as_raw_fd())
}

/// Connects standard input and output to the task's server, until that closes the connection.
pub fn relay() -> Result<()> {
    let from_server = connect(&task_dir()?)?;
    let to_server = from_server.try_clone()?;
    std::thread::spawn(move || {
        copy(io::stdin(), &to_server);
        // The server may have closed first.
        let _ = to_server.shutdown(Shutdown::Write);
    });
    copy(from_server, io::stdout());
    Ok(())
}

/// Copies until either side closes. `io::copy` would leave data in the buffer of standard output.
fn copy(mut reader: impl Read, mut writer: impl Write) {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(bytes @ 1..) = reader.read(&mut chunk) {
        if writer.write_all(&chunk[..bytes]).is_err() || writer.flush().is_err() {
            return;
        }
    }
}

/// Starts the server if there is none. The wait has no deadline, since unpacking an image can take minutes.
fn connect(task_dir: &Path) -> Result<UnixStream> {
    let dir = File::open(task_dir).context("open the task's directory")?;
    let log = task_dir.join(LOG_FILE);
    let mut has_started = false;
    loop {
        if let Ok(stream) = UnixStream::connect(socket_path(&dir)) {
            return Ok(stream);
        }
        let lock = File::options().create(true).append(true).open(&log);
        let lock = lock.with_context(|| format!("open {}", log.display()))?;
        match lock.try_lock() {
            Ok(()) if has_started => {
                let output = std::fs::read_to_string(&log).unwrap_or_default();
                bail!("the job's ssh server did not start: {}", output.trim());
            }
            Ok(()) => {
                start_server(lock, &log).context("start the job's ssh server")?;
                has_started = true;
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(RETRY_INTERVAL),
            Err(TryLockError::Error(error)) => bail!("cannot lock {}: {error}", log.display()),
        }
    }
}

/// Gives the task its own tmux server. The account's would open windows in another job, or outside of any.
fn server_env() -> BTreeMap<String, String> {
    // The step host has dropped the variables that are not text.
    let mut env: BTreeMap<String, String> = std::env::vars().collect();
    if let Ok(dir) = std::env::var(TASK_DIR_VARIABLE)
        && dir.len() <= MAX_TMUX_DIR_BYTES
    {
        env.insert(TMUX_DIR_VARIABLE.to_owned(), dir);
    }
    env
}

fn start_server(lock: File, log: &Path) -> Result<()> {
    let program = std::env::current_exe()?;
    let env = server_env();
    let mut command = Command::new("/bin/sh");
    command.args(["-c", HOLD_LOCK_SCRIPT, "berth"]);
    if let Ok(json) = std::env::var(CONTAINER_VARIABLE) {
        let mut container: ContainerSpec = serde_json::from_str(&json)?;
        let mut server = host_libc::mount_agent(&program, &mut container.mounts);
        server.push("ssh-server".to_owned());
        let work_dir = std::env::current_dir()?.display().to_string();
        let has_tty = false;
        let (args, env) = container.wrap(&server, env, &work_dir, has_tty, None);
        command.args(args).env_clear().envs(env);
    } else {
        command.arg(program).arg("ssh-server").envs(env);
    }
    command
        .stdin(lock)
        .stdout(Stdio::null())
        .stderr(File::create(log)?);
    // The step host signals the relay's process group when the connection ends.
    let has_terminal = false;
    terminal::start_new_session(&mut command, has_terminal);
    command.spawn()?;
    Ok(())
}

/// Serves the task's relays until it is killed.
pub fn serve() -> Result<()> {
    let dir = File::open(task_dir()?).context("open the task's directory")?;
    let socket = socket_path(&dir);
    // A server that was killed leaves its socket.
    let _ = std::fs::remove_file(&socket);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(listen(&socket))
}

async fn listen(socket: &str) -> Result<()> {
    let listener = UnixListener::bind(socket).context("listen in the task's directory")?;
    loop {
        match listener.accept().await {
            Ok((stream, _)) if is_trusted(&stream) => {
                tokio::spawn(serve_connection(stream));
            }
            Ok(_) => {}
            // Running out of descriptors must not end the other connections.
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn serve_connection(mut stream: tokio::net::UnixStream) {
    let mut seed = [0; SSH_SEED_BYTES];
    if stream.read_exact(&mut seed).await.is_err() {
        return;
    }
    let host_key = HostKey::from_seed(seed);
    if let Err(error) = berth_ssh::serve(stream, ServerOptions { host_key }).await {
        tracing::debug!(%error, "an ssh connection has failed");
    }
}
