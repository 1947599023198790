//! Sends the signal that warns a task of its approaching time limit.

use std::fs::{self, File};
use std::io::Read;

use berth_types::TaskKey;
use berth_types::slurm_job::TASKS_COMMAND;
use rustix::process::{Pid, Signal, kill_process};

use crate::gpu::procfs::{has_signal_handler, is_container_wrapper};
use crate::keeper::orphans::{job_processes, raw_pid, task_from_environ, to_pid};
use crate::layout::DataLayout;
use crate::task::manifest::{self, TaskManifest};

/// Signals that a job can request, and that bash catches merely to run an `EXIT` trap.
const FATAL_SIGNALS: [(Signal, &str); 7] = [
    (Signal::HUP, "HUP"),
    (Signal::INT, "INT"),
    (Signal::USR1, "USR1"),
    (Signal::USR2, "USR2"),
    (Signal::ALARM, "ALRM"),
    (Signal::TERM, "TERM"),
    (Signal::XCPU, "XCPU"),
];
const MAX_SCRIPT_BYTES: u64 = 1 << 20;

/// Signals those of a task's processes that have a handler; the others would be killed. Returns false if there are
/// none, and notes that once in the task's log.
pub(crate) fn send(key: TaskKey, number: u8, is_retry: bool, layout: &DataLayout) -> bool {
    let tasks_dir = layout.tasks_dir();
    let Some(signal) = Signal::from_named_raw(number.into()) else {
        return false;
    };
    let Ok(manifest) = TaskManifest::load(layout, key) else {
        return false;
    };
    let mut count = 0;
    for pid in job_processes(key.job, manifest.uid(), &tasks_dir).filter_map(to_pid) {
        if task_from_environ(pid, &tasks_dir) != Some(key) || !is_handled_by(pid, number) {
            continue;
        }
        if kill_process(pid, signal).is_ok() {
            count += 1;
        }
    }
    if count > 0 {
        tracing::info!(job = %key.job, rank = %key.rank, signal = number, processes = count, "the time limit is near");
    } else if !is_retry {
        let text = format!(
            "the time limit is near, and no process of this task handles signal {number}; it stays pending until one does"
        );
        manifest::log_notice(layout, key, &text);
    }
    count > 0
}

pub(super) fn is_handled_by(process: Pid, number: u8) -> bool {
    has_signal_handler(process, number.into())
        && !is_container_wrapper(process)
        && wants_signal(process, number)
}

/// False for two kinds of process that have a handler but must not be signalled: `berth run`, whose ranks are signalled
/// directly, and a bash with only an `EXIT` trap, which catches every fatal signal and then dies of it.
fn wants_signal(process: Pid, number: u8) -> bool {
    let pid = raw_pid(process);
    let cmdline = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    if program.ends_with("berth") || program.ends_with(TASKS_COMMAND) {
        let mut args = cmdline.split(|byte| *byte == 0);
        let is_step_launcher = args.next().is_some_and(|name| {
            name.ends_with(b"srun") || name.ends_with(TASKS_COMMAND.as_bytes())
        });
        return !is_step_launcher && args.next() != Some(b"run");
    }

    let catches = |signal: Signal| has_signal_handler(process, signal.as_raw().unsigned_abs());
    // For an `EXIT` trap, bash catches even these signals, which scripts hardly ever trap.
    let has_exit_trap = program.ends_with("bash") && catches(Signal::ILL) && catches(Signal::SYS);
    if !has_exit_trap {
        return true;
    }
    // Search the command line and the script, which bash keeps open on descriptor 255.
    let mut text = cmdline;
    let script = format!("/proc/{pid}/fd/255");
    if fs::metadata(&script).is_ok_and(|metadata| metadata.is_file()) {
        let _ =
            File::open(script).and_then(|file| file.take(MAX_SCRIPT_BYTES).read_to_end(&mut text));
    }
    may_trap_signal(&String::from_utf8_lossy(&text), number)
}

/// Whether `script` may trap the signal: it has the name anywhere, or the number on a line with `trap`.
fn may_trap_signal(script: &str, number: u8) -> bool {
    let Some((_, name)) = FATAL_SIGNALS
        .iter()
        .find(|(signal, _)| signal.as_raw() == i32::from(number))
    else {
        // Bash catches other signals only if the script asks for them.
        return true;
    };
    let number = number.to_string();
    script.lines().any(|line| {
        let mut words = line.split(|c: char| !c.is_ascii_alphanumeric());
        words.any(|word| {
            word.to_ascii_uppercase().trim_start_matches("SIG") == *name
                || (word == number && line.contains("trap "))
        })
    })
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn bash_is_signalled_only_if_it_traps_the_signal() {
        let dir = tempfile::tempdir().unwrap();
        let usr1 = u8::try_from(Signal::USR1.as_raw()).unwrap();
        for (traps, expected) in [
            ("trap : EXIT", false),
            ("trap : EXIT; trap : SIGUSR1", true),
            ("trap : EXIT usr1", true),
            (&format!("trap : 0 {usr1}"), true),
        ] {
            let text = format!("{traps}\necho ready; read line");
            fs::write(dir.path().join("script"), &text).unwrap();
            for args in [&["-c", &text][..], &["script"]] {
                let mut bash = Command::new("bash")
                    .args(args)
                    .current_dir(dir.path())
                    .stdin(Stdio::piped())
                    .stdout(Stdio::piped())
                    .spawn()
                    .unwrap();
                let mut out = std::io::BufReader::new(bash.stdout.take().unwrap());
                out.read_line(&mut String::new()).unwrap();
                let pid = Pid::from_child(&bash);
                assert_eq!(wants_signal(pid, usr1), expected, "{traps} {args:?}");
                bash.wait().unwrap();
            }
        }
    }
}
