//! Finds out from `/proc` whom a GPU process belongs to. This runs in the probe, not the agent, because reading a stuck
//! process's environment can hang just as a driver call can.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;

use berth_agent_core::telemetry::GpuProcess;

use crate::cgroup::hierarchy::parse_proc_cgroup;
use crate::gpu::procfs::parent_and_start;
use crate::keeper::orphans::TASK_DIR_VARIABLE;

const MAX_ENVIRON_BYTES: u64 = 1 << 20;
const MAX_ANCESTORS: usize = 16;

/// Process descriptions, cached by PID and start time.
#[derive(Debug)]
pub(super) struct ProcessCache {
    tasks_dir: Option<OsString>,
    seen: BTreeMap<(u32, u64), GpuProcess>,
}

impl ProcessCache {
    pub(super) fn new(tasks_dir: Option<OsString>) -> Self {
        Self {
            tasks_dir,
            seen: BTreeMap::new(),
        }
    }

    /// Describes a process. Only the PID is set if it has no `/proc` entry, because it has exited or is in another PID
    /// namespace.
    pub(super) fn describe(&mut self, pid: u32) -> GpuProcess {
        let pid_only = GpuProcess {
            pid,
            ..GpuProcess::default()
        };
        let Some((_, start)) = parent_and_start(pid) else {
            return pid_only;
        };
        if let Some(seen) = self.seen.get(&(pid, start)) {
            return seen.clone();
        }
        let environ = read_environ(pid);
        let task_dir = self.task_dir(&environ);
        let described = GpuProcess {
            start_ticks: Some(start),
            name: read_name(pid),
            // Ancestors are needed only to attribute a process whose environment names no task.
            ancestors: match task_dir {
                Some(_) => Vec::new(),
                None => ancestors(pid),
            },
            task_dir,
            cgroup: read_cgroup(pid),
            ..pid_only
        };
        // The environment is empty during an exec, so do not cache that.
        if !environ.is_empty() {
            self.seen.insert((pid, start), described.clone());
        }
        described
    }

    /// Drops the entries of all processes that are not in `live`.
    pub(super) fn retain<'a>(&mut self, live: impl Iterator<Item = &'a GpuProcess>) {
        let pids = Vec::from_iter(live.map(|process| process.pid));
        self.seen.retain(|(pid, _), _| pids.contains(pid));
    }

    /// The task directory named in a process's environment, if it is one of this node's.
    fn task_dir(&self, environ: &[u8]) -> Option<String> {
        let tasks_dir = self.tasks_dir.as_ref()?;
        let dir = environ.split(|byte| *byte == 0).find_map(|entry| {
            let value = entry
                .strip_prefix(TASK_DIR_VARIABLE.as_bytes())?
                .strip_prefix(b"=")?;
            let relative = value.strip_prefix(tasks_dir.as_bytes())?;
            relative.starts_with(b"/").then_some(value)
        })?;
        String::from_utf8(dir.to_vec()).ok()
    }
}

/// The process's `comm`: up to 15 arbitrary bytes, chosen by the process.
fn read_name(pid: u32) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/comm")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    Some(text.chars().filter(|c| !c.is_control()).collect())
}

/// Returns an empty environment if it cannot be read.
fn read_environ(pid: u32) -> Vec<u8> {
    let mut environ = Vec::new();
    if let Ok(file) = std::fs::File::open(format!("/proc/{pid}/environ")) {
        // Keep whatever was read before an error.
        let _ = file.take(MAX_ENVIRON_BYTES).read_to_end(&mut environ);
    }
    environ
}

/// The process's ancestors below init, nearest first.
fn ancestors(pid: u32) -> Vec<u32> {
    let parent_of = |pid: &u32| parent_and_start(*pid).map(|(parent, _)| parent);
    std::iter::successors(Some(pid), parent_of)
        .skip(1)
        .take_while(|pid| *pid > 1)
        .take(MAX_ANCESTORS)
        .collect()
}

/// The process's cgroup v2 path.
fn read_cgroup(pid: u32) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/cgroup")).ok()?;
    parse_proc_cgroup(&String::from_utf8_lossy(&bytes)).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::procfs::NonUtf8Process;

    #[test]
    fn process_is_attributed_by_inherited_task_dir() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .env(TASK_DIR_VARIABLE, "/d/tasks/7/2/0")
            .spawn()
            .unwrap();
        let pid = child.id();
        // Wait for the exec to finish.
        while read_environ(pid).is_empty() {
            std::thread::yield_now();
        }
        let marked = ProcessCache::new(Some("/d/tasks".into())).describe(pid);
        let foreign = ProcessCache::new(Some("/e/tasks".into())).describe(pid);
        child.kill().unwrap();
        child.wait().unwrap();

        assert_eq!(marked.task_dir.as_deref(), Some("/d/tasks/7/2/0"));
        assert!(marked.start_ticks.is_some() && marked.ancestors.is_empty());
        assert_eq!(foreign.task_dir, None);
        assert_eq!(foreign.name.as_deref(), Some("sleep"));
        assert_eq!(foreign.ancestors.first(), Some(&std::process::id()));
    }

    #[test]
    fn process_with_non_utf8_name_is_described() {
        let process = NonUtf8Process::start(std::path::Path::new("/d/tasks/7/2/0"));
        let described = ProcessCache::new(Some("/d/tasks".into())).describe(process.0.id());
        assert_eq!(described.task_dir.as_deref(), Some("/d/tasks/7/2/0"));
        assert!(described.start_ticks.is_some());
        // The two invalid bytes in the name are replaced.
        assert_eq!(described.name.as_deref(), Some("\u{fffd}) (\u{fffd}"));
    }

    #[test]
    fn missing_process_has_only_its_pid() {
        let gone = GpuProcess {
            pid: u32::MAX,
            ..GpuProcess::default()
        };
        assert_eq!(ProcessCache::new(None).describe(u32::MAX), gone);
    }
}
