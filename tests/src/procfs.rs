//! Inspects processes through `/proc`, independently of what the daemons report.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::time::Duration;

/// Parent of the kernel's own threads.
const KTHREADD: i32 = 2;
/// Polls are 1 ms apart. An `exec` finishes within this many, even on a busy machine.
const MAX_EXEC_POLLS: u32 = 50;
/// The state of an established connection in `/proc/net/tcp`.
const TCP_ESTABLISHED: &str = "01";

// Fields of `/proc/PID/stat`, counted from 1 as in proc(5).
const STATE_FIELD: usize = 3;
const PARENT_FIELD: usize = 4;
const GROUP_FIELD: usize = 5;
const USER_TICKS_FIELD: usize = 14;
const SYSTEM_TICKS_FIELD: usize = 15;

/// A process that is not a zombie. Zombies do nothing and hold no resources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveProcess {
    pub pid: i32,
    pub parent: i32,
    /// Process group id.
    pub group: i32,
    /// Program and arguments.
    pub command: Vec<String>,
}

/// Returns field `number` of `/proc/PID/stat`, which must be `STATE_FIELD` or a later one.
fn stat_field(stat: &str, number: usize) -> Option<&str> {
    // The second field is a name in parentheses, which may hold anything.
    let (_, rest) = stat.rsplit_once(") ")?;
    rest.split(' ').nth(number - STATE_FIELD)
}

/// Reads one process; `None` if it is gone or a zombie.
pub fn read_process(pid: i32) -> Option<LiveProcess> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let state = stat_field(&stat, STATE_FIELD)?;
    if matches!(state, "Z" | "X") {
        return None;
    }
    Some(LiveProcess {
        pid,
        parent: stat_field(&stat, PARENT_FIELD)?.parse().ok()?,
        group: stat_field(&stat, GROUP_FIELD)?.parse().ok()?,
        command: split_nul(&fs::read(format!("/proc/{pid}/cmdline")).ok()?),
    })
}

pub fn is_alive(pid: i32) -> bool {
    read_process(pid).is_some()
}

/// CPU time that a process has used so far, in clock ticks (hundredths of a second), user and system.
pub fn cpu_ticks(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let user: u64 = stat_field(&stat, USER_TICKS_FIELD)?.parse().ok()?;
    let system: u64 = stat_field(&stat, SYSTEM_TICKS_FIELD)?.parse().ok()?;
    Some(user + system)
}

pub fn all_processes() -> Vec<LiveProcess> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter_map(read_process)
        .collect()
}

/// Returns a process's initial environment; empty if it cannot be read.
pub fn environment(pid: i32) -> BTreeMap<String, String> {
    split_nul(&environment_bytes(pid))
        .into_iter()
        .filter_map(|pair| {
            let (key, value) = pair.split_once('=')?;
            Some((key.to_owned(), value.to_owned()))
        })
        .collect()
}

