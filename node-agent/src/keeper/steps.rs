//! Programs beside a running task: steps. They are in its process group and its control group, so whatever ends the task ends them, and
//! a task that was asked to stop lasts until they are done.

use std::os::unix::process::CommandExt;
use std::process::Stdio;

use berth_host::process_tree::ProcessTree;
use berth_types::{HostUsage, TaskKey};
use rustix::process::{PidfdFlags, pidfd_open};

use crate::keeper::protocol::SpawnRequest;
use crate::keeper::requests::to_pid;
use crate::keeper::server::{HeldPhase, Keeper, Source};
use crate::keeper::spawn;
use crate::task::usage;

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
            Ok(child) => self.hold_beside(request.key, child.id()),
            Err(reason) => tracing::warn!(reason, "a step cannot be started"),
        }
    }

    /// Remembers it until it is over, so that its number is given back.
    fn hold_beside(&mut self, key: TaskKey, pid: u32) {
        let watched = pidfd_open(to_pid(pid), PidfdFlags::empty())
            .and_then(|pidfd| Ok((self.watch(&pidfd, Source::Beside(pid))?, pidfd)));
        match watched {
            Ok((_, pidfd)) => _ = self.beside.insert(pid, (key, pidfd)),
            Err(error) => tracing::warn!(%error, pid, "a step cannot be watched"),
        }
    }

    pub(crate) fn on_beside_ended(&mut self, pid: u32, token: u64) {
        let Some(reaped) = usage::reap(to_pid(pid)).transpose() else {
            return;
        };
        self.sources.remove(&token);
        if let Some((key, _)) = self.beside.remove(&pid)
            && let Ok((_, used)) = reaped
            && let Some(held) = self.tasks.get_mut(&key)
            && let HeldPhase::Running(running) = &mut held.phase
        {
            running.step_usage = running.step_usage.merged(used);
        }
    }

    /// The CPU time of a task's steps that are not reaped yet. Reading their memory could block the keeper, so the agent samples that.
    pub(crate) fn usage_beside(&self, task: TaskKey) -> HostUsage {
        let steps = self.beside.iter().filter(|(_, (key, _))| *key == task);
        HostUsage {
            cpu_ms: ProcessTree::of(steps.map(|(pid, _)| to_pid(*pid)).collect()).cpu_ms(),
            mem_peak_bytes: 0,
        }
    }
}
