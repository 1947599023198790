//! The programs that fill the store, run under the store's account in a directory of their own.

use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use berth_agent_core::PrepareFault;
use berth_types::Account;
use rustix::process::{Pid, Signal, kill_process_group};

use super::NodeCache;
use super::store::of_disk;
use crate::cgroup::enter::die_with_us;
use crate::exec_setup::Entry;
use crate::health::hooks::last_words;
use crate::task::directories;

/// What they inherit, in either case.
const INHERITED: [&str; 6] = [
    "PATH",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];
/// Kept of the end of what they print.
const KEPT_BYTES: u64 = 1 << 20;

type Check<'a> = &'a dyn Fn() -> Result<(), PrepareFault>;

impl NodeCache {
    /// A command whose home and temporary files are in `scratch`.
    pub(super) fn command(program: impl AsRef<std::ffi::OsStr>, scratch: &Path) -> Command {
        let inherited = std::env::vars_os()
            .filter(|(name, _)| INHERITED.iter().any(|own| name.eq_ignore_ascii_case(own)));
        let mut command = Command::new(program);
        command
            .env_clear()
            .envs(inherited)
            .env("HOME", scratch)
            .env("TMPDIR", scratch);
        command
    }

    /// Hands `scratch` to it, runs it with this input, and returns its output.
    pub(super) fn run(
        &self,
        command: Command,
        scratch: &Path,
        input: &str,
    ) -> Result<String, PrepareFault> {
        self.run_as(self.puller.as_ref(), command, (scratch, input), &|| Ok(()))
    }

    /// The same under this account, for as long as `check` lets it.
    pub(super) fn run_as(
        &self,
        account: Option<&Account>,
        mut command: Command,
        (scratch, input): (&Path, &str),
        check: Check<'_>,
    ) -> Result<String, PrepareFault> {
        let name = Path::new(command.get_program())
            .file_name()
            .unwrap_or_default()
            .display()
            .to_string();
        let mut start = || {
            let [mut stdin, stdout, stderr] = [
                tempfile::tempfile_in(scratch)?,
                tempfile::tempfile_in(scratch)?,
                tempfile::tempfile_in(scratch)?,
            ];
            stdin
                .write_all(input.as_bytes())
                .and_then(|()| stdin.rewind())?;
            directories::give(scratch, account)?;
            command
                .stdin(stdin)
                .stdout(stdout.try_clone()?)
                .stderr(stderr.try_clone()?)
                .process_group(0);
            die_with_us(&mut command);
            Entry {
                work_dir: scratch.display().to_string(),
                ..Entry::of(account)
            }
            .apply(&mut command)?;
            std::io::Result::Ok((command.spawn()?, stdout, stderr))
        };
        let (mut child, stdout, stderr) = start()
            .map_err(|error| PrepareFault::of_node(format!("cannot run {name}: {error}")))?;
        let status = self.wait(&mut child, check);
        // Nothing of it may go on writing.
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let _ = child.wait();
        let read = |mut file: std::fs::File| {
            let mut told = Vec::new();
            file.seek(SeekFrom::Start(
                file.metadata()?.len().saturating_sub(KEPT_BYTES),
            ))?;
            file.read_to_end(&mut told).map(|_| told)
        };
        match status.map_err(|fault| fault.about(&name))? {
            status if status.success() => {
                Ok(String::from_utf8_lossy(&read(stdout).map_err(of_disk)?).into_owned())
            }
            status => Err(PrepareFault::of_job(format!(
                "{name} failed ({status}): {}",
                last_words(&read(stderr).map_err(of_disk)?)
            ))),
        }
    }

    fn wait(&self, child: &mut Child, check: Check<'_>) -> Result<ExitStatus, PrepareFault> {
        let began = Instant::now();
        let mut check_at = began;
        while began.elapsed() < self.keys.timeout {
            if let Some(status) = child.try_wait().map_err(PrepareFault::of_node)? {
                return Ok(status);
            }
            let now = Instant::now();
            if now >= check_at {
                check()?;
                // It may walk millions of files.
                check_at = now + now.elapsed() * 20;
            }
            // Nobody knows beforehand how much it brings.
            self.items.make_room(0, 0)?;
            std::thread::sleep(
                (began.elapsed() / 10).clamp(Duration::from_millis(2), Duration::from_millis(200)),
            );
        }
        Err(PrepareFault::of_job(format!(
            "took longer than {} (`store.timeout`)",
            humantime::format_duration(self.keys.timeout)
        )))
    }
}
