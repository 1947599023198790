//! Delivers user-requested signals to a job. In a batch job they reach the same processes as under Slurm: the programs
//! started by steps (but not their children), or the script.

use std::fs;
use std::path::Path;

use berth_agent_protocol::step::ID_VARIABLE;
use berth_types::slurm_job::TASKS_COMMAND;
use berth_types::{Rank, SignalTarget, TaskKey};
use rustix::process::{Pid, Signal, getpgid, kill_process};

use super::limit_warning;
use super::manifest::TaskManifest;
use crate::keeper::orphans::{job_processes, task_from_environ, to_pid};
use crate::launch::slurm::script_file;
use crate::layout::DataLayout;

/// A script's own process has it at this argument index at the latest: after the interpreter and one option.
const MAX_SCRIPT_ARG_INDEX: usize = 2;

/// Sends the signal that precedes the time limit. Returns false if it must wait until a handler is installed.
pub(crate) fn send_limit_warning(
    key: TaskKey,
    main_pid: Option<u32>,
    number: u8,
    is_retry: bool,
    layout: &DataLayout,
) -> bool {
    if let Ok(manifest) = TaskManifest::load(layout, key)
        && let Some(recipients) = manifest.warning_recipients
    {
        deliver(key, main_pid, (number, recipients), layout);
        return true;
    }
    limit_warning::send(key, number, is_retry, layout)
}

/// Sends a signal to those of a task's processes that `recipients` selects.
pub(crate) fn deliver(
    key: TaskKey,
    main_pid: Option<u32>,
    (number, recipients): (u8, SignalTarget),
    layout: &DataLayout,
) {
    let Some(signal) = Signal::from_named_raw(number.into()) else {
        return;
    };
    let Ok(manifest) = TaskManifest::load(layout, key) else {
        return;
    };
    let tasks_dir = layout.tasks_dir();
    let processes: Vec<_> = job_processes(key.job, manifest.uid(), &tasks_dir)
        .filter_map(TaskProcess::read)
        .filter(|process| task_from_environ(process.pid, &tasks_dir) == Some(key))
        .collect();
    // The field is set for batch jobs and no others.
    let is_batch_job = manifest.warning_recipients.is_some();
    let script = if key.rank == Rank(0) {
        find_script_pid(&processes, main_pid, &script_file(layout, key))
    } else {
        None
    };

    let is_in_script_group = |pid| script.is_some() && getpgid(script) == getpgid(Some(pid));
    let is_recipient = |process: &&TaskProcess| match recipients {
        SignalTarget::Step(step) => {
            is_step_task(process, &processes) && process.step_id() == Some(step)
        }
        // A task that runs no script is a step by itself.
        _ if !is_batch_job => {
            !process.is_berth()
                && (limit_warning::is_handled_by(process.pid, number)
                    || is_srun_task(process, &processes))
        }
        SignalTarget::Steps => is_step_task(process, &processes),
        SignalTarget::Script => Some(process.pid) == script,
        // Skip `srun`, which would forward the signal a second time.
        SignalTarget::All => {
            is_step_task(process, &processes)
                || (!process.is_berth() && is_in_script_group(process.pid))
        }
    };
    let mut pids: Vec<_> = processes
        .iter()
        .filter(is_recipient)
        .map(|process| process.pid)
        .collect();
    // The signal was requested explicitly, so it is sent even if no process handles it.
    let falls_back_to_main = !is_batch_job && !matches!(recipients, SignalTarget::Step(_));
    if pids.is_empty()
        && falls_back_to_main
        && let Some(pid) = main_pid.and_then(to_pid)
    {
        pids.push(pid);
    }

    let mut sent = 0_usize;
    for pid in pids {
        if kill_process(pid, signal).is_ok() {
            sent += 1;
        }
    }
    tracing::info!(job = %key.job, rank = %key.rank, signal = number, processes = sent, "a signal is delivered");
}

/// Whether a process was started by `srun`'s launcher on this node.
fn is_srun_task(process: &TaskProcess, processes: &[TaskProcess]) -> bool {
    processes
        .iter()
        .any(|other| other.is_named(TASKS_COMMAND) && Some(other.pid) == process.parent)
}

/// True for a task of `srun` or of `berth run`. The latter is the topmost process with a step id in its environment.
fn is_step_task(process: &TaskProcess, processes: &[TaskProcess]) -> bool {
    let is_non_step_parent = |other: &TaskProcess| {
        Some(other.pid) == process.parent && other.env_number(ID_VARIABLE).is_none()
    };
    is_srun_task(process, processes)
        || (process.env_number(ID_VARIABLE).is_some() && processes.iter().any(is_non_step_parent))
}

/// Finds the batch script's process. This is the task's main process, unless that is a container runtime or a
/// supervisor, recognised by having the script late in its arguments.
fn find_script_pid(processes: &[TaskProcess], main_pid: Option<u32>, file: &Path) -> Option<Pid> {
    let main_pid = to_pid(main_pid?)?;
    let script_arg_index =
        |process: &TaskProcess| process.args.iter().position(|arg| Path::new(arg) == file);
    let is_wrapped = processes.iter().any(|process| {
        process.pid == main_pid
            && script_arg_index(process).is_some_and(|index| index > MAX_SCRIPT_ARG_INDEX)
    });
    if !is_wrapped {
        return Some(main_pid);
    }

    let shells: Vec<_> = processes
        .iter()
        .filter(|process| script_arg_index(process).is_some_and(|i| i <= MAX_SCRIPT_ARG_INDEX))
        .collect();
    let is_subshell =
        |shell: &TaskProcess| shells.iter().any(|other| Some(other.pid) == shell.parent);
    let topmost = shells.iter().find(|shell| !is_subshell(shell));
    Some(topmost.map_or(main_pid, |shell| shell.pid))
}

struct TaskProcess {
    pid: Pid,
    parent: Option<Pid>,
    args: Vec<String>,
}

impl TaskProcess {
    fn read(raw_pid: u32) -> Option<Self> {
        let status = fs::read_to_string(format!("/proc/{raw_pid}/status")).ok()?;
        let parent = status
            .lines()
            .find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
        let cmdline = fs::read(format!("/proc/{raw_pid}/cmdline")).ok()?;
        Some(Self {
            pid: to_pid(raw_pid)?,
            parent: parent.and_then(to_pid),
            args: String::from_utf8_lossy(&cmdline)
                .split('\0')
                .map(str::to_owned)
                .collect(),
        })
    }

    fn is_named(&self, name: &str) -> bool {
        self.args
            .first()
            .is_some_and(|arg0| Path::new(arg0).ends_with(name))
    }

    fn is_berth(&self) -> bool {
        ["srun", "berth", "berth-agent", TASKS_COMMAND]
            .into_iter()
            .any(|name| self.is_named(name))
    }

    fn step_id(&self) -> Option<u32> {
        self.env_number(ID_VARIABLE)
            .or_else(|| self.env_number("SLURM_STEP_ID"))
    }

    fn env_number(&self, variable: &str) -> Option<u32> {
        let environ =
            fs::read(format!("/proc/{}/environ", self.pid.as_raw_nonzero())).unwrap_or_default();
        String::from_utf8_lossy(&environ)
            .split('\0')
            .find_map(|pair| pair.strip_prefix(variable)?.strip_prefix('=')?.parse().ok())
    }
}
