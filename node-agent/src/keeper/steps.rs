//! Steps: extra programs in a running task. They share its sandbox, so whatever kills the task kills
//! them too, and a stopping task lasts until they finish.

use std::error::Error;
use std::process::Stdio;

use berth_host::process_tree::ProcessTree;
use berth_types::{HostUsage, TaskKey};

use crate::keeper::protocol::SpawnRequest;
use crate::keeper::requests::to_pid;
use crate::keeper::sandbox::{ProcessFiles, TaskSandbox};
use crate::keeper::server::{Keeper, PollSource};
use crate::task::usage;

impl Keeper {
    /// Starts a step, provided that its task is running and has not been asked to stop.
    pub(crate) fn on_spawn_step(&mut self, request: &SpawnRequest) {
        let Some(task) = self.tasks.get(&request.key) else {
            return;
        };
        let Some(running) = task.running() else {
            return;
        };
        if running.stop_requested || self.shutdown_kill_at.is_some() {
            return;
        }
        match self.spawn_step(request, running.sandbox) {
            Ok(pid) => self.track_step(request.key, pid),
            Err(error) => tracing::warn!(reason = error.to_string(), "a step cannot be started"),
        }
    }

    fn spawn_step(
        &self,
        request: &SpawnRequest,
        mut sandbox: TaskSandbox,
    ) -> Result<u32, Box<dyn Error>> {
        let files = ProcessFiles {
            cgroup_procs: self.confinement.open_procs(request.key)?,
            stdin: self.dev_null.try_clone()?,
            stdout: Stdio::null(),
            stderr: Stdio::inherit(),
        };
        Ok(sandbox.start(request, files)?)
    }

    /// Watches a step's process, so that it is reaped when it exits.
    fn track_step(&mut self, key: TaskKey, pid: u32) {
        match self.watch_process(pid, PollSource::Step(pid)) {
            Ok((_token, pidfd)) => {
                self.steps.insert(pid, (key, pidfd));
            }
            Err(error) => tracing::warn!(%error, pid, "a step cannot be watched"),
        }
    }

    pub(crate) fn on_step_exited(&mut self, pid: u32, token: u64) {
        let reaped = match usage::reap(to_pid(pid)) {
            // The process is still running.
            Ok(None) => return,
            reaped => reaped,
        };
        self.sources.remove(&token);
        if let Some((key, _)) = self.steps.remove(&pid)
            && let Ok(Some((_status, used))) = reaped
            && let Some(running) = self.running_mut(key)
        {
            running.step_usage = running.step_usage.merged(used);
        }
    }

    /// The CPU time of a task's steps that are not reaped yet. Reading their memory could block the keeper, so the
    /// agent samples that.
    pub(crate) fn live_step_usage(&self, task: TaskKey) -> HostUsage {
        let steps = self.steps.iter().filter(|(_, (key, _))| *key == task);
        HostUsage {
            cpu_ms: ProcessTree::from_roots(steps.map(|(pid, _)| to_pid(*pid)).collect()).cpu_ms(),
            mem_peak_bytes: 0,
        }
    }
}
