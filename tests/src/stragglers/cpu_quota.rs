//! A quota of CPU time for one process, by a control group of its own, of either version.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The kernel grants no less in a period.
const LEAST_US: u128 = 1_000;
/// And knows no longer period.
const LONGEST: Duration = Duration::from_secs(1);

/// A process that gets only so much. It gets as much as before once this is dropped.
#[derive(Debug)]
pub(super) struct Quota {
    group: PathBuf,
    /// Where the process belongs.
    home: PathBuf,
    pid: i32,
}

/// Where groups with quotas can be made.
fn root() -> Option<PathBuf> {
    let one = Path::new("/sys/fs/cgroup/cpu");
    if one.join("cpu.cfs_quota_us").exists() {
        return Some(one.into());
    }
    let two = Path::new("/sys/fs/cgroup");
    let children = fs::read_to_string(two.join("cgroup.subtree_control")).ok()?;
    let has_cpu = children.split_whitespace().any(|name| name == "cpu");
    has_cpu.then(|| two.into())
}

/// True if this host has quotas, and lets us set them.
pub(super) fn is_offered() -> bool {
    let Some(root) = root() else { return false };
    let group = root.join(format!("berth-try-{}", std::process::id()));
    fs::create_dir(&group).is_ok() && fs::remove_dir(&group).is_ok()
}

/// CPU time that a process has had.
pub(super) fn used(pid: i32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    let ns = text.split(' ').next()?.parse().ok()?;
    Some(Duration::from_nanos(ns))
}

impl Quota {
    /// Gives a process at most `part` of the time of one core.
    pub(super) fn set(pid: i32, part: f64) -> Option<Self> {
        let root = root()?;
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let home = groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let is_it = match root.ends_with("cpu") {
                true => controllers.split(',').any(|name| name == "cpu"),
                false => controllers.is_empty(),
            };
            is_it.then(|| root.join(path.trim_start_matches('/')))
        })?;
        let group = root.join(format!("berth-quota-{pid}"));
        fs::create_dir(&group).ok()?;
        let quota = Self { group, home, pid };
        let period = Duration::from_secs_f64(LEAST_US as f64 / 1e6 / part.max(1e-6));
        let period_us = period.min(LONGEST).as_micros();
        let done = match root.ends_with("cpu") {
            true => quota
                .write("cpu.cfs_period_us", &period_us.to_string())
                .and_then(|()| quota.write("cpu.cfs_quota_us", &LEAST_US.to_string())),
            false => quota.write("cpu.max", &format!("{LEAST_US} {period_us}")),
        };
        let pid = pid.to_string();
        done.and_then(|()| quota.write("cgroup.procs", &pid)).ok()?;
        Some(quota)
    }

    fn write(&self, file: &str, text: &str) -> std::io::Result<()> {
        fs::write(self.group.join(file), text)
    }
}

impl Drop for Quota {
    fn drop(&mut self) {
        // It may be gone.
        let _ = fs::write(self.home.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.group);
    }
}
