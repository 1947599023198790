//! The variables that stand for a task's [`Origin`] and [`Watch`]. Some are there for tasks to read; all of them are how jobs, masters
//! and agents from before these fields say the same.

use std::collections::BTreeMap;

use berth_agent_protocol::LaunchTask;
use berth_types::{Origin, Watch};

/// Directory that the command was called in. Tasks start there if the node has it and they may write there.
pub const DIRECTORY: &str = "BERTH_SUBMIT_DIR";
/// Set if standard input is passed on to rank 0.
pub const INPUT: &str = "BERTH_INPUT";
/// Id of the step that rank 0 is, with a terminal of so many rows and columns: `ID ROWS COLUMNS`.
pub const TERMINAL: &str = "BERTH_TERMINAL";
/// The submitter's umask in octal, if it is not [`USUAL_UMASK`].
pub const UMASK: &str = "BERTH_UMASK";
/// The pattern of watched checkpoints, for the Python package in the task's programs.
pub const WATCH: &str = "BERTH_CHECKPOINT_WATCH";
/// The file that makes one of them complete.
pub const COMPLETE: &str = "BERTH_CHECKPOINT_COMPLETE";
/// With the value `auto`, a task's Python programs report their steps.
pub const PROGRESS: &str = "BERTH_PROGRESS";
/// Of a task under an account whose job does not tell one.
pub const USUAL_UMASK: u32 = 0o022;
/// In the directory of an allocation's task: a `tls_dir` with the job's own certificate.
pub const JOB_TLS: &str = "job-tls";
/// For Slurm's commands in a node's hook: the masters' addresses.
pub const NODE_MASTERS: &str = "BERTH_NODE_MASTERS";
/// For Slurm's commands in a hook that runs as the agent: the node's `tls_dir`.
pub const NODE_TLS_DIR: &str = "BERTH_NODE_TLS_DIR";

/// Sets the variables that a task may read. `work_dir` is the job's.
pub fn publish(
    origin: &Origin,
    work_dir: &str,
    watch: Option<&Watch>,
    env: &mut BTreeMap<String, String>,
) {
    if !origin.directory.is_empty() && work_dir.is_empty() {
        env.insert(DIRECTORY.into(), origin.directory.clone());
    }
    if let Some(umask) = origin.umask.filter(|umask| *umask != USUAL_UMASK) {
        env.entry(UMASK.into()).or_insert(format!("{umask:03o}"));
    }
    if let Some(watch) = watch {
        env.insert(PROGRESS.into(), "auto".into());
        env.insert(WATCH.into(), watch.pattern.clone());
        if !watch.complete.is_empty() {
            env.insert(COMPLETE.into(), watch.complete.clone());
        }
    }
}

/// Sets the variables that tell an older agent of standard input and terminal. The step of input is then
/// [`INPUT_ID`](crate::step::INPUT_ID), where the agent has one.
pub fn name_caller(origin: &Origin, env: &mut BTreeMap<String, String>) {
    if origin.input.is_some() {
        env.insert(INPUT.into(), "1".into());
    }
    if let Some(terminal) = &origin.terminal {
        let told = format!("{} {} {}", terminal.step, terminal.rows, terminal.columns);
        env.insert(TERMINAL.into(), told);
    }
}

/// True for a worker of an allocation that runs no command of its job, and so no supervisor of checkpoints.
pub fn only_waits(launch: &LaunchTask) -> bool {
    let has_command = (launch.batch.as_ref())
        .is_none_or(|own| own.spec.is_held_for(berth_types::HeldFor::Script));
    launch.rules.allocation && (launch.key.rank.0 > 0 || !has_command)
}
