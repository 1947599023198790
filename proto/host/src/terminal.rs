//! A terminal for a program.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use rustix::fs::OFlags;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

/// Makes a terminal of so many rows and columns: this side of it, and the program's.
pub fn open(size: (u32, u32)) -> io::Result<(OwnedFd, OwnedFd)> {
    let ours = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    grantpt(&ours)?;
    unlockpt(&ours)?;
    let name = ptsname(&ours, Vec::new())?;
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let theirs = rustix::fs::open(name, flags, rustix::fs::Mode::empty())?;
    resize(&ours, size)?;
    Ok((ours, theirs))
}

/// The program gets a signal if the size has changed.
pub fn resize(terminal: impl AsFd, (rows, columns): (u32, u32)) -> io::Result<()> {
    let cells = |count: u32| u16::try_from(count).unwrap_or(u16::MAX).max(1);
    let size = Winsize {
        ws_row: cells(rows),
        ws_col: cells(columns),
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    Ok(tcsetwinsize(terminal, size)?)
}

/// Has a program use the terminal for all three of its standard files.
pub fn attach(command: &mut Command, terminal: OwnedFd) -> io::Result<()> {
    let terminal = File::from(terminal);
    command
        .stdin(Stdio::from(terminal.try_clone()?))
        .stdout(Stdio::from(terminal.try_clone()?))
        .stderr(Stdio::from(terminal));
    Ok(())
}

/// Gives the program a session of its own, and if it has a terminal, that as the one which controls it. It ends with this process.
#[allow(unsafe_code)]
pub fn own_session(command: &mut Command, has_terminal: bool) {
    let begin = move || {
        rustix::process::setsid()?;
        if has_terminal {
            rustix::process::ioctl_tiocsctty(rustix::stdio::stdin())?;
        }
        Ok(())
    };
    // SAFETY: the closure runs between fork and exec. It makes one setsid(2) and one ioctl(2) on a descriptor that is open there,
    // allocates nothing, takes no lock, and its error is a bare number.
    unsafe {
        command.pre_exec(begin);
    }
}
