//! A task's sandbox, and the only way to start a process in it.
//!
//! Tasks, standbys, added workers and speculative copies get a new sandbox. Steps enter their task's, and with them
//! shells, probes and the ranks of `srun`. The account, mounts and cores come from the task's manifest, as the
//! request's [`ExecSetup`](crate::exec_setup::ExecSetup). Resource limits are inherited from the keeper.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::cgroup::{CgroupLimits, enter};
use crate::exec_setup::script::TASK_PID;
use crate::keeper::protocol::SpawnRequest;

/// What the keeper imposes on every process of a task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskSandbox {
    pub(crate) limits: CgroupLimits,
    /// Whether the processes die with the keeper.
    fence: bool,
    /// 0 until the first process has started.
    process_group: u32,
}

/// The open files with which one process starts.
pub(super) struct ProcessFiles {
    /// The task's `cgroup.procs`, if cgroups are in use.
    pub(super) cgroup_procs: Option<File>,
    pub(super) stdin: File,
    pub(super) stdout: Stdio,
    pub(super) stderr: Stdio,
}

impl TaskSandbox {
    pub(super) fn new(request: &SpawnRequest, limits: CgroupLimits) -> Self {
        Self {
            limits,
            fence: request.fence,
            process_group: 0,
        }
    }

    /// Starts a process and returns its PID. The first one leads the process group, and the others join it.
    pub(super) fn start(&mut self, request: &SpawnRequest, files: ProcessFiles) -> io::Result<u32> {
        let mut command = Command::new(&request.program);
        if let Some((name, args)) = request.args.split_first() {
            command.arg0(name).args(args);
        }
        command
            .env_clear()
            .envs(request.env.iter().map(|(k, v)| (k, v)))
            .stdin(files.stdin)
            .stdout(files.stdout)
            .stderr(files.stderr)
            .process_group(self.process_group.cast_signed());
        if let Some(cgroup_procs) = files.cgroup_procs {
            enter::enter_before_exec(&mut command, cgroup_procs);
            // As for Kubernetes' best-effort pods. Otherwise, when all tasks together run out of memory, the kernel
            // kills the largest process even if it is within its limit.
            if self.limits.mem_bytes == 0 {
                enter::prefer_for_oom_kill(&mut command);
            }
        }
        if self.fence {
            enter::kill_on_parent_exit(&mut command);
        }
        match &request.exec_setup {
            Some(setup) => setup.apply(&mut command)?,
            None => {
                command.current_dir(&request.work_dir);
            }
        }
        // As under Slurm, a batch script finds its own PID in its environment.
        if Path::new(&request.program).ends_with(berth_types::slurm_job::SCRIPT_FILE) {
            berth_host::exec_with_pid(&mut command, &request.program, TASK_PID)?;
        }

        let pid = command.spawn()?.id();
        if self.process_group == 0 {
            self.process_group = pid;
        }
        Ok(pid)
    }
}
