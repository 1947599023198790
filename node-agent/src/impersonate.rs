//! Accesses a user's files with that user's permissions, so that a symlink cannot lead the agent anywhere the user
//! could not go.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use berth_types::UnixAccount;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, open, openat2};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid, getgroups};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::exec_setup::AccountIds;

/// Restores the thread's original ids when dropped.
struct RestoreIdsGuard(AccountIds);

impl Drop for RestoreIdsGuard {
    fn drop(&mut self) {
        let AccountIds { uid, gid, groups } = &self.0;
        // The uid comes first, because changing groups needs the agent's privileges back.
        let restored = set_thread_res_uid(None, *uid, None)
            .and_then(|()| set_thread_res_gid(None, *gid, None))
            .and_then(|()| set_thread_groups(groups));
        if restored.is_err() {
            // Otherwise the thread would go on to do unrelated work as this user. Tasks survive the abort.
            std::process::abort();
        }
    }
}

/// Runs `work` with the account's effective ids, on this thread only. `work` must not start a thread or process.
/// Without an account, it runs as the agent.
pub(crate) fn as_account<T>(
    account: Option<&UnixAccount>,
    work: impl FnOnce() -> T,
) -> io::Result<T> {
    let Some(account) = account else {
        return Ok(work());
    };
    let user_ids = AccountIds::from_account(account)?;
    let agent_ids = AccountIds {
        uid: geteuid(),
        gid: getegid(),
        groups: getgroups()?,
    };
    set_thread_groups(&user_ids.groups)?;
    // From here on there is something to undo, even if one of the next calls fails.
    let _guard = RestoreIdsGuard(agent_ids);
    set_thread_res_gid(None, user_ids.gid, None)?;
    set_thread_res_uid(None, user_ids.uid, None)?;
    Ok(work())
}

/// Opens a regular file for reading. Rejects pipes, which would block, and links through `/proc/self/fd`, which lead to
/// the agent's own files.
pub(crate) fn open_regular(path: &Path) -> io::Result<File> {
    open_for_reading(path, ResolveFlags::NO_MAGICLINKS)
}

/// Opens a regular file by its canonical path, and fails if a symlink has since appeared in it.
pub(crate) fn open_canonical(path: &Path) -> io::Result<File> {
    open_for_reading(path, ResolveFlags::NO_SYMLINKS)
}

/// Opens a file for appending, creating it if needed.
pub(crate) fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
    open_restricted(path, flags, mode, ResolveFlags::NO_MAGICLINKS)
}

fn open_restricted(path: &Path, flags: OFlags, mode: u32, links: ResolveFlags) -> io::Result<File> {
    // Non-blocking, so that opening a FIFO cannot hang.
    let flags = flags | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let mode = Mode::from_raw_mode(mode);
    let fd = match openat2(CWD, path, flags, mode, links) {
        // `openat2` is unavailable before Linux 5.6, and under system call filters of that age.
        Err(Errno::NOSYS | Errno::PERM) => {
            // Approximate it: resolve symlinks beforehand where they are allowed, and refuse one as the last component.
            let flags = flags | OFlags::NOFOLLOW;
            match path.canonicalize() {
                Ok(real) if links != ResolveFlags::NO_SYMLINKS => open(&real, flags, mode)?,
                _ => open(path, flags, mode)?,
            }
        }
        opened => opened?,
    };
    Ok(File::from(fd))
}

fn open_for_reading(path: &Path, links: ResolveFlags) -> io::Result<File> {
    let file = open_restricted(path, OFlags::RDONLY, 0, links)?;
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(io::Error::other("it is not a regular file"))
    }
}

/// Reads up to `max_bytes` of a regular file as text.
pub(crate) fn read_regular(path: &Path, max_bytes: u64) -> io::Result<String> {
    io::read_to_string(open_regular(path)?.take(max_bytes))
}
