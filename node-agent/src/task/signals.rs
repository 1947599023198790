//! Signals that people send to a job. In a batch job they reach what Slurm's do: the programs that steps have started, without their
//! children, or the script.

use std::fs;
use std::path::Path;

use berth_agent_protocol::step::ID_VARIABLE;
use berth_types::slurm_job::TASKS_COMMAND;
use berth_types::{Recipients, TaskKey};
use rustix::process::{Pid, Signal, getpgid, kill_process};

use super::limit_warning;
use super::manifest::TaskManifest;
use crate::keeper::orphans::{marked_task, processes_of};
use crate::launch::slurm::script_file;
use crate::layout::Layout;

/// The signal before the time limit. `first` is the task's first process. False if the signal has to wait for a handler.
pub(crate) fn before_limit(
    key: TaskKey,
    first: Option<u32>,
    number: u8,
    is_retry: bool,
    layout: &Layout,
) -> bool {
    match TaskManifest::of(layout, key)
        .ok()
        .and_then(|manifest| manifest.warned)
    {
        Some(to) => {
            deliver(key, first, (number, to), layout);
            true
        }
        None => limit_warning::send(key, number, is_retry, layout),
    }
}

pub(crate) fn deliver(
    key: TaskKey,
    first: Option<u32>,
    (number, to): (u8, Recipients),
    layout: &Layout,
) {
    let (Some(signal), Ok(manifest)) = (
        Signal::from_named_raw(number.into()),
        TaskManifest::of(layout, key),
    ) else {
        return;
    };
    let tasks_dir = layout.tasks();
    let own = processes_of(key.job, manifest.uid(), &tasks_dir).filter_map(Process::of);
    let own =
        Vec::from_iter(own.filter(|process| marked_task(process.pid, &tasks_dir) == Some(key)));
    let is_of_srun = |process: &Process| {
        own.iter()
            .any(|other| other.is_named(TASKS_COMMAND) && Some(other.pid) == process.parent)
    };
    // A task of `berth run` is the first process that has its step's number.
    let is_of_step = |process: &Process| {
        let is_outside = |other: &Process| {
            Some(other.pid) == process.parent && other.number(ID_VARIABLE).is_none()
        };
        is_of_srun(process) || (process.number(ID_VARIABLE).is_some() && own.iter().any(is_outside))
    };
    let script = script(&own, first, &script_file(layout, key)).filter(|_| key.rank.0 == 0);
    let gets_it = |process: &&Process| match to {
        Recipients::Step(step) => {
            is_of_step(process)
                && process
                    .number(ID_VARIABLE)
                    .or_else(|| process.number("SLURM_STEP_ID"))
                    == Some(step)
        }
        // A task that runs no script is a step by itself.
        _ if manifest.warned.is_none() => {
            !process.is_berth()
                && (limit_warning::is_handled_by(process.pid, number) || is_of_srun(process))
        }
        Recipients::Steps => is_of_step(process),
        Recipients::Script => Some(process.pid) == script,
        // `srun` would pass it on a second time.
        Recipients::All => {
            is_of_step(process)
                || (!process.is_berth()
                    && script
                        .is_some_and(|script| getpgid(Some(script)) == getpgid(Some(process.pid))))
        }
    };
    let mut all = Vec::from_iter(own.iter().filter(gets_it).map(|process| process.pid));
    if all.is_empty() && manifest.warned.is_none() && !matches!(to, Recipients::Step(_)) {
        all.extend(first.and_then(pid));
    }
    let sent = all
        .into_iter()
        .filter(|pid| kill_process(*pid, signal).is_ok())
        .count();
    tracing::info!(job = %key.job, rank = %key.rank, signal = number, processes = sent, "a signal is delivered");
}

/// The task's first process, unless that is a container's runtime or a supervisor, which has the script far back in its arguments.
fn script(own: &[Process], first: Option<u32>, file: &Path) -> Option<Pid> {
    let first = pid(first?)?;
    let place = |process: &Process| process.args.iter().position(|arg| Path::new(arg) == file);
    let runs_it = |process: &&Process| place(process).is_some_and(|at| at <= 2);
    let is_wrapper = own
        .iter()
        .any(|process| process.pid == first && place(process).is_some_and(|at| at > 2));
    let is_subshell = |process: &Process| {
        own.iter()
            .filter(runs_it)
            .any(|other| Some(other.pid) == process.parent)
    };
    let inner = own
        .iter()
        .filter(runs_it)
        .find(|process| is_wrapper && !is_subshell(process));
    Some(inner.map_or(first, |process| process.pid))
}

fn pid(number: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(number).ok()?)
}

struct Process {
    pid: Pid,
    parent: Option<Pid>,
    args: Vec<String>,
}

impl Process {
    fn of(number: u32) -> Option<Self> {
        let status = fs::read_to_string(format!("/proc/{number}/status")).ok()?;
        let parent = status
            .lines()
            .find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
        let line = fs::read(format!("/proc/{number}/cmdline")).ok()?;
        Some(Self {
            pid: pid(number)?,
            parent: parent.and_then(pid),
            args: String::from_utf8_lossy(&line)
                .split('\0')
                .map(str::to_owned)
                .collect(),
        })
    }

    fn is_named(&self, name: &str) -> bool {
        self.args
            .first()
            .is_some_and(|own| Path::new(own).ends_with(name))
    }

    fn is_berth(&self) -> bool {
        ["srun", "berth", "berth-agent", TASKS_COMMAND]
            .into_iter()
            .any(|name| self.is_named(name))
    }

    fn number(&self, variable: &str) -> Option<u32> {
        let all =
            fs::read(format!("/proc/{}/environ", self.pid.as_raw_nonzero())).unwrap_or_default();
        String::from_utf8_lossy(&all)
            .split('\0')
            .find_map(|pair| pair.strip_prefix(variable)?.strip_prefix('=')?.parse().ok())
    }
}
