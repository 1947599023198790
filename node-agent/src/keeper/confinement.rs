//! Confines tasks in cgroups, or in plain process groups where there are none.
//!
//! A service manager puts a service's main process into the service's own cgroup at every start, which the kernel
//! refuses once that cgroup has children with limits. The keeper outlives the agent, so under systemd it gets a scope
//! of its own (`systemd-run --scope`), which nobody restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use berth_types::host::{MAX_HOST_TEXT_BYTES, truncate_utf8};
use berth_types::{IsolationKind, TaskExit, TaskIsolation, TaskKey};

use crate::cgroup::{CgroupLimits, CgroupTree, hierarchy, tree};
use crate::clock::wall_ms;
use crate::keeper::orphans;
use crate::keeper::protocol::{ExitRecord, Reply, SpawnRequest};
use crate::layout::DataLayout;

/// Interval between attempts to remove cgroups whose processes are still exiting, or between scans for processes that
/// left their process group.
const MIN_CLEANUP_INTERVAL: Duration = Duration::from_millis(200);
/// The pause is at least this multiple of the last cleanup's duration. Scanning all processes of a large host blocks
/// the keeper for tens of milliseconds.
const CLEANUP_PAUSE_FACTOR: u32 = 20;
const SYSTEMD_RUN: &str = "/usr/bin/systemd-run";
pub(crate) const SYSTEMCTL: &str = "/usr/bin/systemctl";

/// Where a keeper creates task cgroups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CgroupMode {
    /// Under the delegated cgroup that the keeper starts in.
    Delegated,
    /// Under this directory.
    At(PathBuf),
    /// Disabled in the configuration.
    Off,
    /// Unavailable, because no cgroup was delegated to the agent.
    NotDelegated,
}

/// The value of the keeper's `--cgroup` argument.
impl fmt::Display for CgroupMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CgroupMode::Delegated => f.write_str("own"),
            CgroupMode::At(dir) => write!(f, "{}", dir.display()),
            CgroupMode::Off => f.write_str("off"),
            CgroupMode::NotDelegated => f.write_str("not-given"),
        }
    }
}

impl From<&str> for CgroupMode {
    fn from(text: &str) -> Self {
        match text {
            "own" => CgroupMode::Delegated,
            "off" => CgroupMode::Off,
            "not-given" => CgroupMode::NotDelegated,
            dir => CgroupMode::At(PathBuf::from(dir)),
        }
    }
}

/// Whether systemd started this process as a service, which has a delegated cgroup if its unit asks for one.
pub fn is_service() -> bool {
    let is_set = |name| std::env::var_os(name).is_some();
    // A service's descendants inherit its variables, but only its main process has this PID.
    let is_inherited =
        std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid != std::process::id().to_string());
    is_set("INVOCATION_ID") && is_set("NOTIFY_SOCKET") && !is_inherited
}

pub(crate) fn can_create_scope() -> bool {
    Path::new("/run/systemd/system").is_dir() && Path::new(SYSTEMD_RUN).exists()
}

/// A command that runs `program` in a new, delegated systemd scope.
pub(crate) fn command_in_scope(program: &Path) -> Command {
    let unit = format!("berth-keeper-{}-{}", std::process::id(), wall_ms());
    let mut command = Command::new(SYSTEMD_RUN);
    command
        .args(["--scope", "--quiet", "--collect", "--property=Delegate=yes"])
        // The manager's default is meant for a single service, not for all tasks of a machine.
        .arg("--property=TasksMax=infinity")
        // At shutdown, tasks must outlast the unit that makes them checkpoint, and their mounts and the network must
        // outlast them.
        .arg("--property=Before=berth-agent-shutdown.service")
        .arg(
            "--property=After=network.target network-online.target remote-fs.target autofs.service",
        )
        .arg("--description=Tasks of Berth")
        // The name is unique, because the scope of an earlier keeper may still exist.
        .arg(format!("--unit={unit}"))
        .arg("--")
        .arg(program);
    command
}

