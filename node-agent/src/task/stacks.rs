//! Where a task that hangs is: the stacks of its threads go to its standard error, and so to its log.
//!
//! A task may write them itself when it is told to, as Berth's Python package does, or name a signal for it. Of others `py-spy` is
//! asked, if it is installed and may look.

use std::collections::BTreeMap;
use std::fs::File;
use std::process::Stdio;
use std::time::Duration;

use berth_types::TaskKey;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tokio::time::timeout;

use crate::exec_setup::Entry;
use crate::gpu::procfs::{parent_and_start, real_uid};
use crate::keeper::orphans::marked_task;
use crate::layout::Layout;
use crate::task::manifest::{self, TaskManifest};

/// How long looking into a process may take.
const DUMP_TIMEOUT: Duration = Duration::from_secs(10);
/// Most processes of a task that are looked into.
const PROCESSES: usize = 16;

/// How a task shows its stacks itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ByItself {
    /// The process that said so.
    pub(crate) pid: Pid,
    /// What it wants to be sent; a message if `None`.
    pub(crate) signal: Option<Signal>,
}

impl ByItself {
    /// If it may choose this signal: one of the two that are for programs' own use.
    pub(crate) fn new(pid: Pid, signal: i32) -> Option<Self> {
        let mut own = [Signal::USR1, Signal::USR2].into_iter();
        let signal = Some(own.find(|own| own.as_raw() == signal)?);
        Some(Self { pid, signal })
    }

    /// By a message.
    pub(crate) fn asked(pid: Pid) -> Self {
        Self { pid, signal: None }
    }
}

/// Has the stacks of a task written to its log. `ask` sends it the message.
pub(crate) async fn show(
    by_itself: Option<ByItself>,
    ask: impl FnOnce() + Send + 'static,
    pid: u32,
    layout: Layout,
    key: TaskKey,
) {
    let found = crate::blocking::spawn(move || {
        // A process that is gone may have left its number to another one.
        let by_itself = by_itself.filter(|by| marked_task(by.pid, &layout.tasks()) == Some(key));
        match by_itself.map(|by| (by.pid, by.signal)) {
            Some((_, None)) => {
                ask();
                return None;
            }
            Some((pid, Some(signal))) if kill_process(pid, signal).is_ok() => return None,
            _ => {}
        }
        let manifest = TaskManifest::of(&layout, key).ok()?;
        // Behind a shell or a launcher it is a child that hangs.
        let (uid, mut family) = (manifest.uid(), family(pid));
        family.retain(|pid| uid.is_none() || real_uid(*pid) == uid);
        let log = manifest::error_log(&layout, key).ok()?;
        Some((family, log, Entry::of(manifest.account())))
    });
    let Ok(Some((family, log, entry))) = found.await else {
        return;
    };
    let mut any = false;
    for pid in family {
        any |= dump(pid, &log, &entry).await;
    }
    if !any {
        tracing::info!(pid, "the stacks of a task cannot be seen");
    }
}

/// Has `py-spy` write the stacks of one process; false if it cannot, or if that is no Python.
async fn dump(pid: u32, log: &File, entry: &Entry) -> bool {
    let Ok(log) = log.try_clone() else {
        return false;
    };
    let mut command = Command::new("py-spy");
    command.args(["dump", "--pid", &pid.to_string()]);
    command
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(Stdio::null());
    command.kill_on_drop(true);
    // It reads what the user has made, and the user can read its environment.
    if entry.account.is_some() {
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    }
    if entry.apply(command.as_std_mut()).is_err() {
        return false;
    }
    let ended = timeout(DUMP_TIMEOUT, command.status()).await;
    matches!(ended, Ok(Ok(status)) if status.success())
}

/// A process and its descendants, parents first.
fn family(pid: u32) -> Vec<u32> {
    let all = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = all.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for pid in all {
        if let Some((parent, _)) = parent_and_start(pid) {
            children.entry(parent).or_default().push(pid);
        }
    }
    let mut family = vec![pid];
    let mut at = 0;
    while let Some(pid) = family.get(at).filter(|_| family.len() < PROCESSES) {
        family.extend(children.remove(pid).unwrap_or_default());
        at += 1;
    }
    family.truncate(PROCESSES);
    family
}
