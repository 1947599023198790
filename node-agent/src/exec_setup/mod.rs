//! Process setup between fork and exec: the only place where a process switches to an account.
//!
//! Tasks, steps, shells, hooks and the cache's programs all start through [`ExecSetup::apply`]. Paths that a user has
//! chosen are touched only after privileges are dropped.

mod private_dev;
pub mod script;
pub mod start_cost;
pub mod trampoline;

use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use berth_proto::env_vars::DEFAULT_UMASK;
use berth_types::UnixAccount;
use rustix::fs::{Mode, OFlags, fcntl_setfl, open};
use rustix::io::{Errno, Result};
use rustix::process::{self, Gid, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use serde::{Deserialize, Serialize};

use self::private_dev::PrivateDev;

// Sentinel errnos that tell the parent which stage failed. No exec fails with these.
const HIDE_DEVICES_FAILED: Errno = Errno::BADSLT;
const MOUNT_FAILED: Errno = Errno::BADRQC;
const DROP_PRIVILEGES_FAILED: Errno = Errno::NOTUNIQ;
const CHDIR_FAILED: Errno = Errno::BADR;
const REDIRECT_FAILED: Errno = Errno::BADFD;

/// How long a child may take from switching account to its exec.
const EXEC_TIMEOUT_SECS: u8 = 10;

/// The account, mounts, output files and CPU affinity that a child takes on between fork and exec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecSetup {
    /// The account to switch to; `None` keeps the current one.
    pub account: Option<UnixAccount>,
    /// Always applied with an account; without one, only if it is stricter than the default.
    pub umask: u32,
    /// Device files that the process must not open.
    pub hidden: Vec<String>,
    /// Empty if the cgroup device filter blocks `hidden`. Otherwise the process gets a private `/dev` without those
    /// files; a keeper of an earlier release mounts this file over them instead.
    pub cover: String,
    /// The working directory; `/` if empty.
    pub work_dir: String,
    /// Files for stdout and stderr; `None` inherits them.
    pub output: Option<[String; 2]>,
    /// Bind mounts, as source and target.
    #[serde(default)]
    pub binds: Vec<[String; 2]>,
    /// Initial CPU affinity; empty means any CPU.
    #[serde(default)]
    pub cpus: Vec<u16>,
}

impl ExecSetup {
    /// A setup that only switches account.
    pub fn for_account(account: Option<&UnixAccount>) -> Self {
        Self {
            account: account.cloned(),
            umask: DEFAULT_UMASK,
            ..Self::default()
        }
    }

    /// The setup of a step in this task; `None` if the task has none either.
    pub(crate) fn for_step(&self, work_dir: &str) -> Option<Self> {
        (*self != Self::default()).then(|| Self {
            work_dir: work_dir.to_owned(),
            output: Some(["/dev/null"; 2].map(String::from)),
            ..self.clone()
        })
    }

    /// The device files that the cgroup's filter must deny. With a `cover`, a private `/dev` hides them instead.
    pub(crate) fn denied_devices(&self) -> &[String] {
        if self.cover.is_empty() {
            &self.hidden
        } else {
            &[]
        }
    }

    /// A setup that only creates a private `/dev`, for trial runs.
    pub(crate) fn with_private_dev() -> Self {
        Self {
            hidden: vec!["/dev/nvidia0".to_owned()],
            cover: "/dev/null".to_owned(),
            ..Self::default()
        }
    }

    /// Makes the child perform the setup, or fail to start. Call after adding any other pre-exec hook that needs
    /// privileges.
    ///
    /// # Errors
    /// Fails if a path contains a NUL byte, or an ID is `u32::MAX`, which the kernel reads as "no change".
    #[allow(unsafe_code)]
    pub fn apply(&self, command: &mut Command) -> io::Result<()> {
        let output = self.output.as_ref().map(c_paths).transpose()?;
        let work_dir = if self.work_dir.is_empty() {
            c"/".to_owned()
        } else {
            CString::new(self.work_dir.as_str())?
        };
        let umask = Mode::from_raw_mode(self.umask & 0o777);
        let is_stricter_umask = (self.umask & !DEFAULT_UMASK) != 0;
        let ids = self
            .account
            .as_ref()
            .map(AccountIds::from_account)
            .transpose()?;
        let needs_private_dev = !self.hidden.is_empty() && !self.cover.is_empty();
        let private_dev = needs_private_dev
            .then(|| PrivateDev::without(&self.hidden))
            .transpose()?;
        let binds: Vec<_> = self.binds.iter().map(c_paths).collect::<io::Result<_>>()?;
        let cpus = cpu_set(&self.cpus);

        // Mounts come first, since they need privileges. The user's paths come last, once those are dropped.
        let enter = move || {
            if private_dev.is_some() || !binds.is_empty() {
                private_dev::unshare_mounts().map_err(|_| MOUNT_FAILED)?;
            }
            if let Some(private_dev) = &private_dev {
                private_dev.enter().map_err(|_| HIDE_DEVICES_FAILED)?;
            }
            for [source, target] in &binds {
                rustix::mount::mount_bind(&**source, &**target).map_err(|_| MOUNT_FAILED)?;
            }
            if let Some(cpus) = &cpus {
                // The operator's cpuset may exclude all of these CPUs. The task should still run.
                let _ = thread::sched_setaffinity(None, cpus);
            }
            if let Some(ids) = &ids {
                arm_exec_timeout();
                drop_privileges(ids).map_err(|_| DROP_PRIVILEGES_FAILED)?;
            }
            if ids.is_some() || is_stricter_umask {
                process::umask(umask);
            }
            if let Some([stdout, stderr]) = &output {
                redirect_output(stdout, stderr).map_err(|_| REDIRECT_FAILED)?;
            }
            Ok(process::chdir(&*work_dir).map_err(|_| CHDIR_FAILED)?)
        };
        // SAFETY: the closure runs between fork and exec. It only makes system calls on memory allocated beforehand,
        // takes no lock, and its error is a plain errno.
        unsafe {
            command.pre_exec(enter);
        }
        Ok(())
    }

