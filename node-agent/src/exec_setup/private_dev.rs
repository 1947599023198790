//! A `/dev` without some device files, for nodes whose control groups cannot filter devices. Containers hide GPUs in this way.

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

enum Kind {
    Directory,
    File,
    Link(CString),
}

/// What the node's `/dev` has, but for the hidden files: names and paths, made before the fork. Then the hidden files in its directories.
pub(super) struct OwnDev(Vec<(CString, CString, Kind)>, Vec<CString>);

/// Gives the process a mount namespace. What the host mounts later, such as a home, still arrives.
#[allow(unsafe_code)]
pub(super) fn unshare_mounts() -> Result<()> {
    // SAFETY: only unsharing the table of open files is unsafe.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    mount_change(
        c"/",
        MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
    )
}

impl OwnDev {
    pub(super) fn without(hidden: &[String]) -> io::Result<Self> {
        let text = |path: PathBuf| CString::new(path.into_os_string().into_vec());
        let mut kept = Vec::new();
        for entry in std::fs::read_dir("/dev")? {
            let entry = entry?;
            let (path, kind) = (entry.path(), entry.file_type()?);
            if hidden.iter().any(|file| path.as_os_str() == file.as_str()) {
                continue;
            }
            let kind = match std::fs::read_link(&path) {
                Ok(target) => Kind::Link(text(target)?),
                Err(_) if kind.is_dir() => Kind::Directory,
                Err(_) => Kind::File,
            };
            kept.push((text(entry.file_name().into())?, text(path)?, kind));
        }
        let nested = hidden.iter().filter(|file| file.matches('/').count() > 2);
        let nested = nested.map(|file| text(file.into()));
        Ok(Self(kept, nested.collect::<std::result::Result<_, _>>()?))
    }

    /// Runs between fork and exec, in a mount namespace of its own.
    pub(super) fn enter(&self) -> Result<()> {
        // Bare names go on meaning the node's files.
        chdir(c"/dev")?;
        mount(c"none", c"/dev", c"tmpfs", MountFlags::NOSUID, c"mode=755")?;
        for (name, path, kind) in &self.0 {
            match take_over(name, path, kind) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error),
            }
        }
        for file in &self.1 {
            mount_bind_recursive(c"/dev/null", &**file)?;
        }
        // Else NVIDIA's libraries have `nvidia-modprobe` make the missing files anew.
        mount_remount(
            c"/dev",
            MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID,
            c"",
        )
    }
}

fn take_over(name: &CStr, path: &CStr, kind: &Kind) -> Result<()> {
    match kind {
        Kind::Link(target) => return symlink(&**target, path),
        // The kernel looks for `pts` beside it, which it cannot do from a mount of one file.
        Kind::File if path == PTMX => {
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
        Kind::File => mknodat(CWD, path, FileType::RegularFile, Mode::empty(), 0)?,
        Kind::Directory => mkdir(path, Mode::empty())?,
    }
    mount_bind_recursive(name, path)
}
