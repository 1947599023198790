//! Manages the task cgroups under one delegated cgroup.
//!
//! ```text
//! ROOT/supervisor        the keeper, if ROOT was the group that it was started in
//! ROOT/task-JOB.EPOCH.RANK
//! ```

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_types::{Epoch, IsolationKind, JobId, MILLI, Rank, TaskIsolation, TaskKey};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use super::devices;
use super::hierarchy::{CgroupMount, CgroupPath, SUPERVISOR};

const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// Listed among a keeper's enforced controllers if it can hide devices. The agent decides whether to use that.
pub const DEVICE_FILTER: &str = "device filter";
/// `cpu.weight` per whole CPU.
const WEIGHT_PER_CPU: u32 = 20;
/// The kernel's limit on `cpu.weight`.
const MAX_CPU_WEIGHT: u32 = 10_000;
/// The `cpu.max` period: the kernel's default.
const PERIOD_US: u64 = 100_000;
/// The smallest `cpu.max` quota that the kernel accepts.
const MIN_QUOTA_US: u64 = 1_000;
/// How long processes left by a previous keeper may take to exit.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(10);
const SWEEP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Passes over a cgroup's processes on kernels without `cgroup.kill`.
const KILL_ROUNDS: usize = 16;

/// One task's resource limits. Zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Limits")]
pub struct CgroupLimits {
    /// CPU quota, in thousandths of a CPU.
    pub millicpu: u32,
    pub mem_bytes: u64,
    /// Processes and threads together.
    pub pids: u64,
    /// The part of `millicpu` that the task is guaranteed when the node is busy; 0 means all of it.
    #[serde(default, rename = "kept_millicpu")]
    pub reserved_millicpu: u32,
}

/// A delegated cgroup, under which task cgroups are created.
#[derive(Debug)]
pub struct CgroupTree {
    root: CgroupPath,
    /// The controllers that are enabled for task cgroups.
    enforced: Vec<&'static str>,
    /// Whether the kernel lets this process attach device filters.
    filters_devices: bool,
    /// Locks other keepers out of the root cgroup.
    _lock: Option<File>,
}

impl CgroupTree {
    /// Takes over a cgroup: moves its processes into a child and enables the available controllers.
    pub fn open(root: CgroupPath) -> Result<Self, String> {
        let dir = &root.dir;
        let failed = |action: &str, e: io::Error| format!("{action} {}: {e}", dir.display());
        create_if_missing(dir).map_err(|e| failed("cannot make", e))?;
        let lock = File::open(dir).map_err(|e| failed("cannot open", e))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(format!("{} belongs to another keeper", dir.display()));
        }

        let available = std::fs::read_to_string(dir.join("cgroup.controllers"))
            .map_err(|e| failed("cannot read cgroup.controllers of", e))?;
        move_to_supervisor(dir).map_err(|e| failed("cannot move processes within", e))?;
        let control = dir.join("cgroup.subtree_control");
        let mut enforced = Vec::new();
        for name in CONTROLLERS {
            let is_available = available.split_whitespace().any(|offered| offered == name);
            if is_available && std::fs::write(&control, format!("+{name}")).is_ok() {
                enforced.push(name);
            }
        }