    /// If a spawn failed during this setup, returns the reason and whether the node is to blame.
    pub fn describe_failure(&self, error: &io::Error) -> Option<(String, bool)> {
        let errno = Errno::from_io_error(error)?;
        let reason = match errno {
            HIDE_DEVICES_FAILED => "the node cannot hide the other GPUs from it".to_owned(),
            MOUNT_FAILED => "the node cannot give it its own mounts".to_owned(),
            DROP_PRIVILEGES_FAILED => "the node cannot start it under its account".to_owned(),
            CHDIR_FAILED => format!("working directory {} cannot be entered", self.work_dir),
            REDIRECT_FAILED => format!("cannot write {}", self.output.as_ref()?.join(" or ")),
            _ => return None,
        };
        let is_node_fault = !matches!(errno, CHDIR_FAILED | REDIRECT_FAILED);
        Some((reason, is_node_fault))
    }
}

fn c_paths([first, second]: &[String; 2]) -> io::Result<[CString; 2]> {
    Ok([
        CString::new(first.as_str())?,
        CString::new(second.as_str())?,
    ])
}

fn cpu_set(cpus: &[u16]) -> Option<thread::CpuSet> {
    let mut set = thread::CpuSet::new();
    for cpu in cpus.iter().copied().map(usize::from) {
        if cpu < thread::CpuSet::MAX_CPU {
            set.set(cpu);
        }
    }
    (!cpus.is_empty()).then_some(set)
}

/// An account's numeric IDs, validated for use in system calls.
pub(crate) struct AccountIds {
    pub(crate) uid: Uid,
    pub(crate) gid: Gid,
    pub(crate) groups: Vec<Gid>,
}

impl AccountIds {
    pub(crate) fn from_account(account: &UnixAccount) -> io::Result<Self> {
        let mut ids = account.groups.iter().chain([&account.uid, &account.gid]);
        // The kernel reads `u32::MAX` as "no change".
        if ids.any(|id| *id == u32::MAX) {
            return Err(Errno::INVAL.into());
        }
        Ok(Self {
            uid: Uid::from_raw(account.uid),
            gid: Gid::from_raw(account.gid),
            groups: account.groups.iter().copied().map(Gid::from_raw).collect(),
        })
    }
}

/// Kills the child unless it execs in time; exec deletes the timer. The keeper blocks until the exec, and the user
/// could stop the process first, or name a mount that hangs.
#[allow(unsafe_code)]
fn arm_exec_timeout() {
    // SAFETY: all zeroes is valid for both structures, and the system calls access only them and `timer`.
    unsafe {
        let mut event: libc::sigevent = std::mem::zeroed();
        let mut time: libc::itimerspec = std::mem::zeroed();
        let mut timer: libc::c_int = 0;
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGKILL;
        time.it_value.tv_sec = EXEC_TIMEOUT_SECS.into();
        let status = libc::syscall(
            libc::SYS_timer_create,
            libc::CLOCK_MONOTONIC,
            &raw const event,
            &raw mut timer,
        );
        if status == 0 {
            let flags = 0usize;
            let no_old_value = 0usize;
            libc::syscall(
                libc::SYS_timer_settime,
                timer,
                flags,
                &raw const time,
                no_old_value,
            );
        }
    }
}

/// Permanently sets the real, effective and saved IDs. Per-thread calls suffice, since the child has one thread.
#[allow(unsafe_code)]
fn drop_privileges(AccountIds { uid, gid, groups }: &AccountIds) -> Result<()> {
    let parent = process::getppid();
    let death_signal = process::parent_process_death_signal()?;
    // Join a new session keyring, or all tasks would share the service's. Where keyrings are not allowed, there is none
    // to share.
    // SAFETY: this system call reads no memory.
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
        // Make sure that root cannot be regained.
        if thread::set_thread_uid(Uid::ROOT).is_ok() {
            return Err(Errno::PERM);
        }
    }
    // Changing IDs clears the parent-death signal, which makes a `fence` task die with the keeper.
    process::set_parent_process_death_signal(death_signal)?;
    // If the parent exited while the signal was cleared, it would never be sent.
    if death_signal.is_none() || process::getppid() == parent {
        Ok(())
    } else {
        Err(Errno::SRCH)
    }
}

fn redirect_output(stdout: &CStr, stderr: &CStr) -> Result<()> {
    let open_append = |path: &CStr| {
        // Non-blocking, so that a FIFO at this path cannot stall the keeper.
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = open(path, flags, Mode::from_raw_mode(0o666))?;
        // Setting the flags also clears `NONBLOCK`, which the program does not expect.
        fcntl_setfl(&file, OFlags::APPEND).map(|()| file)
    };
    rustix::stdio::dup2_stdout(open_append(stdout)?)?;
    rustix::stdio::dup2_stderr(open_append(stderr)?)
}
