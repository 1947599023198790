//! Builds a private `/dev` that omits some device files, for nodes whose cgroups cannot filter devices. Containers hide
//! GPUs in the same way.

use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use rustix::fs::{CWD, FileType, Mode, chmod, makedev, mkdir, mknodat, symlink};
use rustix::io::{Errno, Result};
use rustix::mount::{
    MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change, mount_remount,
};
use rustix::process::chdir;
use rustix::thread::{UnshareFlags, unshare_unsafe};

const PTMX: &CStr = c"/dev/ptmx";

enum DevEntryKind {
    Directory,
    File,
    Link(CString),
}

/// The contents of a private `/dev`, allocated before the fork: the name, path and kind of each visible entry, and the
/// hidden files in subdirectories.
pub(super) struct PrivateDev(Vec<(CString, CString, DevEntryKind)>, Vec<CString>);

/// Gives the process its own mount namespace. Later host mounts, such as home directories, still propagate into it.
#[allow(unsafe_code)]
pub(super) fn unshare_mounts() -> Result<()> {
    // SAFETY: only unsharing the table of open files is unsafe.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    mount_change(
        c"/",
        MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
    )
}

impl PrivateDev {
    pub(super) fn without(hidden: &[String]) -> io::Result<Self> {
        let c_path = |path: PathBuf| CString::new(path.into_os_string().into_vec());
        let mut visible = Vec::new();
        for entry in std::fs::read_dir("/dev")? {
            let entry = entry?;
            let path = entry.path();
            let kind = entry.file_type()?;
            if hidden.iter().any(|file| path.as_os_str() == file.as_str()) {
                continue;
            }
            let kind = match std::fs::read_link(&path) {
                Ok(target) => DevEntryKind::Link(c_path(target)?),
                Err(_) if kind.is_dir() => DevEntryKind::Directory,
                Err(_) => DevEntryKind::File,
            };
            visible.push((c_path(entry.file_name().into())?, c_path(path)?, kind));
        }
        let nested = hidden.iter().filter(|file| file.matches('/').count() > 2);
        let nested = nested.map(|file| c_path(file.into()));
        Ok(Self(
            visible,
            nested.collect::<std::result::Result<_, _>>()?,
        ))
    }

    /// Mounts the private `/dev`. Call between fork and exec, in a new mount namespace.
    pub(super) fn enter(&self) -> Result<()> {
        // Relative names keep resolving in the host's `/dev` after it is covered.
        chdir(c"/dev")?;
        mount(c"none", c"/dev", c"tmpfs", MountFlags::NOSUID, c"mode=755")?;
        for (name, path, kind) in &self.0 {
            match mirror_entry(name, path, kind) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error),
            }
        }
        for file in &self.1 {
            mount_bind_recursive(c"/dev/null", &**file)?;
        }
        // Read-only, or NVIDIA's libraries would run `nvidia-modprobe` to recreate the missing files.
        mount_remount(
            c"/dev",
            MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID,
            c"",
        )
    }
}

fn mirror_entry(name: &CStr, path: &CStr, kind: &DevEntryKind) -> Result<()> {
    match kind {
        DevEntryKind::Link(target) => return symlink(&**target, path),
        // The kernel looks for `pts` next to `ptmx`, which fails if `ptmx` is a bind-mounted file.
        DevEntryKind::File if path == PTMX => {
            return mknodat(
                CWD,
                PTMX,
                FileType::CharacterDevice,
                Mode::empty(),
                makedev(5, 2),
            )
            .and_then(|()| chmod(PTMX, Mode::from_raw_mode(0o666)))
            .or_else(|_| symlink(c"pts/ptmx", PTMX));
        }
        DevEntryKind::File => mknodat(CWD, path, FileType::RegularFile, Mode::empty(), 0)?,
        DevEntryKind::Directory => mkdir(path, Mode::empty())?,
    }
    mount_bind_recursive(name, path)
}