        let mut tree = Self {
            enforced,
            filters_devices: false,
            root,
            _lock: Some(lock),
        };
        tree.probe()?;
        Ok(tree)
    }

    /// Takes over the cgroup at `dir`, which must be under the host's cgroup mount.
    pub fn open_at(dir: &Path) -> Result<Self, String> {
        let mount = CgroupMount::detect().ok_or("the host has no cgroup v2")?;
        let root = mount.by_dir(dir).ok_or_else(|| {
            format!(
                "{} is not below {}, the cgroup mount point",
                dir.display(),
                mount.point.display()
            )
        })?;
        Self::open(root)
    }

    /// Creates a trial cgroup, so that no isolation is advertised that would fail for the first task.
    fn probe(&mut self) -> Result<(), String> {
        let dir = self.root.dir.join("probe");
        // The directory may be left over from an interrupted start.
        create_if_missing(&dir)
            .map_err(|e| format!("cannot create cgroups in {}: {e}", self.root.dir.display()))?;
        self.filters_devices = devices::deny_devices(&dir, &["/dev/null".to_owned()]).is_ok();
        std::fs::remove_dir(&dir).map_err(|e| format!("cannot remove {}: {e}", dir.display()))
    }

    pub fn root(&self) -> &CgroupPath {
        &self.root
    }

    /// Describes the enforced isolation, for display.
    pub fn isolation(&self) -> TaskIsolation {
        let missing: Vec<&str> = CONTROLLERS
            .into_iter()
            .filter(|name| !self.enforced.contains(name))
            .collect();
        let mut note = match missing.as_slice() {
            [] => String::new(),
            missing => format!("{} not limited: not offered here; ", missing.join(", ")),
        };
        // A placeholder, which the agent replaces: only it knows whether devices are hidden.
        note.push_str("devices not enforced");
        let mut enforced: Vec<String> = self.enforced.iter().map(|&name| name.to_owned()).collect();
        if self.filters_devices {
            enforced.push(DEVICE_FILTER.to_owned());
        }
        TaskIsolation {
            kind: IsolationKind::Cgroup,
            enforced,
            note,
        }
    }

    fn task_dir(&self, key: TaskKey) -> PathBuf {
        self.root.dir.join(cgroup_name(key))
    }

    /// Creates a task's cgroup, sets its limits, and returns its open `cgroup.procs`. Leaves nothing behind on failure.
    pub fn create(&self, key: TaskKey, limits: &CgroupLimits) -> Result<File, String> {
        let dir = self.task_dir(key);
        create_if_missing(&dir)
            .map_err(|e| format!("cannot make cgroup {}: {e}", dir.display()))?;
        let created = self
            .write_limits(&dir, limits)
            .and_then(|()| self.open_procs(key));
        if created.is_err() {
            // The cgroup has never held a process, so it can be removed at once.
            let _ = std::fs::remove_dir(&dir);
        }
        created
    }

    /// Denies a task access to these device files.
    pub fn deny_devices(&self, key: TaskKey, files: &[String]) -> Result<(), String> {
        devices::deny_devices(&self.task_dir(key), files)
            .map_err(|e| format!("the node cannot hide the other GPUs from it: {e}"))
    }

    /// Opens a task's `cgroup.procs`, which a process writes to in order to join the cgroup.
    pub fn open_procs(&self, key: TaskKey) -> Result<File, String> {
        let procs = self.task_dir(key).join("cgroup.procs");
        // `create` is for tests on plain directories. In a real cgroup the file exists, and must not be truncated.
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create(true)
            .truncate(false)
            .open(&procs);
        file.map_err(|e| format!("cannot open {}: {e}", procs.display()))
    }

    fn write_limits(&self, dir: &Path, limits: &CgroupLimits) -> Result<(), String> {
        let mut values: Vec<(&str, String)> = Vec::new();
        let enforced = |name| self.enforced.contains(&name);
        if enforced("cpu") && limits.millicpu > 0 {
            let millicpu = u64::from(limits.millicpu);
            let quota_us = (millicpu * PERIOD_US / 1_000).max(MIN_QUOTA_US);
            values.push(("cpu.max", format!("{quota_us} {PERIOD_US}")));
            // Quotas may add up to more than the node has, so a weight shares out the CPUs by reservation.
            let reserved = match limits.reserved_millicpu {
                0 => limits.millicpu,
                reserved => reserved,
            };
            let weight = reserved / (MILLI / WEIGHT_PER_CPU);
            values.push(("cpu.weight", weight.clamp(1, MAX_CPU_WEIGHT).to_string()));
        }
        if enforced("memory") && limits.mem_bytes > 0 {
            values.push(("memory.max", limits.mem_bytes.to_string()));
            // A partly killed task is useless, so an OOM kill takes all its processes.
            values.push(("memory.oom.group", "1".into()));
            // Missing where the kernel does not account for swap.
            if dir.join("memory.swap.max").exists() {
                values.push(("memory.swap.max", "0".into()));
            }
        }
        if enforced("pids") && limits.pids > 0 {
            values.push(("pids.max", limits.pids.to_string()));
        }
        for (file, value) in values {
            let path = dir.join(file);
            std::fs::write(&path, &value)
                .map_err(|e| format!("cannot write {value} to {}: {e}", path.display()))?;
        }
        Ok(())
    }

    /// Kills every process in a task's cgroup, including those that left its process group or session.
    pub fn kill(&self, key: TaskKey) {
        kill_all(&self.task_dir(key));
    }

    /// The number of the task's processes that were OOM-killed.
    pub fn oom_kills(&self, key: TaskKey) -> u64 {
        self.memory_event_count(key, "oom_kill").unwrap_or(0)
    }

    /// Whether the kernel confirms that the task never hit its own memory limit.
    pub fn stayed_within_memory_limit(&self, key: TaskKey) -> bool {
        self.memory_event_count(key, "oom") == Some(0)
    }

    fn memory_event_count(&self, key: TaskKey, event: &str) -> Option<u64> {
        let events = std::fs::read_to_string(self.task_dir(key).join("memory.events")).ok()?;
        let count = events
            .lines()
            .find_map(|line| line.strip_prefix(event)?.strip_prefix(' '))?;
        count.parse().ok()
    }

    /// Removes a task's cgroup. Returns false while processes in it are still exiting.
    pub fn remove(&self, key: TaskKey) -> bool {
        remove_recursive(&self.task_dir(key))
    }

    /// Kills and removes the task cgroups left by a previous keeper, and returns their number.
    pub fn sweep(&self) -> Result<usize, String> {
        sweep(&self.root.dir)
    }
}

