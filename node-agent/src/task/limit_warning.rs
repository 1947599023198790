//! A signal before the time limit.

use std::fs::{self, File};
use std::io::Read;

use berth_types::TaskKey;
use berth_types::slurm_job::TASKS_COMMAND;
use rustix::process::{Pid, Signal, kill_process};

use crate::gpu::procfs::{handles, is_around_container};
use crate::keeper::orphans::{marked_task, processes_of};
use crate::layout::Layout;
use crate::task::manifest::{self, TaskManifest};

/// Of the signals that a job can ask for, those that bash catches for the sake of a trap for its exit.
const FATAL: [(Signal, &str); 7] = [
    (Signal::HUP, "HUP"),
    (Signal::INT, "INT"),
    (Signal::USR1, "USR1"),
    (Signal::USR2, "USR2"),
    (Signal::ALARM, "ALRM"),
    (Signal::TERM, "TERM"),
    (Signal::XCPU, "XCPU"),
];
/// So much of a script is read.
const MAX_SCRIPT_BYTES: u64 = 1 << 20;

/// Sends it to the processes of a task that handle it. The others would end. False if none does, which the task's log says once.
pub(crate) fn send(key: TaskKey, number: u8, is_retry: bool, layout: &Layout) -> bool {
    let tasks_dir = layout.tasks();
    let (Some(signal), Ok(manifest)) = (
        Signal::from_named_raw(number.into()),
        TaskManifest::of(layout, key),
    ) else {
        return false;
    };
    let mut count = 0;
    for pid in processes_of(key.job, manifest.uid(), &tasks_dir) {
        let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let Some(process) = process.filter(|pid| marked_task(*pid, &tasks_dir) == Some(key)) else {
            continue;
        };
        if is_handled_by(process, number) && kill_process(process, signal).is_ok() {
            count += 1;
        }
    }
    if count > 0 {
        tracing::info!(job = %key.job, rank = %key.rank, signal = number, processes = count, "the time limit is near");
    } else if !is_retry {
        let text = format!(
            "the time limit is near, and no process of this task handles signal {number}; it stays pending until one does"
        );
        manifest::tell(layout, key, &text);
    }
    count > 0
}

pub(super) fn is_handled_by(process: Pid, number: u8) -> bool {
    handles(process, number.into())
        && !is_around_container(process)
        && is_for_it(process.as_raw_nonzero().get().unsigned_abs(), number)
}

/// False for two that have a handler and must not get the signal: `berth run`, whose ranks get it by themselves, and a bash that
/// has a trap for its exit alone. That catches all fatal signals, and then dies of them.
fn is_for_it(pid: u32, number: u8) -> bool {
    let mut text = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    if program.ends_with("berth") || program.ends_with(TASKS_COMMAND) {
        let mut words = text.split(|byte| *byte == 0);
        let is_of_step = words.next().is_some_and(|name| {
            name.ends_with(b"srun") || name.ends_with(TASKS_COMMAND.as_bytes())
        });
        return !is_of_step && words.next() != Some(b"run");
    }
    let catches = |signal: Signal| {
        let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
        process.is_some_and(|process| handles(process, signal.as_raw().unsigned_abs()))
    };
    if !(program.ends_with("bash") && catches(Signal::ILL) && catches(Signal::SYS)) {
        return true;
    }
    // Where bash keeps its script open.
    let script = format!("/proc/{pid}/fd/255");
    if fs::metadata(&script).is_ok_and(|found| found.is_file()) {
        let _ =
            File::open(script).and_then(|file| file.take(MAX_SCRIPT_BYTES).read_to_end(&mut text));
    }
    names_signal(&String::from_utf8_lossy(&text), number)
}

/// By its name anywhere, or by its number in a line with `trap`.
fn names_signal(script: &str, number: u8) -> bool {
    let Some((_, name)) = FATAL
        .iter()
        .find(|(signal, _)| signal.as_raw() == i32::from(number))
    else {
        return true;
    };
    let number = number.to_string();
    script.lines().any(|line| {
        let mut words = line.split(|c: char| !c.is_ascii_alphanumeric());
        words.any(|word| {
            word.to_ascii_uppercase().trim_start_matches("SIG") == *name
                || word == number && line.contains("trap ")
        })
    })
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn bash_gets_the_signal_only_if_it_has_a_trap_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let usr1 = u8::try_from(Signal::USR1.as_raw()).unwrap();
        for (traps, gets_it) in [
            ("trap : EXIT", false),
            ("trap : EXIT; trap : SIGUSR1", true),
            ("trap : EXIT usr1", true),
            (&format!("trap : 0 {usr1}"), true),
        ] {
            let text = format!("{traps}\necho ready; read line");
            fs::write(dir.path().join("script"), &text).unwrap();
            for args in [&["-c", &text][..], &["script"]] {
                let mut bash = Command::new("bash");
                bash.args(args).current_dir(dir.path());
                let mut bash = (bash.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()).unwrap();
                let mut out = std::io::BufReader::new(bash.stdout.take().unwrap());
                out.read_line(&mut String::new()).unwrap();
                assert_eq!(is_for_it(bash.id(), usr1), gets_it, "{traps} {args:?}");
                bash.wait().unwrap();
            }
        }
    }
}
