//! What the processes of tasks use of the host: sampled while they run, and as the kernel has counted it when they end.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use berth_agent_core::{AgentCore, Input};
use berth_types::{HostUsage, TaskKey};
use rustix::process::Pid;
use tokio::task::JoinHandle;

use crate::cgroup::place::Mount;
use crate::cgroup::tree::group_name;
use crate::daemon::event::{Event, EventSender};
use crate::gpu::procfs;

const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a sample, in multiples of what it took: without control groups it walks page tables.
const PAUSE: u32 = 200;
/// Of the clock that `/proc` counts CPU time in, which is the same on every Linux.
const TICK_MS: u64 = 10;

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

    pub(crate) fn tick(&mut self, core: &AgentCore, out: &EventSender) {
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
        let (groups, out) = (self.groups.clone(), out.clone());
        self.newest = Some(tokio::spawn(async move {
            let began = Instant::now();
            let all = move || {
                let one = |(key, pid)| Some((key, sample(groups.as_deref(), key, pid)?));
                out.send(Event::Fact(Input::HostUsage(
                    tasks.into_iter().filter_map(one).collect(),
                )));
            };
            let _ = crate::blocking::spawn(all).await;
            tokio::time::sleep((began.elapsed() * PAUSE).clamp(INTERVAL, 15 * INTERVAL)).await;
        }));
    }
}

fn sample(groups: Option<&Path>, key: TaskKey, pid: u32) -> Option<HostUsage> {
    let counted = groups.and_then(|groups| of_group(&groups.join(group_name(key))));
    counted.or_else(|| of_processes(Pid::from_raw(pid.cast_signed())?))
}

/// The sum of the numbers behind these names, in a file with one in each line.
fn sum(path: &Path, names: &[&str]) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    let number = |line: &str| {
        let mut words = line.split_whitespace();
        words.next().filter(|name| names.contains(name))?;
        words.next()?.parse::<u64>().ok()
    };
    text.lines().filter_map(number).reduce(u64::saturating_add)
}

/// Not `memory.peak`: cached files fill that up to any limit.
fn of_group(dir: &Path) -> Option<HostUsage> {
    Some(HostUsage {
        cpu_ms: sum(&dir.join("cpu.stat"), &["usage_usec"])? / 1_000,
        mem_peak_bytes: sum(&dir.join("memory.stat"), &["anon", "shmem"])?,
    })
}

/// Pages that processes have in common, as the workers of a data loader do, count once.
fn of_processes(first: Pid) -> Option<HostUsage> {
    let (mut all, mut open) = (None::<HostUsage>, vec![first]);
    while let Some(pid) = open.pop() {
        let number = pid.as_raw_nonzero().get().cast_unsigned();
        let Some(stat) = procfs::state_and_on(number) else {
            continue;
        };
        // Its own time, and that of the children that it has waited for.
        let ticks = stat
            .split_whitespace()
            .skip(11)
            .take(4)
            .filter_map(|ticks| ticks.parse::<u64>().ok());
        let rollup = PathBuf::from(format!("/proc/{number}/smaps_rollup"));
        let all = all.get_or_insert_default();
        all.cpu_ms += ticks.sum::<u64>() * TICK_MS;
        all.mem_peak_bytes += sum(&rollup, &["Pss_Anon:", "Pss_Shmem:"]).unwrap_or(0) << 10;
        open.extend(procfs::children(pid));
    }
    all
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
