//! Pre-exec hooks that confine a child before its program runs: its cgroup, its OOM score, and dying with the parent.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::fs::{Mode, OFlags, open};
use rustix::io::Errno;
use rustix::process::Signal;

/// The error that a spawn returns if the child could not enter the cgroup. No exec fails with this errno.
pub const ENTER_FAILED: Errno = Errno::NOLINK;

/// Makes the kernel kill the child when this process exits.
#[allow(unsafe_code)]
pub fn kill_on_parent_exit(command: &mut Command) {
    let parent = rustix::process::getpid();
    let set_death_signal = move || {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        // If the parent has already exited, the signal would never be sent.
        if rustix::process::getppid() == Some(parent) {
            Ok(())
        } else {
            Err(Errno::SRCH.into())
        }
    };
    // SAFETY: the closure runs between fork and exec. It makes one prctl(2) and one getppid(2), allocates nothing,
    // takes no lock, and its error is a bare number.
    unsafe {
        command.pre_exec(set_death_signal);
    }
}

/// Makes the child move itself into a cgroup before exec. `procs` is the cgroup's open `cgroup.procs`.
#[allow(unsafe_code)]
pub fn enter_before_exec(command: &mut Command, procs: File) {
    // In `cgroup.procs`, PID 0 stands for the writing process.
    let enter = move || match rustix::io::write(&procs, b"0") {
        Ok(_) => Ok(()),
        Err(_) => Err(ENTER_FAILED.into()),
    };
    // SAFETY: the closure runs between fork and exec. It makes one write(2) to a descriptor that was opened before,
    // allocates nothing, takes no lock, and its error is a bare number.
    unsafe {
        command.pre_exec(enter);
    }
}

/// Makes the child and all that it starts the OOM killer's first choice. If root does this, the user cannot undo it.
#[allow(unsafe_code)]
pub fn prefer_for_oom_kill(command: &mut Command) {
    let raise_score = || {
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        // Some containers forbid this. The task should still run.
        if let Ok(file) = open(c"/proc/self/oom_score_adj", flags, Mode::empty()) {
            let _ = rustix::io::write(&file, b"1000");
        }
        Ok(())
    };
    // SAFETY: the closure runs between fork and exec. It opens, writes and closes one file, allocates nothing and takes
    // no lock.
    unsafe {
        command.pre_exec(raise_score);
    }
}
