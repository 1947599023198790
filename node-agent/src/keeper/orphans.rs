//! Processes that nothing else holds any more, found in `/proc` and ended: those of tasks that outlived their keeper, so that a
//! new keeper can say that none is alive; and, without control groups, those that left the process group of a task that is over.
//!
//! A process belongs to a task if its environment carries a `BERTH_TASK_DIR` below this node's directory, or if it is
//! in the process group of a recorded task whose leader still has the recorded start time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use berth_types::{Epoch, JobId, Rank, TaskKey};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, kill_process, kill_process_group, pidfd_open, pidfd_send_signal,
};

use crate::gpu::procfs::{real_uid, state_and_on};
use crate::keeper::journal::Remembered;

/// The variable that marks a task's processes.
pub const MARK: &str = "BERTH_TASK_DIR";
/// `/proc` counts in hundredths of a second.
const TICK_MS: u64 = 10;
/// How far a recorded start may be off: rounding to ticks, and the time between the fork and our clock.
const START_SLACK_MS: u64 = 250;
/// How long killed processes may take to vanish; one in uninterruptible sleep may take longer.
const PATIENCE: Duration = Duration::from_secs(10);
/// How often a process without environment and arguments is looked at, a millisecond apart.
const LOOKS_AT_EXEC: usize = 10;

struct Process {
    pid: u32,
    group: u32,
    start_ms: u64,
    zombie: bool,
}

