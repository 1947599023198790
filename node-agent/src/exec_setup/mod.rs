//! The way into a task: the one place where a process becomes an account.
//!
//! Tasks, steps, shells, hooks and the store's programs all start through [`Entry::apply`]. Whatever a user has named, a directory
//! or a file, is touched only after the privileges are gone.

mod private_dev;
pub mod script;
pub mod start_cost;
pub mod trampoline;

use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use berth_types::Account;
use rustix::fs::{Mode, OFlags, fcntl_setfl, open};
use rustix::io::{Errno, Result};
use rustix::process::{self, Gid, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use serde::{Deserialize, Serialize};

use self::private_dev::OwnDev;

/// What a start fails with at each stage; no exec fails with these.
const NOT_HIDDEN: Errno = Errno::BADSLT;
const NOT_MOUNTED: Errno = Errno::BADRQC;
const NOT_DROPPED: Errno = Errno::NOTUNIQ;
const NO_WORK_DIR: Errno = Errno::BADR;
const NO_OUTPUT: Errno = Errno::BADFD;
const SECONDS_TO_EXEC: u8 = 10;

/// What happens between fork and exec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Who it becomes; it stays who it is if `None`.
    pub account: Option<Account>,
    /// Counts with an account, and without one if it keeps more private than the usual one.
    pub umask: u32,
    /// Device files that it must not open.
    pub hidden: Vec<String>,
    /// Empty where the filter of its task's control group hides them. Else it gets a `/dev` without them; a keeper of an earlier
    /// release mounts this file over them instead.
    pub cover: String,
    /// Where it starts; `/` if empty.
    pub work_dir: String,
    /// Files for standard output and standard error, instead of those that it inherits.
    pub output: Option<[String; 2]>,
    /// Directories that it finds in place of others: source and target.
    #[serde(default)]
    pub binds: Vec<[String; 2]>,
    /// The CPUs that it starts on; any if empty.
    #[serde(default)]
    pub cpus: Vec<u16>,
}

impl Entry {
    /// Nothing but another account.
    pub fn of(account: Option<&Account>) -> Self {
        Self {
            account: account.cloned(),
            umask: berth_proto::env_vars::USUAL_UMASK,
            ..Self::default()
        }
    }

    /// Nothing but a `/dev` of its own, for trials.
    pub(crate) fn with_own_dev() -> Self {
        Self {
            hidden: vec!["/dev/nvidia0".to_owned()],
            cover: "/dev/null".to_owned(),
            ..Self::default()
        }
    }

    /// Has the command's process do all of it, or not start. Comes after all else that needs privileges.
    ///
    /// # Errors
    /// If a path has a NUL byte, or an id is the one that means "no change".
    #[allow(unsafe_code)]
    pub fn apply(&self, command: &mut Command) -> io::Result<()> {
        let path = |text: &String| CString::new(text.as_str());
        let output: Vec<CString> = self
            .output
            .iter()
            .flatten()
            .map(path)
            .collect::<std::result::Result<_, _>>()?;
        let work_dir = if self.work_dir.is_empty() {
            c"/".to_owned()
        } else {
            path(&self.work_dir)?
        };
        let umask = Mode::from_raw_mode(self.umask & 0o777);
        let is_private = self.umask & !berth_proto::env_vars::USUAL_UMASK != 0;
        let ids = self.account.as_ref().map(Ids::of).transpose()?;
        let needs_own_dev = !self.hidden.is_empty() && !self.cover.is_empty();
        let own_dev = needs_own_dev
            .then(|| OwnDev::without(&self.hidden))
            .transpose()?;
        let binds = self.binds.iter().flatten().map(path);
        let binds: Vec<CString> = binds.collect::<std::result::Result<_, _>>()?;
        let cpus = cpu_set(&self.cpus);
        let enter = move || {
            if own_dev.is_some() || !binds.is_empty() {
                private_dev::unshare_mounts().map_err(|_| NOT_MOUNTED)?;
            }
            own_dev
                .iter()
                .try_for_each(OwnDev::enter)
                .map_err(|_| NOT_HIDDEN)?;
            for [source, target] in binds.as_chunks().0 {
                rustix::mount::mount_bind(&**source, &**target).map_err(|_| NOT_MOUNTED)?;
            }
            if let Some(cpus) = &cpus {
                // A cpuset of the operator's may have none of them, and the task runs all the same.
                let _ = thread::sched_setaffinity(None, cpus);
            }
            if let Some(ids) = &ids {
                bound_time_to_exec();
                drop_privileges(ids).map_err(|_| NOT_DROPPED)?;
            }
            if ids.is_some() || is_private {
                process::umask(umask);
            }
            redirect(&output).map_err(|_| NO_OUTPUT)?;
            Ok(process::chdir(&*work_dir).map_err(|_| NO_WORK_DIR)?)
        };
        // SAFETY: the closure runs between fork and exec. It makes system calls with what was allocated before, takes no lock, and its
        // error is a bare number.
        unsafe {
            command.pre_exec(enter);
        }
        Ok(())
    }

