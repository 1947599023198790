//! Starting one process, and saying clearly why it did not start.
//!
//! Without control groups, accounts and `fence`, everything here stays on std's `posix_spawn` path (absolute program, no hooks), which does
//! not copy the keeper's page tables.

use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitStatus};

use rustix::io::Errno;

use crate::cgroup::enter;
use crate::impersonate::acting;
use crate::keeper::protocol::{ExitRecord, SpawnRequest};
use crate::launch::shebang;

/// The shell's code for a program that is not there.
const NOT_FOUND: i32 = 127;
/// The shell's code for a program that cannot be run.
const NOT_EXECUTABLE: i32 = 126;

/// Starts the task in its own process group and returns its process id, or how its start ended. `procs` is the way into
/// its control group, if it has one.
pub fn spawn(
    request: &SpawnRequest,
    null: &File,
    procs: Option<File>,
    now_ms: u64,
) -> Result<u32, ExitRecord> {
    let node = |what: String| ExitRecord {
        code: -1,
        at_ms: now_ms,
        reason: what,
        node_fault: true,
        usage: None,
    };
    let stdin = null
        .try_clone()
        .map_err(|e| node(format!("no file for stdin: {e}")))?;
    let account = request
        .entry
        .as_ref()
        .and_then(|entry| entry.account.as_ref());
    let failed = |error| {
        acting(account, || not_started(request, &error, now_ms))
            .unwrap_or_else(|_| node(error.to_string()))
    };
    let mut command = command(request, procs, request.fence).map_err(failed)?;
    if request.entry.is_none() {
        let dir = Path::new(&request.task_dir);
        let log = |name: &str| {
            let path = dir.join(name);
            let open = || OpenOptions::new().create(true).append(true).open(&path);
            // As a rule the agent has made the directory.
            let file = open().or_else(|_| std::fs::create_dir_all(dir).and_then(|()| open()));
            file.map_err(|e| node(format!("cannot write {}: {e}", path.display())))
        };
        command
            .stdout(log("stdout.log")?)
            .stderr(log("stderr.log")?);
    }
    let child = command.stdin(stdin).process_group(0).spawn();
    child.map(|child| child.id()).map_err(failed)
}

/// When all tasks together run out of memory, the kernel kills the largest process. A task without a limit is to go before one that keeps
/// its own, as Kubernetes has it for best-effort pods.
pub(super) fn prefer_for_oom_kill(pid: u32) {
    // It may have ended already.
    let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "1000");
}

/// What tasks and steps have in common.
pub(super) fn command(
    request: &SpawnRequest,
    procs: Option<File>,
    fence: bool,
) -> Result<Command, Error> {
    let mut command = Command::new(&request.program);
    if let Some((name, args)) = request.args.split_first() {
        command.arg0(name).args(args);
    }
    command
        .env_clear()
        .envs(request.env.iter().map(|(k, v)| (k, v)));
    if let Some(procs) = procs {
        enter::before_exec(&mut command, procs);
    }
    if fence {
        enter::die_with_us(&mut command);
    }
    match &request.entry {
        Some(entry) => entry.apply(&mut command)?,
        None => _ = command.current_dir(&request.work_dir),
    }
    if Path::new(&request.program).ends_with(berth_types::slurm_job::SCRIPT_FILE) {
        berth_host::exec_with_pid(
            &mut command,
            &request.program,
            crate::exec_setup::script::TASK_PID,
        )?;
    }
    Ok(command)
}

fn not_started(request: &SpawnRequest, error: &Error, now_ms: u64) -> ExitRecord {
    if let Some((reason, node_fault)) = request
        .entry
        .as_ref()
        .and_then(|entry| entry.failure(error))
    {
        return ExitRecord {
            code: -1,
            at_ms: now_ms,
            reason,
            node_fault,
            usage: None,
        };
    }
    let program = &request.program;
    let (code, reason) = match Errno::from_io_error(error) {
        Some(Errno::NOENT) if !Path::new(&request.work_dir).is_dir() => (
            -1,
            format!("working directory {} does not exist", request.work_dir),
        ),
        Some(Errno::NOENT) if Path::new(program).exists() => {
            let name = shebang::missing_interpreter(Path::new(program));
            let name = name.map(|name| format!(": {name}")).unwrap_or_default();
            let what = "the interpreter named in its first line does not exist";
            let reason = format!("cannot run {program}: {what}{name}");
            (NOT_EXECUTABLE, reason)
        }
        Some(Errno::NOENT) => (
            NOT_FOUND,
            format!("command not found: {program} does not exist"),
        ),
        Some(Errno::ACCESS | Errno::PERM) => (
            NOT_EXECUTABLE,
            format!("cannot run {program}: permission denied (is it executable?)"),
        ),
        Some(Errno::NOEXEC) => (
            NOT_EXECUTABLE,
            format!(
                "cannot run {program}: neither a program for this machine nor a script with a `#!` line"
            ),
        ),
        Some(Errno::TOOBIG) => (
            NOT_EXECUTABLE,
            format!("cannot run {program}: arguments and environment are too large together"),
        ),
        Some(enter::NOT_ENTERED) => (-1, "the node cannot put it into its cgroup".into()),
        _ => (-1, format!("cannot start {program}: {error}")),
    };
    let node_fault = matches!(
        Errno::from_io_error(error),
        Some(Errno::AGAIN | Errno::NOMEM | Errno::MFILE | Errno::NFILE | enter::NOT_ENTERED)
    ) || error.kind() == ErrorKind::OutOfMemory;
    ExitRecord {
        code,
        at_ms: now_ms,
        reason,
        node_fault,
        usage: None,
    }
}

/// An exit status as it is recorded.
pub fn exit_record(status: ExitStatus, at_ms: u64) -> ExitRecord {
    use std::os::unix::process::ExitStatusExt;
    let (code, reason) = match (status.code(), status.signal()) {
        (Some(code), _) => (code, String::new()),
        (None, Some(signal)) => {
            let core = if status.core_dumped() {
                ", core dumped"
            } else {
                ""
            };
            let name = signal_name(signal);
            (
                128 + signal,
                format!("killed by signal {signal}{name}{core}"),
            )
        }
        (None, None) => (-1, "ended without a status".into()),
    };
    ExitRecord {
        code,
        at_ms,
        reason,
        node_fault: false,
        usage: None,
    }
}

fn signal_name(signal: i32) -> &'static str {
    match signal {
        1 => " (HUP)",
        2 => " (INT)",
        3 => " (QUIT)",
        4 => " (ILL)",
        6 => " (ABRT)",
        7 => " (BUS)",
        8 => " (FPE)",
        9 => " (KILL)",
        11 => " (SEGV)",
        13 => " (PIPE)",
        15 => " (TERM)",
        _ => "",
    }
}
