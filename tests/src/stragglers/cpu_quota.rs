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

pub(super) fn cpu_time(pid: i32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    let ns = text.split(' ').next()?.parse().ok()?;
    Some(Duration::from_nanos(ns))
}

impl CpuQuotaGuard {
    /// Limits a process to a fraction of one core.
    pub(super) fn apply(pid: i32, cores: f64) -> Option<Self> {
        let root = cgroup_root()?;
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let original = cgroups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let controls_cpu = if root.ends_with("cpu") {
                controllers.split(',').any(|name| name == "cpu")
            } else {
                controllers.is_empty()
            };
            controls_cpu.then(|| root.join(path.trim_start_matches('/')))
        })?;
        let cgroup = root.join(format!("berth-quota-{pid}"));
        fs::create_dir(&cgroup).ok()?;
        let quota = Self {
            cgroup,
            original,
            pid,
        };
        let period = Duration::from_secs_f64(MIN_QUOTA_US as f64 / 1e6 / cores.max(1e-6));
        let period_us = period.min(MAX_PERIOD).as_micros();
        let result = if root.ends_with("cpu") {
            quota
                .write("cpu.cfs_period_us", &period_us.to_string())
                .and_then(|()| quota.write("cpu.cfs_quota_us", &MIN_QUOTA_US.to_string()))
        } else {
            quota.write("cpu.max", &format!("{MIN_QUOTA_US} {period_us}"))
        };
        let pid = pid.to_string();
        result
            .and_then(|()| quota.write("cgroup.procs", &pid))
            .ok()?;
        Some(quota)
    }

    fn write(&self, file: &str, text: &str) -> std::io::Result<()> {
        fs::write(self.cgroup.join(file), text)
    }
}

impl Drop for CpuQuotaGuard {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = fs::write(self.original.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.cgroup);
    }
}