    /// If a start has failed on its way in: why, and whether the node is to blame.
    pub fn failure(&self, error: &io::Error) -> Option<(String, bool)> {
        Some(match Errno::from_io_error(error)? {
            NOT_HIDDEN => (
                "the node cannot hide the other GPUs from it".to_owned(),
                true,
            ),
            NOT_MOUNTED => ("the node cannot give it its own mounts".to_owned(), true),
            NOT_DROPPED => (
                "the node cannot start it under its account".to_owned(),
                true,
            ),
            NO_WORK_DIR => (
                format!("working directory {} cannot be entered", self.work_dir),
                false,
            ),
            NO_OUTPUT => (
                format!("cannot write {}", self.output.as_ref()?.join(" or ")),
                false,
            ),
            _ => return None,
        })
    }
}

fn cpu_set(cpus: &[u16]) -> Option<thread::CpuSet> {
    let mut set = thread::CpuSet::new();
    let known = cpus.iter().map(|cpu| usize::from(*cpu));
    known
        .filter(|cpu| *cpu < thread::CpuSet::MAX_CPU)
        .for_each(|cpu| set.set(cpu));
    (!cpus.is_empty()).then_some(set)
}

/// An account as the kernel takes it.
pub(crate) struct Ids {
    pub(crate) uid: Uid,
    pub(crate) gid: Gid,
    pub(crate) groups: Vec<Gid>,
}

impl Ids {
    pub(crate) fn of(account: &Account) -> io::Result<Self> {
        if account
            .groups
            .iter()
            .chain([&account.uid, &account.gid])
            .any(|id| *id == u32::MAX)
        {
            return Err(Errno::INVAL.into());
        }
        Ok(Self {
            uid: Uid::from_raw(account.uid),
            gid: Gid::from_raw(account.gid),
            groups: account.groups.iter().copied().map(Gid::from_raw).collect(),
        })
    }
}

/// The keeper waits for the exec, and the account can stop the process before it, or name a mount that hangs. Exec deletes the timer.
#[allow(unsafe_code)]
fn bound_time_to_exec() {
    // SAFETY: zero is a value of both structures, and the system calls use them and `timer` alone.
    unsafe {
        let (mut event, mut time, mut timer): (libc::sigevent, libc::itimerspec, libc::c_int) =
            std::mem::zeroed();
        (event.sigev_notify, event.sigev_signo) = (libc::SIGEV_SIGNAL, libc::SIGKILL);
        time.it_value.tv_sec = SECONDS_TO_EXEC.into();
        if libc::syscall(
            libc::SYS_timer_create,
            libc::CLOCK_MONOTONIC,
            &raw const event,
            &raw mut timer,
        ) == 0
        {
            libc::syscall(
                libc::SYS_timer_settime,
                timer,
                0usize,
                &raw const time,
                0usize,
            );
        }
    }
}

/// For good: real, effective and saved ids. The process has one thread here.
#[allow(unsafe_code)]
fn drop_privileges(Ids { uid, gid, groups }: &Ids) -> Result<()> {
    let (parent, death) = (process::getppid(), process::parent_process_death_signal()?);
    // All tasks would share the service's keyring. Where keyrings are not allowed there is none to share.
    // SAFETY: a system call that reads no memory.
    unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, 0usize) };
    thread::set_thread_groups(groups)?;
    thread::set_thread_res_gid(*gid, *gid, *gid)?;
    thread::set_thread_res_uid(*uid, *uid, *uid)?;
    if !uid.is_root() {
        let none = CapabilitySet::empty();
        thread::set_capabilities(
            None,
            CapabilitySets {
                effective: none,
                permitted: none,
                inheritable: none,
            },
        )?;
        if thread::set_thread_uid(Uid::ROOT).is_ok() {
            return Err(Errno::PERM);
        }
    }
    // The kernel forgets it with the old ids, and `fence` rests on it.
    process::set_parent_process_death_signal(death)?;
    match death.is_none() || process::getppid() == parent {
        true => Ok(()),
        false => Err(Errno::SRCH),
    }
}

fn redirect(output: &[CString]) -> Result<()> {
    let [stdout, stderr] = output else {
        return Ok(());
    };
    let appended = |path: &CStr| {
        // A pipe in the file's place must not hold the keeper up.
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = open(path, flags, Mode::from_raw_mode(0o666))?;
        fcntl_setfl(&file, OFlags::APPEND).map(|()| file)
    };
    rustix::stdio::dup2_stdout(appended(stdout)?)?;
    rustix::stdio::dup2_stderr(appended(stderr)?)
}
