//! `berth-agent enter`: performs the pre-exec setup when the keeper cannot, because the keeper is of an older version
//! or the task's stdin host must start first.
//!
//! The trampoline starts as the agent's user, so the task's variables are passed under prefixed names: a task's
//! `LD_PRELOAD` must not affect it.

use std::io::{self, Error, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

use super::ExecSetup;
use crate::impersonate::{append_to, as_account};
use crate::keeper::orphans::TASK_DIR_VARIABLE;
use crate::keeper::protocol::SpawnRequest;
use crate::layout::DataLayout;
use crate::step::input;

const SPEC_VARIABLE: &str = "BERTH_ENTER";
const TASK_ENV_PREFIX: &str = "BERTH_ENTER_";

#[derive(Serialize, Deserialize)]
struct TrampolineSpec {
    #[serde(rename = "entry")]
    setup: ExecSetup,
    program: String,
    /// Whether the task's stdin is forwarded from a caller.
    #[serde(default)]
    has_input: bool,
    /// Sent instead of `has_input` by an older agent whose binary has just been replaced by this one.
    #[serde(default, skip_serializing, rename = "door")]
    legacy_input_port: Option<serde::de::IgnoredAny>,
}

/// Rewrites a spawn request to go through the trampoline. With `has_input`, the task's stdin is forwarded from a
/// caller.
pub(crate) fn wrap_request(
    agent_binary: &Path,
    layout: &DataLayout,
    request: SpawnRequest,
    has_input: bool,
) -> SpawnRequest {
    let Some(setup) = request.exec_setup else {
        return request;
    };
    // The device filter belongs to the cgroup, so it remains the keeper's job. Keepers without setups have no filter.
    let keeper_log = |name: &str| layout.keeper_dir().join(name).display().to_string();
    let keeper_setup = (!setup.denied_devices().is_empty()).then(|| ExecSetup {
        hidden: setup.hidden.clone(),
        output: Some(["stdout.log", "stderr.log"].map(keeper_log)),
        ..ExecSetup::default()
    });
    let spec = TrampolineSpec {
        setup,
        program: request.program,
        has_input,
        legacy_input_port: None,
    };
    let spec_json = serde_json::to_string(&spec).expect("a trampoline spec always serialises");
    let task_dir = layout.task_dir(request.key).display().to_string();
    let mut env = vec![
        (SPEC_VARIABLE.to_owned(), spec_json),
        (TASK_DIR_VARIABLE.to_owned(), task_dir),
    ];
    for (name, value) in request.env {
        env.push((format!("{TASK_ENV_PREFIX}{name}"), value));
    }
    SpawnRequest {
        program: agent_binary.display().to_string(),
        args: ["berth-agent", "enter", "--"]
            .map(String::from)
            .into_iter()
            .chain(request.args)
            .collect(),
        env,
        work_dir: "/".to_owned(),
        // The keeper opens files in this directory with its own privileges, so it must not be one that a user controls.
        task_dir: layout.keeper_dir().display().to_string(),
        exec_setup: keeper_setup,
        ..request
    }
}

/// Execs the task's program, with `command` as its argv. Returns only on failure.
pub fn run(command: &[String]) -> io::Result<std::convert::Infallible> {
    let spec: TrampolineSpec =
        serde_json::from_str(&std::env::var(SPEC_VARIABLE).map_err(Error::other)?)?;
    let mut task = Command::new(&spec.program);
    if let Some((name, args)) = command.split_first() {
        task.arg0(name).args(args);
    }
    let task_env: Vec<(String, String)> = std::env::vars()
        .filter_map(|(name, value)| Some((name.strip_prefix(TASK_ENV_PREFIX)?.to_owned(), value)))
        .collect();
    if spec.has_input || spec.legacy_input_port.is_some() {
        task.stdin(start_stdin_host(&spec, &task_env)?);
    }
    task.env_clear().envs(task_env);
    spec.setup.apply(&mut task)?;

    let error = task.exec();
    let reason = match spec.setup.describe_failure(&error) {
        Some((reason, _)) => reason,
        None => format!("cannot run {}: {error}", spec.program),
    };
    Err(Error::other(reason))
}

/// Starts the process that serves the task's stdin. A failure is written to the task's log, which is not yet this
/// process's stderr.
fn start_stdin_host(spec: &TrampolineSpec, env: &[(String, String)]) -> io::Result<Stdio> {
    let started = match spec.legacy_input_port {
        // This binary cannot serve input in the way that the older agent expects.
        Some(_) => Err(Error::other("the node's agent is being upgraded")),
        None => {
            let task_dir = std::env::var_os(TASK_DIR_VARIABLE).unwrap_or_default();
            input::start(&spec.setup, task_dir.as_ref(), env)
        }
    };
    if let (Err(error), Some([_, stderr])) = (&started, &spec.setup.output) {
        let account = spec.setup.account.as_ref();
        let mut log = as_account(account, || append_to(stderr.as_ref(), 0o666))??;
        writeln!(log, "berth: no standard input: {error}")?;
    }
    started
}
