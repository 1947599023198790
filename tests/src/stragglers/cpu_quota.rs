//! Limits one process's CPU time by moving it into its own cgroup (v1 or v2).

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The kernel's minimum quota per period.
const MIN_QUOTA_US: u128 = 1_000;
/// The kernel's maximum period.
const MAX_PERIOD: Duration = Duration::from_secs(1);

/// A CPU quota on a process, lifted on drop.
#[derive(Debug)]
pub(super) struct CpuQuotaGuard {
    cgroup: PathBuf,
    /// The cgroup to move the process back to.
    original: PathBuf,
    pid: i32,
}

/// Finds the hierarchy that has the CPU controller.
fn cgroup_root() -> Option<PathBuf> {
    let v1_root = Path::new("/sys/fs/cgroup/cpu");
    if v1_root.join("cpu.cfs_quota_us").exists() {
        return Some(v1_root.into());
    }
    let v2_root = Path::new("/sys/fs/cgroup");
    let controllers = fs::read_to_string(v2_root.join("cgroup.subtree_control")).ok()?;
    let has_cpu = controllers.split_whitespace().any(|name| name == "cpu");
    has_cpu.then(|| v2_root.into())
}

/// Whether this host has CPU quotas and lets this user set them.
pub(super) fn is_supported() -> bool {
    let Some(root) = cgroup_root() else {
        return false;
    };
    let cgroup = root.join(format!("berth-try-{}", std::process::id()));
    fs::create_dir(&cgroup).is_ok() && fs::remove_dir(&cgroup).is_ok()
}

/// Returns the time that a process has spent on a CPU, which is the first field of its `schedstat`.
pub(super) fn cpu_time(pid: i32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    let ns = text.split(' ').next()?.parse().ok()?;
    Some(Duration::from_nanos(ns))
}

impl CpuQuotaGuard {
    /// Limits a process to a fraction of one core. Returns `None` if the host forbids it, or the process is gone.
    pub(super) fn apply(pid: i32, cores: f64) -> Option<Self> {
        let root = cgroup_root()?;
        let is_v1 = root.ends_with("cpu");
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let original = cgroups.lines().find_map(|line| {
            // Each line is `ID:CONTROLLERS:PATH`. The v2 hierarchy lists no controllers.
            let (_id, rest) = line.split_once(':')?;
            let (controllers, path) = rest.split_once(':')?;
            let controls_cpu = if is_v1 {
                controllers.split(',').any(|name| name == "cpu")
            } else {
                controllers.is_empty()
            };
            controls_cpu.then(|| root.join(path.trim_start_matches('/')))
        })?;

        let cgroup = root.join(format!("berth-quota-{pid}"));
        fs::create_dir(&cgroup).ok()?;
        // Create the guard first, so that a failed write below still removes the cgroup.
        let quota = Self {
            cgroup,
            original,
            pid,
        };

        // The quota is fixed at its minimum, so the period sets the fraction.
        let period = Duration::from_secs_f64(MIN_QUOTA_US as f64 / 1e6 / cores.max(1e-6));
        let period_us = period.min(MAX_PERIOD).as_micros();
        if is_v1 {
            quota.write("cpu.cfs_period_us", period_us)?;
            quota.write("cpu.cfs_quota_us", MIN_QUOTA_US)?;
        } else {
            quota.write("cpu.max", format!("{MIN_QUOTA_US} {period_us}"))?;
        }
        quota.write("cgroup.procs", pid)?;
        Some(quota)
    }

    fn write(&self, file: &str, value: impl ToString) -> Option<()> {
        fs::write(self.cgroup.join(file), value.to_string()).ok()
    }
}

impl Drop for CpuQuotaGuard {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = fs::write(self.original.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.cgroup);
    }
}
