//! What the processes of tasks use of the host: sampled while they run, and as the kernel has counted it when they end.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use berth_agent_core::{AgentCore, Input};
use berth_host::process_tree::{ProcessTree, children_of_ancestors, sum_fields, throttled};
use berth_types::{HostUsage, TaskKey};
use rustix::process::Pid;
use tokio::task::JoinHandle;

use crate::cgroup::hierarchy::Mount;
use crate::cgroup::tree::group_name;
use crate::daemon::event::{Event, EventSender};
use crate::gpu::procfs::{real_uid, state_and_on};
use crate::keeper::orphans::marked_task;
use crate::layout::Layout;

const INTERVAL: Duration = Duration::from_secs(2);

/// Takes samples beside the event loop, one at a time.
#[derive(Debug, Default)]
pub(crate) struct Sampler {
    /// Has the tasks' control groups.
    groups: Option<PathBuf>,
    /// Ends when the next sample is due.
    newest: Option<JoinHandle<()>>,
}

impl Sampler {
    /// As `/proc/PID/cgroup` names it; empty if there is none.
    pub(crate) fn set_group(&mut self, group: &str) {
        let mount = Mount::of_host().filter(|_| !group.is_empty());
        self.groups = mount
            .and_then(|mount| mount.named(group))
            .map(|place| place.dir);
    }

    pub(crate) fn tick(&mut self, core: &AgentCore, layout: &Layout, out: &EventSender) {
        if self
            .newest
            .as_ref()
            .is_some_and(|newest| !newest.is_finished())
        {
            return;
        }
        let tasks = Vec::from_iter(core.running());
        if tasks.is_empty() {
            return;
        }
        let (groups, tasks_dir, out) = (self.groups.clone(), layout.tasks(), out.clone());
        let report = move || {
            let samples = sample(groups.as_deref(), &tasks, &tasks_dir);
            out.send(Event::Fact(Input::HostUsage(samples)));
        };
        self.newest = Some(tokio::spawn(async move {
            let pause = crate::blocking::spawn(|| throttled(INTERVAL, report)).await;
            tokio::time::sleep(pause.unwrap_or(INTERVAL)).await;
        }));
    }
}

fn sample(
    groups: Option<&Path>,
    tasks: &[(TaskKey, u32)],
    tasks_dir: &Path,
) -> Vec<(TaskKey, HostUsage)> {
    let roots = LazyCell::new(|| root_processes(tasks, tasks_dir));
    let measure = |&(key, first): &(TaskKey, u32)| {
        let counted = groups.and_then(|groups| of_group(&groups.join(group_name(key))));
        let usage = counted.or_else(|| {
            let mut roots = roots.get(&key).cloned().unwrap_or_default();
            roots.push(Pid::from_raw(first.cast_signed())?);
            let tree = ProcessTree::of(roots);
            Some(HostUsage {
                cpu_ms: tree.cpu_ms(),
                mem_peak_bytes: tree.memory_bytes(),
            })
        });
        Some((key, usage?))
    };
    tasks.iter().filter_map(measure).collect()
}

/// Finds the steps and daemons of tasks, which do not descend from their first processes: by process group, or else by environment.
fn root_processes(tasks: &[(TaskKey, u32)], tasks_dir: &Path) -> BTreeMap<TaskKey, Vec<Pid>> {
    let by_group = BTreeMap::from_iter(tasks.iter().map(|&(key, first)| (first, key)));
    let task_of = |pid: Pid| {
        let number = pid.as_raw_nonzero().get().cast_unsigned();
        let group: u32 = state_and_on(number)?
            .split_whitespace()
            .nth(2)?
            .parse()
            .ok()?;
        by_group.get(&group).copied().or_else(|| {
            let marked = marked_task(pid, tasks_dir)?;
            let (_, first) = tasks.iter().find(|(key, _)| *key == marked)?;
            // Any user can copy the mark.
            (real_uid(number) == real_uid(*first)).then_some(marked)
        })
    };
    // All tasks are children of the keeper, so any that is alive has the same ancestors.
    let firsts = by_group
        .keys()
        .filter_map(|first| Pid::from_raw(first.cast_signed()));
    let candidates = firsts
        .map(children_of_ancestors)
        .find(|pids| !pids.is_empty());
    let mut roots = BTreeMap::<_, Vec<_>>::new();
    for pid in candidates.unwrap_or_default() {
        if let Some(key) = task_of(pid) {
            roots.entry(key).or_default().push(pid);
        }
    }
    roots
}

/// Not `memory.peak`: cached files fill that up to any limit.
fn of_group(dir: &Path) -> Option<HostUsage> {
    Some(HostUsage {
        cpu_ms: sum_fields(&dir.join("cpu.stat"), &["usage_usec"])? / 1_000,
        mem_peak_bytes: sum_fields(&dir.join("memory.stat"), &["anon", "shmem"])?,
    })
}

/// How a child has ended and what it has used, if it has ended.
#[expect(unsafe_code, reason = "rustix has no wait4")]
pub(crate) fn reap(pid: Pid) -> std::io::Result<Option<(ExitStatus, HostUsage)>> {
    let mut status = 0;
    // SAFETY: `rusage` is plain numbers, and all pointers are to values that outlive the call.
    let (reaped, used, own) = unsafe {
        let [mut used, mut own]: [libc::rusage; 2] = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut own);
        (
            libc::wait4(
                pid.as_raw_nonzero().get(),
                &raw mut status,
                libc::WNOHANG,
                &raw mut used,
            ),
            used,
            own,
        )
    };
    if reaped < 0 {
        return Err(std::io::Error::last_os_error());
    }
    let ms = |time: libc::timeval| {
        u64::try_from(time.tv_sec * 1_000 + time.tv_usec / 1_000).unwrap_or(0)
    };
    let used = HostUsage {
        cpu_ms: ms(used.ru_utime) + ms(used.ru_stime),
        // A child begins as a copy of this process, so a peak that is no higher is not its program's.
        mem_peak_bytes: u64::try_from(used.ru_maxrss)
            .ok()
            .filter(|_| used.ru_maxrss > own.ru_maxrss)
            .unwrap_or(0)
            << 10,
    };
    Ok((reaped > 0).then(|| (ExitStatus::from_raw(status), used)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_files_of_a_control_group_do_not_count() {
        let dir = tempfile::tempdir().expect("a directory");
        let write = |name, text| std::fs::write(dir.path().join(name), text).expect("a file");
        write("cpu.stat", "usage_usec 2500000\nuser_usec 2000000\n");
        assert_eq!(
            of_group(dir.path()),
            None,
            "the host has no controller for memory"
        );
        write(
            "memory.stat",
            "anon 1000\nfile 900000\nshmem 24\nanon_thp 512\n",
        );
        assert_eq!(
            of_group(dir.path()),
            Some(HostUsage {
                cpu_ms: 2_500,
                mem_peak_bytes: 1_024
            })
        );
    }
}
