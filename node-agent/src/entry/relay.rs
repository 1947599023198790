//! `berth-agent enter`: takes the way in where the keeper cannot. Its keeper may be of an older version, or the task's feeder has to
//! be started first, since it needs the node's key.
//!
//! It starts as the agent's user, so the task's variables travel under other names: `LD_PRELOAD` must mean nothing to it.

use std::io::{self, Error};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use serde::{Deserialize, Serialize};

use super::Entry;
use crate::feed::{self, Door};
use crate::keeper::orphans::MARK;
use crate::keeper::protocol::SpawnRequest;
use crate::layout::Layout;

const ORDER: &str = "BERTH_ENTER";
const CARRIED: &str = "BERTH_ENTER_";

#[derive(Serialize, Deserialize)]
struct Order {
    entry: Entry,
    program: String,
    door: Option<Door>,
}

/// The same start through `own`, this binary. With a `door`, standard input is taken there.
pub(crate) fn through(
    own: &Path,
    layout: &Layout,
    request: SpawnRequest,
    door: Option<Door>,
) -> SpawnRequest {
    let Some(entry) = request.entry else {
        return request;
    };
    let order = Order {
        entry,
        program: request.program,
        door,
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
    task.env_clear().envs(carried);
    if let Some(door) = &order.door {
        task.stdin(feed::feeder(door)?);
    }
    order.entry.apply(&mut task)?;
    let error = task.exec();
    let failure = order.entry.failure(&error).map(|(why, _)| why);
    Err(Error::other(failure.unwrap_or_else(|| {
        format!("cannot run {}: {error}", order.program)
    })))
}
