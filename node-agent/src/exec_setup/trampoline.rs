//! `berth-agent enter`: takes the way in where the keeper cannot. Its keeper may be of an older version, or the host of the task's
//! standard input has to be started first.
//!
//! It starts as the agent's user, so the task's variables travel under other names: `LD_PRELOAD` must mean nothing to it.

use std::io::{self, Error, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

use super::Entry;
use crate::impersonate::{acting, append_to};
use crate::keeper::orphans::MARK;
use crate::keeper::protocol::SpawnRequest;
use crate::layout::Layout;
use crate::step::input;

const ORDER: &str = "BERTH_ENTER";
const CARRIED: &str = "BERTH_ENTER_";

#[derive(Serialize, Deserialize)]
struct Order {
    entry: Entry,
    program: String,
    /// The task reads what a caller sends.
    #[serde(default)]
    has_input: bool,
    /// The same from an older agent, whose binary has just been replaced by this one.
    #[serde(default, skip_serializing, rename = "door")]
    input_port: Option<serde::de::IgnoredAny>,
}

/// The same start through `own`, this binary. With `has_input`, the task reads what a caller sends.
pub(crate) fn through(
    own: &Path,
    layout: &Layout,
    request: SpawnRequest,
    has_input: bool,
) -> SpawnRequest {
    let Some(entry) = request.entry else {
        return request;
    };
    let order = Order {
        entry,
        program: request.program,
        has_input,
        input_port: None,
    };
    let mut env = vec![
        (
            ORDER.to_owned(),
            serde_json::to_string(&order).expect("plain data is JSON"),
        ),
        (
            MARK.to_owned(),
            layout.task_dir(request.key).display().to_string(),
        ),
    ];
    env.extend(
        request
            .env
            .into_iter()
            .map(|(name, value)| (format!("{CARRIED}{name}"), value)),
    );
    SpawnRequest {
        program: own.display().to_string(),
        args: ["berth-agent", "enter", "--"]
            .map(String::from)
            .into_iter()
            .chain(request.args)
            .collect(),
        env,
        work_dir: "/".to_owned(),
        // The keeper opens files there as itself.
        task_dir: layout.keeper_dir().display().to_string(),
        entry: None,
        ..request
    }
}

/// Becomes the task's program, whose name and arguments these are.
///
/// # Errors
/// Always, if it returns.
pub fn run(command: &[String]) -> io::Result<std::convert::Infallible> {
    let order: Order = serde_json::from_str(&std::env::var(ORDER).map_err(Error::other)?)?;
    let mut task = Command::new(&order.program);
    if let Some((name, args)) = command.split_first() {
        task.arg0(name).args(args);
    }
    let carried = std::env::vars()
        .filter_map(|(name, value)| Some((name.strip_prefix(CARRIED)?.to_owned(), value)));
    let carried: Vec<(String, String)> = carried.collect();
    if order.has_input || order.input_port.is_some() {
        task.stdin(host_input(&order, &carried)?);
    }
    task.env_clear().envs(carried);
    order.entry.apply(&mut task)?;
    let error = task.exec();
    let failure = order.entry.failure(&error).map(|(why, _)| why);
    Err(Error::other(failure.unwrap_or_else(|| {
        format!("cannot run {}: {error}", order.program)
    })))
}

/// Starts the host of the task's input. A failure is written to the task's log, which is not this process's standard error yet.
fn host_input(order: &Order, env: &[(String, String)]) -> io::Result<Stdio> {
    let started = match order.input_port {
        Some(_) => Err(Error::other("the node's agent is being upgraded")),
        None => {
            let task_dir = std::env::var_os(MARK).unwrap_or_default();
            input::start(&order.entry, task_dir.as_ref(), env)
        }
    };
    if let (Err(error), Some([_, log])) = (&started, &order.entry.output) {
        let log = acting(order.entry.account.as_ref(), || {
            append_to(log.as_ref(), 0o666)
        });
        writeln!(log??, "berth: no standard input: {error}")?;
    }
    started
}
