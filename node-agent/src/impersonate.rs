//! The agent at a user's files. It touches them with that account's rights, so that a link leads nowhere that the user could not go.

use std::fs::File;
use std::io;
use std::path::Path;

use berth_types::Account;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, open, openat2};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid, getgroups};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::exec_setup::Ids;

/// Gives the thread its own ids back.
struct Own(Ids);

impl Drop for Own {
    fn drop(&mut self) {
        let back = set_thread_res_uid(None, self.0.uid, None)
            .and_then(|()| set_thread_res_gid(None, self.0.gid, None))
            .and_then(|()| set_thread_groups(&self.0.groups));
        if back.is_err() {
            // The thread would do others' work as this user. Tasks outlive the agent.
            std::process::abort();
        }
    }
}

/// Does something with the account's effective ids, on this thread alone. `work` must start no thread and no process.
pub(crate) fn acting<T>(account: Option<&Account>, work: impl FnOnce() -> T) -> io::Result<T> {
    let Some(account) = account else {
        return Ok(work());
    };
    let theirs = Ids::of(account)?;
    let own = Ids {
        uid: geteuid(),
        gid: getegid(),
        groups: getgroups()?,
    };
    set_thread_groups(&theirs.groups)?;
    let _own = Own(own);
    set_thread_res_gid(None, theirs.gid, None)?;
    set_thread_res_uid(None, theirs.uid, None)?;
    Ok(work())
}

/// Opens a regular file for reading. A pipe would block, and `/proc/self/fd` leads to the agent's own files.
pub(crate) fn open_plain(path: &Path) -> io::Result<File> {
    regular(open_by(
        path,
        OFlags::RDONLY,
        0,
        ResolveFlags::NO_MAGICLINKS,
    )?)
}

/// The same for a canonical path, which must not have got a link since.
pub(crate) fn open_canonical(path: &Path) -> io::Result<File> {
    regular(open_by(path, OFlags::RDONLY, 0, ResolveFlags::NO_SYMLINKS)?)
}

/// Opens a file for appending, or makes it.
pub(crate) fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    open_by(
        path,
        OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND,
        mode,
        ResolveFlags::NO_MAGICLINKS,
    )
}

fn open_by(path: &Path, flags: OFlags, mode: u32, links: ResolveFlags) -> io::Result<File> {
    let (flags, mode) = (
        flags | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC,
        Mode::from_raw_mode(mode),
    );
    Ok(File::from(match openat2(CWD, path, flags, mode, links) {
        // Before Linux 5.6, or behind a filter of that time.
        Err(Errno::NOSYS | Errno::PERM) => {
            let real = path
                .canonicalize()
                .ok()
                .filter(|_| links != ResolveFlags::NO_SYMLINKS);
            open(
                real.as_deref().unwrap_or(path),
                flags | OFlags::NOFOLLOW,
                mode,
            )?
        }
        opened => opened?,
    }))
}

fn regular(file: File) -> io::Result<File> {
    match file.metadata()?.is_file() {
        true => Ok(file),
        false => Err(io::Error::other("it is no regular file")),
    }
}

/// The beginning of a regular file as text.
pub(crate) fn read_plain(path: &Path, most_bytes: u64) -> io::Result<String> {
    io::read_to_string(io::Read::take(open_plain(path)?, most_bytes))
}