/// Limits the memory of the keeper's scope, which contains all tasks, unless it already uses more. Blocks.
pub(crate) fn limit_scope(cgroup: &str, mem_bytes: Option<u64>) {
    let scope = cgroup.rsplit('/').next();
    let Some(scope) = scope.filter(|name| name.starts_with("berth-keeper-")) else {
        return;
    };
    let Some(used) = memory_in_use(cgroup) else {
        return;
    };
    let limit = match mem_bytes {
        // Such a limit could make the kernel kill running tasks.
        Some(limit) if used >= limit => return,
        Some(limit) => limit.to_string(),
        None => "infinity".to_owned(),
    };
    let mut command = Command::new(SYSTEMCTL);
    command.args(["set-property", "--runtime", scope]);
    command.env_remove("NOTIFY_SOCKET");
    let status = command.arg(format!("MemoryMax={limit}")).status();
    if !status.as_ref().is_ok_and(|status| status.success()) {
        tracing::warn!(?status, "cannot keep a reserve of memory for the host");
    }
}

fn memory_in_use(cgroup: &str) -> Option<u64> {
    let path = hierarchy::CgroupMount::detect()?.by_name(cgroup)?;
    let text = std::fs::read_to_string(path.dir.join("memory.current")).ok()?;
    text.trim().parse().ok()
}

/// Describes the fallback to process groups. `reason` says why there are no cgroups.
pub(crate) fn process_group_isolation(reason: &str) -> TaskIsolation {
    TaskIsolation {
        kind: IsolationKind::ProcessGroup,
        enforced: Vec::new(),
        note: format!("no limits: {reason}"),
    }
}

/// Manages the task cgroups, or cleans up after tasks that have none.
#[derive(Debug)]
pub(crate) struct TaskConfinement {
    /// The error is the reason why tasks get no cgroups.
    tree: Result<CgroupTree, String>,
    /// Finished tasks whose cgroups are not yet empty or, without cgroups, that may still have processes.
    pending_cleanup: BTreeSet<TaskKey>,
    next_cleanup: Option<Instant>,
    /// The delay before the next cleanup.
    pause: Duration,
    tasks_dir: PathBuf,
}

impl TaskConfinement {
    /// Takes over the parent cgroup and kills what a previous keeper left, even under a different parent.
    ///
    /// # Errors
    /// Fails if processes of earlier tasks do not exit.
    pub(crate) fn open(layout: &DataLayout, mode: &CgroupMode) -> Result<Self, String> {
        if let Ok(earlier) = std::fs::read_to_string(layout.keeper_cgroup_file()) {
            tree::sweep(Path::new(earlier.trim()))?;
        }
        let tree = match mode {
            CgroupMode::Delegated => hierarchy::delegated_cgroup().and_then(CgroupTree::open),
            CgroupMode::At(dir) => CgroupTree::open_at(dir),
            CgroupMode::Off => Err("switched off in the configuration".into()),
            CgroupMode::NotDelegated => {
                Err("the agent is not a service with a delegated cgroup".into())
            }
        };
        if let Ok(tree) = &tree {
            tree.sweep()?;
            let dir = tree.root().dir.display().to_string();
            // Without this file, a successor finds tasks by their environment.
            if let Err(error) = std::fs::write(layout.keeper_cgroup_file(), dir) {
                tracing::warn!(%error, "cannot save the path of the tasks' cgroups");
            }
        }
        let wants_cgroups = matches!(mode, CgroupMode::Delegated | CgroupMode::At(_));
        if wants_cgroups && let Err(reason) = &tree {
            tracing::warn!(why = reason, "tasks get no cgroups and no limits");
        }
        Ok(Self {
            tree,
            pending_cleanup: BTreeSet::new(),
            next_cleanup: None,
            pause: MIN_CLEANUP_INTERVAL,
            tasks_dir: layout.tasks_dir(),
        })
    }

    pub(crate) fn isolation(&self) -> TaskIsolation {
        let mut isolation = match &self.tree {
            Ok(tree) => tree.isolation(),
            Err(reason) => process_group_isolation(reason),
        };
        truncate_utf8(&mut isolation.note, MAX_HOST_TEXT_BYTES);
        isolation
    }

    pub(crate) fn isolation_reply(&self) -> Reply {
        let cgroup = self.tree.as_ref().map(|tree| tree.root().name.clone());
        Reply::Isolation {
            isolation: self.isolation(),
            group: cgroup.unwrap_or_default(),
        }
    }

