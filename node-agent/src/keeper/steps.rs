//! Steps: extra programs in a running task. They share its process group and cgroup, so whatever kills the task kills
//! them too, and a stopping task lasts until they finish.

use std::os::unix::process::CommandExt;
use std::process::Stdio;

use berth_host::process_tree::ProcessTree;
use berth_types::{HostUsage, TaskKey};
use rustix::process::{PidfdFlags, pidfd_open};

use crate::keeper::protocol::SpawnRequest;
use crate::keeper::requests::to_pid;
use crate::keeper::server::{Keeper, KeeperTaskPhase, PollSource};
use crate::keeper::spawn;
use crate::task::usage;

impl Keeper {
    /// Starts a step, provided that its task is running and has not been asked to stop.
    pub(crate) fn on_spawn_step(&mut self, request: &SpawnRequest) {
        let Some(task) = self.tasks.get(&request.key) else {
            return;
        };
        let KeeperTaskPhase::Running(running) = &task.phase else {
            return;
        };
        if running.stop_requested || self.shutdown_kill_at.is_some() {
            return;
        }
        let group = running.pid;
        let fence = task.fence;
        let started = self.confinement.open_procs(request.key).and_then(|procs| {
            let mut command =
                spawn::build_command(request, procs, fence).map_err(|e| e.to_string())?;
            let stdin = self.dev_null.try_clone().map_err(|e| e.to_string())?;
            command
                .stdin(stdin)
                .stdout(Stdio::null())
                .process_group(to_pid(group).as_raw_nonzero().get());
            command.spawn().map_err(|e| e.to_string())
        });
        match started {
            Ok(child) => self.track_step(request.key, child.id()),
            Err(reason) => tracing::warn!(reason, "a step cannot be started"),
        }
    }

    /// Watches a step's process, so that it is reaped when it exits.
    fn track_step(&mut self, key: TaskKey, pid: u32) {
        let watched = pidfd_open(to_pid(pid), PidfdFlags::empty())
            .and_then(|pidfd| Ok((self.watch(&pidfd, PollSource::Step(pid))?, pidfd)));
        match watched {
            Ok((_, pidfd)) => _ = self.steps.insert(pid, (key, pidfd)),
            Err(error) => tracing::warn!(%error, pid, "a step cannot be watched"),
        }
    }

    pub(crate) fn on_step_exited(&mut self, pid: u32, token: u64) {
        let Some(reaped) = usage::reap(to_pid(pid)).transpose() else {
            return;
        };
        self.sources.remove(&token);
        if let Some((key, _)) = self.steps.remove(&pid)
            && let Ok((_, used)) = reaped
            && let Some(task) = self.tasks.get_mut(&key)
            && let KeeperTaskPhase::Running(running) = &mut task.phase
        {
            running.step_usage = running.step_usage.merged(used);
        }
    }

    /// The CPU time of a task's steps that are not reaped yet. Reading their memory could block the keeper, so the agent samples that.
    pub(crate) fn live_step_usage(&self, task: TaskKey) -> HostUsage {
        let steps = self.steps.iter().filter(|(_, (key, _))| *key == task);
        HostUsage {
            cpu_ms: ProcessTree::from_roots(steps.map(|(pid, _)| to_pid(*pid)).collect()).cpu_ms(),
            mem_peak_bytes: 0,
        }
    }
}
