//! Keeps file descriptors and ignored signals that this process inherited from reaching the keeper, and through it
//! every task.

use std::os::fd::BorrowedFd;

use rustix::io::{FdFlags, fcntl_setfd};

/// Sets close-on-exec on every descriptor except stdin, stdout and stderr. Call before starting any thread or opening
/// any file; files opened later get the flag when they are opened.
#[allow(unsafe_code)]
pub fn close_on_exec() {
    let Ok(entries) = std::fs::read_dir("/proc/self/fd") else {
        return;
    };
    let open_fds: Vec<i32> = entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|fd| *fd > libc::STDERR_FILENO)
        .collect();
    for fd in open_fds {
        // SAFETY: the descriptor was just open, and no other thread exists to close it. (The directory's own descriptor
        // is closed by now, which only makes the call fail.) It is borrowed for one call, which neither closes nor
        // keeps it.
        let fd = unsafe { BorrowedFd::borrow_raw(fd) };
        // Fails only for the directory's closed descriptor.
        let _ = fcntl_setfd(fd, FdFlags::CLOEXEC);
    }
}

/// Replaces `SIG_IGN`, as set by `nohup` and `&`, with a no-op handler. An ignored signal stays ignored across exec, so
/// no task could be hung up or interrupted; a handler is reset by exec.
#[allow(unsafe_code)]
pub fn catch_ignored_signals() {
    extern "C" fn noop_handler(_: libc::c_int) {}
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
        // SAFETY: an all-zero `sigaction` is valid, the calls access no other memory, and the handler does nothing.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut action);
            if action.sa_sigaction == libc::SIG_IGN {
                action.sa_sigaction = noop_handler as *const () as libc::sighandler_t;
                action.sa_flags = libc::SA_RESTART;
                libc::sigaction(signal, &raw const action, std::ptr::null_mut());
            }
        }
    }
}
