//! Tells a rank's helpers from the ranks that a launcher has started.
//!
//! A rank that saves on SIGTERM still needs its data loader, its logger and the like, so these are signalled after it.
//! A launcher may also handle SIGTERM, but its children are the ones that save.

use rustix::process::{Pid, Signal};

use crate::gpu::procfs::{children, has_signal_handler, parent_and_start};
use crate::keeper::orphans::{raw_pid, read_environ, to_pid};
use crate::task::manifest::TaskManifest;

const SHELLS: [&str; 6] = ["sh", "bash", "dash", "ash", "zsh", "ksh"];
/// A launcher gives each rank its own values of these, or takes the last one away.
const RANK_VARIABLES: [&[u8]; 5] = [
    b"RANK=",
    b"LOCAL_RANK=",
    b"OMPI_COMM_WORLD_RANK=",
    b"PMI_RANK=",
    b"BERTH_LAUNCHER_GRACE=",
];
/// Parts of the names of the kernel functions in which a process waits for its children's exit or output.
const WAITS_FOR_CHILDREN: [&str; 4] = ["do_wait", "poll", "pipe_read", "sigsuspend"];

/// Which descendants of a process that handles SIGTERM get the signal only after it has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SparedHelpers {
    /// In batch jobs, since Slurm signals all of a job's processes.
    None,
    /// On clusters that began before 0.6.0, where a launcher may rely on its children getting the signal.
    LoaderWorkers,
    All,
}

impl SparedHelpers {
    pub(crate) fn of(manifest: Option<&TaskManifest>, spares_all: bool) -> Self {
        match manifest {
            // The field is set for batch jobs and no others.
            Some(manifest) if manifest.warning_recipients.is_some() => Self::None,
            _ if spares_all => Self::All,
            _ => Self::LoaderWorkers,
        }
    }

    /// Whether `pid` is spared. `ancestor` is the nearest of its ancestors that handles SIGTERM and gets it now.
    pub(crate) fn includes(self, pid: Pid, ancestor: Pid) -> bool {
        match self {
            Self::None => false,
            _ if is_loader_worker(pid) || is_fork_server(pid) => true,
            Self::LoaderWorkers => false,
            Self::All => !is_launcher_of(ancestor, pid),
        }
    }
}

fn read(pid: Pid, file: &str) -> String {
    let bytes = std::fs::read(format!("/proc/{}/{file}", raw_pid(pid))).unwrap_or_default();
    String::from_utf8_lossy(&bytes).trim_end().to_owned()
}

/// PyTorch names its workers from 2.5 on. Older ones are known by the handlers of `_set_worker_signal_handlers`, which
/// leaves out two signals that crash reporters catch too.
fn is_loader_worker(pid: Pid) -> bool {
    let catches = |signal: Signal| has_signal_handler(pid, signal.as_raw().unsigned_abs());
    read(pid, "comm") == "pt_data_worker"
        || ([Signal::FPE, Signal::BUS, Signal::SEGV]
            .into_iter()
            .all(catches)
            && ![Signal::ILL, Signal::ABORT].into_iter().any(catches))
}

/// From Python 3.14 on, `multiprocessing` has this process fork its children, and a loader's workers end with it. They
/// keep its command line.
fn is_fork_server(pid: Pid) -> bool {
    let command = read(pid, "cmdline");
    let parent = parent_and_start(raw_pid(pid)).and_then(|(parent, _)| to_pid(parent));
    command.contains("from multiprocessing.forkserver import main")
        && parent.is_some_and(|parent| read(parent, "cmdline") != command)
}

/// Those of further descendants belong to a rank that this process has launched.
fn has_loader_workers(pid: Pid) -> bool {
    children(pid).into_iter().any(|child| {
        is_loader_worker(child)
            || (is_fork_server(child) && children(child).into_iter().any(is_loader_worker))
    })
}

fn is_launcher_of(ancestor: Pid, pid: Pid) -> bool {
    let blocked_in = read(ancestor, "wchan");
    let is_waiting = WAITS_FOR_CHILDREN
        .iter()
        .any(|name| blocked_in.contains(name));
    SHELLS.contains(&read(ancestor, "comm").as_str())
        // A rank waits in the same way for its next batch.
        || (is_waiting && !has_loader_workers(ancestor))
        || rank_variables(ancestor) != rank_variables(pid)
}

fn rank_variables(pid: Pid) -> [Option<Vec<u8>>; RANK_VARIABLES.len()] {
    let environ = read_environ(raw_pid(pid));
    RANK_VARIABLES.map(|prefix| {
        let mut variables = environ.split(|byte| *byte == 0);
        variables.find_map(|variable| Some(variable.strip_prefix(prefix)?.to_vec()))
    })
}
