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
const PTMX_MAJOR: u32 = 5;
const PTMX_MINOR: u32 = 2;

enum DevEntryKind {
    Directory,
    File,
    Link(CString),
}

struct DevEntry {
    /// The relative name, through which the host's entry is reached.
    name: CString,
    /// The absolute path, which lies in the private `/dev` once that is mounted.
    path: CString,
    kind: DevEntryKind,
}

/// The contents of a private `/dev`, allocated before the fork.
pub(super) struct PrivateDev {
    visible: Vec<DevEntry>,
    /// Hidden files in subdirectories, such as `/dev/dri/renderD128`.
    nested_hidden: Vec<CString>,
}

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
            let is_dir = entry.file_type()?.is_dir();
            if hidden.iter().any(|file| path.as_os_str() == file.as_str()) {
                continue;
            }
            let kind = match std::fs::read_link(&path) {
                Ok(target) => DevEntryKind::Link(c_path(target)?),
                Err(_) if is_dir => DevEntryKind::Directory,
                Err(_) => DevEntryKind::File,
            };
            visible.push(DevEntry {
                name: c_path(entry.file_name().into())?,
                path: c_path(path)?,
                kind,
            });
        }
        let mut nested_hidden = Vec::new();
        // Subdirectories are mirrored whole, so hidden files in them must be covered afterwards.
        let is_nested = |file: &&String| file.matches('/').count() > 2;
        for file in hidden.iter().filter(is_nested) {
            nested_hidden.push(c_path(file.into())?);
        }
        Ok(Self {
            visible,
            nested_hidden,
        })
    }

    /// Mounts the private `/dev`. Call between fork and exec, in a new mount namespace.
    pub(super) fn enter(&self) -> Result<()> {
        // Relative names keep resolving in the host's `/dev` after it is covered.
        chdir(c"/dev")?;
        mount(c"none", c"/dev", c"tmpfs", MountFlags::NOSUID, c"mode=755")?;
        for DevEntry { name, path, kind } in &self.visible {
            match mirror_entry(name, path, kind) {
                // A device may have disappeared since it was listed.
                Ok(()) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error),
            }
        }
        for file in &self.nested_hidden {
            mount_bind_recursive(c"/dev/null", &**file)?;
        }
        // Read-only, or NVIDIA's libraries would run `nvidia-modprobe` to recreate the missing files.
        let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID;
        mount_remount(c"/dev", flags, c"")
    }
}

/// Recreates a host entry in the private `/dev`, usually by bind-mounting it onto an empty placeholder.
fn mirror_entry(name: &CStr, path: &CStr, kind: &DevEntryKind) -> Result<()> {
    match kind {
        DevEntryKind::Link(target) => return symlink(&**target, path),
        // The kernel looks for `pts` next to `ptmx`, which fails if `ptmx` is a bind-mounted file.
        DevEntryKind::File if path == PTMX => {
            let device = makedev(PTMX_MAJOR, PTMX_MINOR);
            return mknodat(CWD, PTMX, FileType::CharacterDevice, Mode::empty(), device)
                .and_then(|()| chmod(PTMX, Mode::from_raw_mode(0o666)))
                .or_else(|_| symlink(c"pts/ptmx", PTMX));
        }
        DevEntryKind::File => mknodat(CWD, path, FileType::RegularFile, Mode::empty(), 0)?,
        DevEntryKind::Directory => mkdir(path, Mode::empty())?,
    }
    mount_bind_recursive(name, path)
}
