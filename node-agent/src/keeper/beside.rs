//! Programs beside a running task: steps. They are in its process group and its control group, so whatever ends the task ends them, and
//! a task that was asked to stop lasts until they are done.

use std::os::unix::process::CommandExt;
use std::process::Stdio;

use rustix::process::{PidfdFlags, WaitOptions, pidfd_open, waitpid};

use crate::keeper::protocol::SpawnRequest;
use crate::keeper::requests::to_pid;
use crate::keeper::server::{HeldPhase, Keeper, Source};
use crate::keeper::spawn;

impl Keeper {
    /// Starts one, if its task runs and was not asked to stop.
    pub(crate) fn on_spawn_beside(&mut self, request: &SpawnRequest) {
        let Some(held) = self.tasks.get(&request.key) else {
            return;
        };
        let HeldPhase::Running(running) = &held.phase else {
            return;
        };
        if running.asked || self.stopping.is_some() {
            return;
        }
        let (group, fence) = (running.pid, held.fence);
        let started = self.confinement.enter(request.key).and_then(|procs| {
            let mut command = spawn::command(request, procs, fence).map_err(|e| e.to_string())?;
            let stdin = self.null.try_clone().map_err(|e| e.to_string())?;
            command
                .stdin(stdin)
                .stdout(Stdio::null())
                .process_group(to_pid(group).as_raw_nonzero().get());
            command.spawn().map_err(|e| e.to_string())
        });
        match started {
            Ok(child) => self.hold_beside(child.id()),
            Err(reason) => tracing::warn!(reason, "a step cannot be started"),
        }
    }

    /// Remembers it until it is over, so that its number is given back.
    fn hold_beside(&mut self, pid: u32) {
        let watched = pidfd_open(to_pid(pid), PidfdFlags::empty())
            .and_then(|pidfd| Ok((self.watch(&pidfd, Source::Beside(pid))?, pidfd)));
        match watched {
            Ok((_, pidfd)) => _ = self.beside.insert(pid, pidfd),
            Err(error) => tracing::warn!(%error, pid, "a step cannot be watched"),
        }
    }

    pub(crate) fn on_beside_ended(&mut self, pid: u32, token: u64) {
        if !matches!(waitpid(Some(to_pid(pid)), WaitOptions::NOHANG), Ok(None)) {
            self.sources.remove(&token);
            self.beside.remove(&pid);
        }
    }
}
