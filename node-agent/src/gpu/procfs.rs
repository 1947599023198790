//! What the kernel says of a process.

pub(crate) use berth_host::process_tree::{children, state_and_on};
use rustix::process::Pid;

/// The parent and the start of a process, in ticks since the machine's boot.
pub(crate) fn parent_and_start(pid: u32) -> Option<(u32, u64)> {
    let stat = state_and_on(pid)?;
    let mut fields = stat.split_whitespace();
    let parent = fields.nth(1)?.parse().ok()?;
    let start = fields.nth(17)?.parse().ok()?;
    Some((parent, start))
}

/// True if a process has a handler for a signal.
pub(crate) fn handles(pid: Pid, number: u32) -> bool {
    let pid = pid.as_raw_nonzero();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    let caught = caught.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    caught.is_some_and(|mask| mask >> (number.max(1) - 1) & 1 == 1)
}

/// The real user id of a process: who has started it, also if its program is set-uid.
pub(crate) fn real_uid(pid: u32) -> Option<u32> {
    let status = std::fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    ids.split_whitespace().next()?.parse().ok()
}

/// True for the process that Apptainer leaves around a container, and for the podman that has started another in a namespace. It passes
/// every signal on, and the image goes when the first program inside ends.
pub(crate) fn is_around_container(pid: Pid) -> bool {
    let read = |pid: Pid, file| {
        std::fs::read(format!("/proc/{}/{file}", pid.as_raw_nonzero())).unwrap_or_default()
    };
    let is_podman = |pid| read(pid, "comm") == b"podman\n";
    read(pid, "cmdline").starts_with(b"Apptainer runtime parent")
        || is_podman(pid) && children(pid).into_iter().any(is_podman)
}

/// A process whose name is no text.
#[cfg(test)]
pub(crate) struct Unnamed(pub(crate) std::process::Child);

#[cfg(test)]
impl Unnamed {
    /// With this mark in its environment.
    pub(crate) fn start(task_dir: &std::path::Path) -> Self {
        use std::io::Read;
        use std::os::unix::process::CommandExt;
        let mut child = std::process::Command::new("sh")
            .arg("-c")
            .arg(r"printf '\377) (\376' > /proc/$$/comm && echo && read forever")
            .env(crate::keeper::orphans::MARK, task_dir)
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .process_group(0)
            .spawn()
            .expect("there is a shell");
        let mut ready = [0];
        let stdout = child.stdout.as_mut().expect("it is piped");
        stdout.read_exact(&mut ready).expect("it has its name");
        Self(child)
    }
}

#[cfg(test)]
impl Drop for Unnamed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
