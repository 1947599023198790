//! Runs the external programs that fill the cache, under a cache account and in a temporary directory.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use berth_agent_core::PrepareError;
use berth_types::UnixAccount;
use rustix::process::{Pid, Signal, kill_process_group};

use super::NodeCache;
use super::store::disk_error;
use crate::cgroup::enter::kill_on_parent_exit;
use crate::exec_setup::ExecSetup;
use crate::health::hooks::output_tail;
use crate::task::directories;

/// Environment variables that the programs inherit, matched case-insensitively.
const INHERITED_ENV: [&str; 6] = [
    "PATH",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];
const OUTPUT_TAIL_BYTES: u64 = 1 << 20;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

type AbortCheck<'a> = &'a dyn Fn() -> Result<(), PrepareError>;

impl NodeCache {
    /// A command whose home and temporary files are in `scratch`.
    pub(super) fn command(program: impl AsRef<std::ffi::OsStr>, scratch: &Path) -> Command {
        let inherited = std::env::vars_os().filter(|(name, _)| {
            INHERITED_ENV
                .iter()
                .any(|allowed| name.eq_ignore_ascii_case(allowed))
        });
        let mut command = Command::new(program);
        command
            .env_clear()
            .envs(inherited)
            .env("HOME", scratch)
            .env("TMPDIR", scratch);
        command
    }

    /// Runs `command` under the pull account with `input` on stdin, and returns its stdout.
    pub(super) fn run_as_puller(
        &self,
        command: Command,
        scratch: &Path,
        input: &str,
    ) -> Result<String, PrepareError> {
        let account = self.pull_account.as_ref();
        self.run_as(account, command, scratch, input, &|| Ok(()))
    }

    /// Gives `scratch` to `account`, runs `command` under that account, and returns its stdout. Kills the command as
    /// soon as `check` fails.
    pub(super) fn run_as(
        &self,
        account: Option<&UnixAccount>,
        mut command: Command,
        scratch: &Path,
        input: &str,
        check: AbortCheck<'_>,
    ) -> Result<String, PrepareError> {
        let name = Path::new(command.get_program())
            .file_name()
            .unwrap_or_default()
            .display()
            .to_string();
        let mut start = || {
            let mut stdin = tempfile::tempfile_in(scratch)?;
            let stdout = tempfile::tempfile_in(scratch)?;
            let stderr = tempfile::tempfile_in(scratch)?;
            stdin.write_all(input.as_bytes())?;
            stdin.rewind()?;
            directories::create_owned(scratch, account)?;
            command
                .stdin(stdin)
                .stdout(stdout.try_clone()?)
                .stderr(stderr.try_clone()?)
                .process_group(0);
            kill_on_parent_exit(&mut command);
            ExecSetup {
                work_dir: scratch.display().to_string(),
                ..ExecSetup::for_account(account)
            }
            .apply(&mut command)?;
            io::Result::Ok((command.spawn()?, stdout, stderr))
        };
        let (mut child, stdout, stderr) = start()
            .map_err(|error| PrepareError::node_error(format!("cannot run {name}: {error}")))?;

        let status = self.supervise(&mut child, check);
        // Kill leftover children, which could still be writing.
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let _ = child.wait();

        let status = status.map_err(|error| error.with_subject(&name))?;
        if !status.success() {
            let errors = output_tail(&read_tail(stderr).map_err(disk_error)?);
            return Err(PrepareError::job_error(format!(
                "{name} failed ({status}): {errors}"
            )));
        }
        Ok(String::from_utf8_lossy(&read_tail(stdout).map_err(disk_error)?).into_owned())
    }

    /// Waits for the child to exit, meanwhile running `check` and making room on the disk.
    fn supervise(
        &self,
        child: &mut Child,
        check: AbortCheck<'_>,
    ) -> Result<ExitStatus, PrepareError> {
        let started = Instant::now();
        let mut next_check = started;
        while started.elapsed() < self.config.timeout {
            if let Some(status) = child.try_wait().map_err(PrepareError::node_error)? {
                return Ok(status);
            }
            let now = Instant::now();
            if now >= next_check {
                check()?;
                // A check may walk millions of files, so spend at most 5 % of the time on checks.
                next_check = now + now.elapsed() * 20;
            }
            // The download's size is not known in advance, so just restore the disk's reserve as it grows.
            self.store.evict_to_fit(0, 0)?;
            // Poll quickly at first, so that short commands are not delayed.
            let pause = (started.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
            std::thread::sleep(pause);
        }
        Err(PrepareError::job_error(format!(
            "took longer than {} (`store.timeout`)",
            humantime::format_duration(self.config.timeout)
        )))
    }
}

pub(crate) fn read_tail(mut file: File) -> io::Result<Vec<u8>> {
    let start = file.metadata()?.len().saturating_sub(OUTPUT_TAIL_BYTES);
    file.seek(SeekFrom::Start(start))?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail)?;
    Ok(tail)
}