    /// Creates a task's cgroup and returns its `cgroup.procs`, or `None` if cgroups are not in use.
    pub(crate) fn create_cgroup(
        &mut self,
        request: &SpawnRequest,
        limits: &CgroupLimits,
    ) -> Result<Option<File>, String> {
        let denied_devices: &[String] = match &request.exec_setup {
            Some(setup) => setup.denied_devices(),
            None => &[],
        };
        match &self.tree {
            Ok(tree) => {
                let procs = tree.create(request.key, limits)?;
                if !denied_devices.is_empty() {
                    tree.deny_devices(request.key, denied_devices)?;
                }
                Ok(Some(procs))
            }
            Err(_) if denied_devices.is_empty() => Ok(None),
            Err(reason) => Err(format!(
                "the node cannot hide the other GPUs from it: {reason}"
            )),
        }
    }

    /// Opens a running task's `cgroup.procs`, or returns `None` if cgroups are not in use.
    pub(crate) fn open_procs(&self, key: TaskKey) -> Result<Option<File>, String> {
        match &self.tree {
            Ok(tree) => tree.open_procs(key).map(Some),
            Err(_) => Ok(None),
        }
    }

    pub(crate) fn kill(&self, key: TaskKey) {
        if let Ok(tree) = &self.tree {
            tree.kill(key);
        }
    }

    /// Adds any OOM kills to a task's exit reason.
    pub(crate) fn annotate_oom(&self, key: TaskKey, limits: &CgroupLimits, exit: &mut ExitRecord) {
        let Ok(tree) = &self.tree else {
            return;
        };
        let killed = tree.oom_kills(key);
        if killed == 0 {
            return;
        }
        let limit_mib = limits.mem_bytes.div_ceil(1 << 20);
        // A task without a limit, or within it, can only have been killed for the node's lack of memory.
        let cause = if limit_mib == 0 || tree.stayed_within_memory_limit(key) {
            "out of memory: the node had none left".to_owned()
        } else {
            format!("{} its {limit_mib} MiB", TaskExit::OVER_MEMORY_LIMIT)
        };
        let message = format!("{cause}, and the kernel killed {killed} of its processes");
        exit.reason = match exit.reason.as_str() {
            "" => message,
            reason => format!("{message}; {reason}"),
        };
    }

    /// Kills what remains of a task after its first process has exited, now or in a later cleanup.
    pub(crate) fn release(&mut self, key: TaskKey) {
        if let Ok(tree) = &self.tree {
            tree.kill(key);
            if tree.remove(key) {
                return;
            }
        }
        self.pending_cleanup.insert(key);
        self.next_cleanup
            .get_or_insert_with(|| Instant::now() + self.pause);
    }

    /// When [`Self::clean_up`] is due.
    pub(crate) fn next_cleanup(&self) -> Option<Instant> {
        self.next_cleanup
    }

    /// Removes cgroups that have become empty. Without cgroups, makes one scan to kill all processes that escaped the
    /// process groups of finished tasks.
    pub(crate) fn clean_up(&mut self) {
        let started = Instant::now();
        if self.next_cleanup.is_none_or(|at| started < at) {
            return;
        }
        match &self.tree {
            Ok(tree) => self.pending_cleanup.retain(|key| !tree.remove(*key)),
            Err(_) => {
                self.pending_cleanup =
                    orphans::kill_leftovers(&self.tasks_dir, &self.pending_cleanup)
            }
        }
        self.pause = MIN_CLEANUP_INTERVAL.max(started.elapsed() * CLEANUP_PAUSE_FACTOR);
        self.next_cleanup = (!self.pending_cleanup.is_empty()).then(|| Instant::now() + self.pause);
    }

    /// Final cleanup before the keeper exits. Without cgroups, nothing else would kill processes that escaped their
    /// process group.
    pub(crate) fn finish(&self) {
        if self.tree.is_err()
            && let Err(error) = orphans::kill_survivors(&self.tasks_dir, &BTreeMap::new())
        {
            tracing::error!(error, "the keeper leaves processes behind");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_mode_round_trips_through_string() {
        for mode in [
            CgroupMode::Delegated,
            CgroupMode::Off,
            CgroupMode::NotDelegated,
            CgroupMode::At("/sys/fs/cgroup/berth".into()),
        ] {
            assert_eq!(CgroupMode::from(mode.to_string().as_str()), mode);
        }
    }
}