/// Kills and removes every task cgroup under `root`, and returns their number.
///
/// # Errors
/// Fails if processes survive for `SWEEP_TIMEOUT`.
pub fn sweep(root: &Path) -> Result<usize, String> {
    let Ok(entries) = std::fs::read_dir(root) else {
        return Ok(0);
    };
    let cgroups: Vec<PathBuf> = entries
        .flatten()
        .filter(|entry| parse_cgroup_name(&entry.file_name().to_string_lossy()).is_some())
        .map(|entry| entry.path())
        .collect();
    let deadline = Instant::now() + SWEEP_TIMEOUT;
    for cgroup in &cgroups {
        while !remove_recursive(cgroup) {
            if Instant::now() >= deadline {
                return Err(format!(
                    "processes in {} do not end on SIGKILL",
                    cgroup.display()
                ));
            }
            kill_all(cgroup);
            std::thread::sleep(SWEEP_POLL_INTERVAL);
        }
    }
    Ok(cgroups.len())
}

fn create_if_missing(dir: &Path) -> io::Result<()> {
    match std::fs::create_dir(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Moves a cgroup's processes into its `SUPERVISOR` child.
fn move_to_supervisor(dir: &Path) -> io::Result<()> {
    let procs = std::fs::read_to_string(dir.join("cgroup.procs"))?;
    if procs.trim().is_empty() {
        return Ok(());
    }
    let supervisor = dir.join(SUPERVISOR);
    create_if_missing(&supervisor)?;
    for pid in procs.lines() {
        // The process may have exited meanwhile.
        let _ = std::fs::write(supervisor.join("cgroup.procs"), pid);
    }
    Ok(())
}

/// Kills every process in a task's cgroup under `root`, for callers without a [`CgroupTree`].
pub fn kill(root: &Path, key: TaskKey) {
    kill_all(&root.join(cgroup_name(key)));
}

fn kill_all(dir: &Path) {
    let kill_file = OpenOptions::new().write(true).open(dir.join("cgroup.kill"));
    let killed = kill_file.and_then(|mut file| file.write_all(b"1"));
    if killed.is_ok() {
        return;
    }
    // Linux before 5.14 has no `cgroup.kill`. Kill processes one by one, and repeat in case they forked.
    for _ in 0..KILL_ROUNDS {
        let procs = std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        let pids: Vec<Pid> = procs
            .lines()
            .filter_map(|line| Pid::from_raw(line.parse().ok()?))
            .collect();
        if pids.is_empty() {
            break;
        }
        for pid in pids {
            // The process may have exited meanwhile.
            let _ = kill_process(pid, Signal::KILL);
        }
    }
    for child in child_cgroups(dir) {
        kill_all(&child);
    }
}

fn child_cgroups(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
}

/// Removes a cgroup along with any child cgroups that the task created. Returns whether it is gone.
fn remove_recursive(dir: &Path) -> bool {
    for child in child_cgroups(dir) {
        remove_recursive(&child);
    }
    match std::fs::remove_dir(dir) {
        Ok(()) => true,
        Err(e) => e.kind() == ErrorKind::NotFound,
    }
}

pub fn cgroup_name(key: TaskKey) -> String {
    format!("task-{}.{}.{}", key.job, key.epoch, key.rank)
}

fn parse_cgroup_name(name: &str) -> Option<TaskKey> {
    let mut parts = name.strip_prefix("task-")?.split('.');
    let key = TaskKey {
        job: JobId(parts.next()?.parse().ok()?),
        epoch: Epoch(parts.next()?.parse().ok()?),
        rank: Rank(parts.next()?.parse().ok()?),
    };
    parts.next().is_none().then_some(key)
}

/// Returns the task that owns `cgroup`, which may be a task cgroup under `root` or a descendant of one.
pub fn task_for_cgroup(root: &str, cgroup: &str) -> Option<TaskKey> {
    let relative = cgroup.strip_prefix(root)?.strip_prefix('/')?;
    parse_cgroup_name(relative.split('/').next()?)
}

#[cfg(test)]
#[path = "tree_tests.rs"]
mod tests;