/// Kills every process of the remembered tasks and every marked one, and waits until they are gone. Returns how many
/// were killed.
///
/// # Errors
/// If some do not go away; a new keeper must not start then.
pub fn end_survivors(
    tasks_dir: &Path,
    remembered: &BTreeMap<TaskKey, Remembered>,
) -> Result<usize, String> {
    let deadline = Instant::now() + PATIENCE;
    let mark = format!("{MARK}={}/", tasks_dir.display()).into_bytes();
    // Groups are judged once, while their leaders' start times can be compared.
    let groups = recorded_groups(remembered);
    let mut killed = BTreeSet::new();
    loop {
        let survivors = survivors(&mark, &groups);
        if survivors.is_empty() {
            return Ok(killed.len());
        }
        if Instant::now() >= deadline {
            return Err(format!(
                "processes {survivors:?} of earlier tasks do not end on SIGKILL"
            ));
        }
        for pid in survivors {
            killed.insert(pid);
            if let Some(pid) = to_pid(pid) {
                // Gone in between is as good.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Kills what is left of these tasks, by one look at all processes. Returns the tasks that had any: what is killed may have
/// started more meanwhile, so somebody has to look again.
pub(crate) fn end_remains(tasks_dir: &Path, ended: &BTreeSet<TaskKey>) -> BTreeSet<TaskKey> {
    let is_over = |pid: Pid| marked_task(pid, tasks_dir).filter(|key| ended.contains(key));
    let mut found = BTreeSet::new();
    for pid in numbers().filter_map(to_pid) {
        let Some(key) = is_over(pid) else {
            continue;
        };
        found.insert(key);
        // Only what is still its process once it is held: the number may be another one's by now.
        if let Ok(process) = pidfd_open(pid, PidfdFlags::empty())
            && is_over(pid).is_some()
        {
            let _ = pidfd_send_signal(process, Signal::KILL);
        }
    }
    found
}

/// A task's first process, which also names its process group, and when it started, in milliseconds since the machine's boot.
pub type Started = (u32, u64);

/// Kills what is left of these tasks, by one look. True if anything was.
pub(crate) fn end_tasks(tasks_dir: &Path, tasks: &BTreeMap<TaskKey, Started>) -> bool {
    let mut found = false;
    for (pid, boot_ms) in tasks.values() {
        let first = read_process(*pid).filter(|p| !p.zombie);
        if first.is_some_and(|p| p.start_ms.abs_diff(*boot_ms) <= START_SLACK_MS)
            && let Some(group) = to_pid(*pid)
        {
            found = true;
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
    let keys = tasks.keys().copied().collect();
    found | !end_remains(tasks_dir, &keys).is_empty()
}

/// Which task a process belongs to, by the environment that it was started with.
pub(crate) fn marked_task(pid: Pid, tasks_dir: &Path) -> Option<TaskKey> {
    let environ = environ(u32::try_from(pid.as_raw_nonzero().get()).ok()?);
    let prefix = format!("{MARK}={}/", tasks_dir.display());
    let value = environ
        .split(|b| *b == 0)
        .find_map(|v| v.strip_prefix(prefix.as_bytes()))?;
    let mut parts = std::str::from_utf8(value).ok()?.split('/');
    let key = TaskKey {
        job: JobId(parts.next()?.parse().ok()?),
        epoch: Epoch(parts.next()?.parse().ok()?),
        rank: Rank(parts.next()?.parse().ok()?),
    };
    Some(key)
}

/// What a task's processes were started with, and where: of its first one, unless that has written over it.
pub(crate) fn environment_of(
    first: u32,
    key: TaskKey,
    uid: Option<u32>,
    tasks_dir: &Path,
) -> Option<(Vec<(String, String)>, String)> {
    let is_its = |pid: &u32| {
        to_pid(*pid).and_then(|pid| marked_task(pid, tasks_dir)) == Some(key) && runs_as(*pid, uid)
    };
    let pid = std::iter::once(first).chain(numbers()).find(is_its)?;
    let environ = environ(pid);
    let pairs = environ.split(|b| *b == 0).filter_map(|pair| {
        let (name, value) = std::str::from_utf8(pair).ok()?.split_once('=')?;
        Some((name.to_owned(), value.to_owned()))
    });
    let dir = std::fs::read_link(format!("/proc/{first}/cwd")).unwrap_or_default();
    let dir = match dir.is_dir() {
        true => dir.display().to_string(),
        false => "/".to_owned(),
    };
    Some((pairs.collect(), dir))
}

/// Processes of a job that run here.
pub(crate) fn processes_of(
    job: JobId,
    uid: Option<u32>,
    tasks_dir: &Path,
) -> impl Iterator<Item = u32> {
    let is_its = move |pid: &u32| {
        let task = to_pid(*pid).and_then(|pid| marked_task(pid, tasks_dir));
        task.is_some_and(|key| key.job == job) && runs_as(*pid, uid)
    };
    numbers().filter(is_its)
}

/// Anybody can put a task's mark into an environment, so it counts only for processes of the task's account.
fn runs_as(pid: u32, uid: Option<u32>) -> bool {
    uid.is_none() || real_uid(pid) == uid
}

/// Process groups in which a process lives.
pub(crate) fn living_groups() -> impl Iterator<Item = u32> {
    let alive = numbers().filter_map(read_process).filter(|p| !p.zombie);
    alive.map(|p| p.group)
}

/// True if a process lives and is in this process group.
pub(crate) fn lives_in(pid: Pid, group: Pid) -> bool {
    let number = |pid: Pid| pid.as_raw_nonzero().get().unsigned_abs();
    read_process(number(pid)).is_some_and(|p| !p.zombie && p.group == number(group))
}

fn to_pid(pid: u32) -> Option<Pid> {
    i32::try_from(pid).ok().and_then(Pid::from_raw)
}

/// Of all processes.
fn numbers() -> impl Iterator<Item = u32> {
    std::fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

fn recorded_groups(remembered: &BTreeMap<TaskKey, Remembered>) -> BTreeSet<u32> {
    remembered
        .values()
        .filter_map(|task| match task {
            Remembered::Alive(started) => *started,
            Remembered::Ended(_) => None,
        })
        .filter(|(pid, boot_ms)| {
            read_process(*pid).is_some_and(|p| p.start_ms.abs_diff(*boot_ms) <= START_SLACK_MS)
        })
        .map(|(pid, _)| pid)
        .collect()
}

fn survivors(mark: &[u8], groups: &BTreeSet<u32>) -> BTreeSet<u32> {
    let own = std::process::id();
    numbers()
        .filter(|pid| *pid != own)
        .filter_map(read_process)
        .filter(|p| !p.zombie && (groups.contains(&p.group) || is_marked(p.pid, mark)))
        .map(|p| p.pid)
        .collect()
}

fn is_marked(pid: u32, mark: &[u8]) -> bool {
    environ(pid).split(|b| *b == 0).any(|v| v.starts_with(mark))
}

/// What a process was started with; empty if it has none, or is not ours to see. In the midst of an exec it has none for a
/// moment, and no arguments either: that is waited for, so that nobody slips through.
fn environ(pid: u32) -> Vec<u8> {
    let read = |what| std::fs::read(format!("/proc/{pid}/{what}")).unwrap_or_default();
    for _ in 0..LOOKS_AT_EXEC {
        // `/proc` tells no size, so a buffer that grows would take ten reads.
        let mut environ = Vec::with_capacity(16 << 10);
        match File::open(format!("/proc/{pid}/environ")) {
            Ok(mut file) => _ = file.read_to_end(&mut environ),
            // It has ended, or is a thread of the kernel.
            Err(error)
                if matches!(
                    Errno::from_io_error(&error),
                    Some(Errno::SRCH | Errno::NOENT)
                ) =>
            {
                break;
            }
            Err(_) => {}
        }
        // Threads of the kernel are in no group, and never have any.
        let may_come = || read_process(pid).is_some_and(|p| !p.zombie && p.group != 0);
        if !environ.is_empty() || !read("cmdline").is_empty() || !may_come() {
            return environ;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Vec::new()
}

fn read_process(pid: u32) -> Option<Process> {
    let stat = state_and_on(pid)?;
    let mut fields = stat.split_whitespace();
    let state = fields.next()?;
    let group = fields.nth(1)?.parse().ok()?;
    let start_ticks: u64 = fields.nth(16)?.parse().ok()?;
    Some(Process {
        pid,
        group,
        start_ms: start_ticks * TICK_MS,
        zombie: matches!(state, "Z" | "X"),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command};

    use super::*;
    use crate::clock::boot_ms;
    use crate::gpu::procfs::Unnamed;

    fn sleeper(mark: Option<&Path>) -> Child {
        let mut command = Command::new("sleep");
        command.arg("60").process_group(0);
        if let Some(dir) = mark {
            command.env(MARK, dir.join("1/1/0"));
        }
        command.spawn().unwrap()
    }

    #[test]
    fn a_name_that_is_no_text_hides_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = Unnamed::start(&dir.path().join("1/1/0"));
        assert_eq!(end_survivors(dir.path(), &BTreeMap::new()), Ok(1));
        assert!(process.0.wait().is_ok_and(|s| !s.success()));
    }

    fn key() -> TaskKey {
        TaskKey {
            job: JobId(1),
            epoch: Epoch(1),
            rank: Rank(0),
        }
    }

    #[test]
    fn marked_and_recorded_processes_end_and_others_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let mut recorded = sleeper(None);
        let started = boot_ms();
        let mut marked = sleeper(Some(dir.path()));
        let mut other = sleeper(Some(Path::new("/elsewhere")));
        let mut reused = sleeper(None);
        let remembered = BTreeMap::from([
            (key(), Remembered::Alive(Some((recorded.id(), started)))),
            (
                TaskKey {
                    rank: Rank(1),
                    ..key()
                },
                Remembered::Alive(Some((reused.id(), started.saturating_sub(5_000)))),
            ),
        ]);
        assert_eq!(end_survivors(dir.path(), &remembered), Ok(2));
        assert!(recorded.wait().is_ok_and(|s| !s.success()));
        assert!(marked.wait().is_ok_and(|s| !s.success()));
        for child in [&mut other, &mut reused] {
            assert!(child.try_wait().unwrap().is_none(), "not ours to kill");
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    #[test]
    fn what_is_left_of_a_task_ends_and_other_tasks_go_on() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = sleeper(Some(dir.path()));
        let other = BTreeSet::from([TaskKey {
            rank: Rank(1),
            ..key()
        }]);
        assert!(end_remains(dir.path(), &other).is_empty());
        assert!(process.try_wait().unwrap().is_none(), "its task runs");
        let over = BTreeSet::from([key()]);
        assert_eq!(end_remains(dir.path(), &over), over);
        assert!(process.wait().is_ok_and(|s| !s.success()));
        assert!(end_remains(dir.path(), &over).is_empty());
    }
}