/// Retries while the environment is empty, as it briefly is during `exec`, so that a task does not appear dead.
fn environment_bytes(pid: i32) -> Vec<u8> {
    for _ in 0..MAX_EXEC_POLLS {
        match fs::read(format!("/proc/{pid}/environ")) {
            Ok(bytes) if bytes.is_empty() => {}
            Ok(bytes) => return bytes,
            Err(_) => return Vec::new(),
        }
        // Kernel threads never have an environment.
        if read_process(pid).is_none_or(|process| process.parent == KTHREADD || pid == KTHREADD) {
            return Vec::new();
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Vec::new()
}

/// Finds the processes that mention `dir` in a `BERTH_` variable or in the arguments of a Berth binary, and their
/// descendants. Excludes this process and its ancestors.
pub fn belonging_to(dir: &Path) -> Vec<LiveProcess> {
    let needle = dir.to_string_lossy();
    let processes = all_processes();
    let parents: BTreeMap<i32, i32> = processes.iter().map(|p| (p.pid, p.parent)).collect();
    let spared = ancestors(&parents, std::process::id().cast_signed());
    let mut found: BTreeSet<i32> = processes
        .iter()
        .filter(|p| mentions(p, &needle))
        .map(|p| p.pid)
        .collect();
    loop {
        let children: Vec<i32> = processes
            .iter()
            .filter(|p| found.contains(&p.parent) && !found.contains(&p.pid))
            .map(|p| p.pid)
            .collect();
        if children.is_empty() {
            break;
        }
        found.extend(children);
    }
    processes
        .into_iter()
        .filter(|p| found.contains(&p.pid) && !spared.contains(&p.pid))
        .collect()
}

/// Finds which of `candidates` has the socket open.
pub fn socket_owner(inode: u64, candidates: &[i32]) -> Option<i32> {
    let socket = format!("socket:[{inode}]");
    candidates.iter().copied().find(|pid| {
        fs::read_dir(format!("/proc/{pid}/fd")).is_ok_and(|fds| {
            fds.flatten()
                .filter_map(|fd| fs::read_link(fd.path()).ok())
                .any(|link| link.to_string_lossy() == socket)
        })
    })
}

/// Finds the socket of the TCP connection from `port` to `remote_port`. The local port alone is not unique.
///
/// This can be slow: the table has every connection that was closed in the last minute.
pub fn connection_inode(port: u16, remote_port: u16) -> Option<u64> {
    let table = BufReader::new(fs::File::open("/proc/net/tcp").ok()?);
    let local = format!(":{port:04X}");
    let remote = format!(":{remote_port:04X}");
    let lines = table.lines().map_while(Result::ok);
    lines.filter(|line| line.contains(&local)).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, from, to, state, _, _, _, _, _, inode, ..] = fields[..] else {
            return None;
        };
        let is_match = from.ends_with(&local) && to.ends_with(&remote) && state == TCP_ESTABLISHED;
        inode.parse().ok().filter(|_| is_match)
    })
}

fn mentions(process: &LiveProcess, needle: &str) -> bool {
    let program = process.command.first().map(Path::new);
    let is_berth = program
        .and_then(Path::file_name)
        .is_some_and(|name| name.to_string_lossy().starts_with("berth"));
    (is_berth && process.command.iter().any(|arg| arg.contains(needle)))
        || environment(process.pid)
            .iter()
            .any(|(key, value)| key.starts_with("BERTH_") && value.contains(needle))
}

/// Returns `pid` and its ancestors.
fn ancestors(parents: &BTreeMap<i32, i32>, pid: i32) -> BTreeSet<i32> {
    let mut seen = BTreeSet::new();
    let mut current = pid;
    while seen.insert(current) {
        match parents.get(&current) {
            Some(&parent) => current = parent,
            None => break,
        }
    }
    seen
}

fn split_nul(bytes: &[u8]) -> Vec<String> {
    bytes
        .split(|byte| *byte == 0)
        .filter(|part| !part.is_empty())
        .map(|part| String::from_utf8_lossy(part).into_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::process::{Command, Stdio};
    use std::time::Instant;

    use super::*;

    #[test]
    fn belonging_to_finds_child_but_not_caller() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new("sleep")
            .arg("60")
            .env("BERTH_SOCKET", dir.path().join("socket"))
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let pid = child.id().cast_signed();
        let deadline = Instant::now() + Duration::from_secs(10);
        // Between fork and exec the child still has our own environment.
        while belonging_to(dir.path()).is_empty() && Instant::now() < deadline {
            std::thread::yield_now();
        }
        let found: Vec<i32> = belonging_to(dir.path()).iter().map(|p| p.pid).collect();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, vec![pid]);
        assert!(!is_alive(pid));
    }

    #[test]
    fn connection_is_traced_to_its_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let port = stream.local_addr().unwrap().port();
        let pid = std::process::id().cast_signed();
        let remote_port = listener.local_addr().unwrap().port();
        let unused_pid = 1_000_000_000;
        let inode = connection_inode(port, remote_port).unwrap();
        assert_eq!(socket_owner(inode, &[unused_pid, pid]), Some(pid));
        assert_eq!(socket_owner(inode, &[]), None);
        assert_eq!(connection_inode(port, remote_port - 1), None);
    }
}
