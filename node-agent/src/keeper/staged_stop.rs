//! Who is asked to end first: the processes of a task that handle SIGTERM, because they may have something to save.
//!
//! In `python train.py | tee log` SIGTERM would end `tee` at once, and then the program that saves could not print any more. So `tee`
//! is asked once the program has ended. The shell that waits for both is asked with it: it must not go on with its next command.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use berth_types::TaskKey;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::gpu::procfs::{children, handles, is_around_container, state_and_on};
use crate::keeper::orphans::lives_in;

/// Most processes of a task that are looked at.
const MOST: usize = 4_096;
/// The longest that the others may take to pass on the last output of the savers.
const FLUSH: Duration = Duration::from_secs(1);

/// Tasks of which only those were asked so far.
#[derive(Debug, Default)]
pub(crate) struct Savers(BTreeMap<TaskKey, Asked>);

#[derive(Debug)]
struct Asked {
    group: Pid,
    savers: Vec<Pid>,
    others: Vec<Pid>,
    /// When the last saver was seen to have ended.
    saved: Option<Instant>,
}

impl Savers {
    /// Asks a task to end, of which this is the first process. True if the others are still to be asked.
    pub(crate) fn ask(&mut self, key: TaskKey, group: Pid) -> bool {
        let savers = savers(group);
        // Not where nobody has anything to save, or everybody has.
        let is_partial =
            (!savers.others.is_empty() || savers.contained) && !savers.handle.is_empty();
        if !is_partial {
            // The number is ours until the task is reaped.
            let _ = kill_process_group(group, Signal::TERM);
            return false;
        }
        // The image goes with the shell that waits, so there it is asked with the others.
        for pid in savers
            .wait
            .iter()
            .filter(|_| !savers.contained)
            .chain(&savers.handle)
        {
            // Gone in between is as good.
            let _ = kill_process(*pid, Signal::TERM);
        }
        let asked = Asked {
            group,
            savers: savers.handle,
            others: savers.others,
            saved: None,
        };
        self.0.insert(key, asked);
        true
    }

    /// Asks the others of the tasks whose savers have ended. `is_live` says which first processes are still ours. True if some are
    /// left to look at.
    pub(crate) fn ask_others(&mut self, is_live: impl Fn(&TaskKey) -> bool) -> bool {
        self.0.retain(|key, asked| {
            if !is_live(key) {
                return false;
            }
            asked.savers.retain(|pid| lives_in(*pid, asked.group));
            let is_due = asked.savers.is_empty()
                && (asked.saved.get_or_insert_with(Instant::now).elapsed() >= FLUSH
                    || !asked.others.iter().copied().any(is_busy));
            if is_due {
                let _ = kill_process_group(asked.group, Signal::TERM);
            }
            !is_due
        });
        !self.0.is_empty()
    }
}

#[derive(Default)]
struct Found {
    handle: Vec<Pid>,
    /// Those that do not handle the signal, and have started others.
    wait: Vec<Pid>,
    /// Processes of neither kind.
    others: Vec<Pid>,
    /// They are in a container.
    contained: bool,
}

/// Looks at the first process of a task and what it has started in its group.
fn savers(first: Pid) -> Found {
    let mut found = Found::default();
    let mut left = vec![first];
    let mut seen = 0;
    while let Some(pid) = left.pop() {
        seen += 1;
        if seen > MOST {
            // Too many to choose among: all are asked.
            found.handle.clear();
            return found;
        }
        let mut children = children(pid);
        children.extend(stands_for(pid));
        let waits = !children.is_empty();
        left.extend(children);
        if !lives_in(pid, first) {
            continue;
        }
        match handles(pid, Signal::TERM.as_raw().unsigned_abs()) {
            true if is_around_container(pid) => found.contained = true,
            true => found.handle.push(pid),
            false if waits => found.wait.push(pid),
            false => found.others.push(pid),
        }
    }
    found
}

/// True if a process is runnable or waits for the disk, as the reader of a pipe is while it has input.
fn is_busy(pid: Pid) -> bool {
    let stat = state_and_on(pid.as_raw_nonzero().get().unsigned_abs());
    stat.is_some_and(|stat| stat.trim_start().starts_with(['R', 'D']))
}

/// A program that has left its work to a copy of a standby has that one's id in its name.
fn stands_for(pid: Pid) -> Option<Pid> {
    let name = std::fs::read_to_string(format!("/proc/{}/comm", pid.as_raw_nonzero())).ok()?;
    Pid::from_raw(
        name.trim_end()
            .strip_prefix("berth:")?
            .parse::<u32>()
            .ok()?
            .try_into()
            .ok()?,
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use berth_types::{Epoch, JobId, Rank};

    use super::*;

    #[test]
    fn the_reader_of_a_pipe_outlives_the_program_that_saves() {
        let saves =
            "trap 'sleep 0.2; echo saved; exit 3' TERM; echo ready; while :; do sleep 0.05; done";
        let mut child = Command::new("sh")
            .args(["-c", "sh -c \"$SAVES\" | cat; echo next"])
            .env("SAVES", saves)
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        let mut out = std::io::BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        std::io::BufRead::read_line(&mut out, &mut line).unwrap();
        let key = TaskKey {
            job: JobId(1),
            epoch: Epoch(1),
            rank: Rank(0),
        };
        let mut savers = Savers::default();
        let group = Pid::from_child(&child);
        assert!(savers.ask(key, group));
        let until = Instant::now() + Duration::from_secs(10);
        while savers.ask_others(|_| true) && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(5));
        }
        line.clear();
        std::io::BufRead::read_line(&mut out, &mut line).unwrap();
        assert_eq!(line, "saved\n");
        child.wait().unwrap();
        line.clear();
        std::io::BufRead::read_line(&mut out, &mut line).unwrap();
        assert_eq!(line, "", "the shell does not go on");
    }
}
