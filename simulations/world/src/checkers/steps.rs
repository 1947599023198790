//! Only the end of its tasks, its caller, its time limit or its attempt ends a step, and all that it carries arrives once.

use berth_step::engine::NotBegun;
use berth_types::StepExit;

use super::Checked;
use crate::report::Violation;

const ONCE: &str = "what a step carries arrives once";
const ENDS: &str = "no outage ends a step";

/// What has really happened to one task of a step, and what its caller has seen of it.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    pub(crate) starts: u32,
    pub(crate) printed: Vec<u8>,
    pub(crate) delivered: Vec<u8>,
    pub(crate) typed: Vec<u8>,
    pub(crate) read: Vec<u8>,
    pub(crate) signals_sent: u32,
    pub(crate) signals_got: u32,
    pub(crate) code: Option<i32>,
    pub(crate) was_stopped: bool,
    pub(crate) is_out_of_time: bool,
    /// The job's task beside it, or the attempt, is over.
    pub(crate) is_lost: bool,
}

/// At any time. `is_dismissed`: the caller is dead, or the masters have refused the step.
pub(crate) fn check(tasks: &[&Trace], is_dismissed: bool) -> Checked {
    let has_failed = |task: &Trace| !task.was_stopped && task.code.is_some_and(|code| code != 0);
    let may_stop = is_dismissed
        || tasks
            .iter()
            .any(|task| task.is_lost || task.is_out_of_time || has_failed(task));
    tasks.iter().try_for_each(|task| {
        let is_once = task.starts <= 1
            && task.printed.starts_with(&task.delivered)
            && task.typed.starts_with(&task.read)
            && task.signals_got <= task.signals_sent;
        Violation::unless(is_once, ONCE, || format!("{task:?}"))?;
        Violation::unless(may_stop || !task.was_stopped, ENDS, || format!("{tasks:?}"))
    })
}

/// When the caller exits. `recorded` is the exit in the log, if the log still has the step.
pub(crate) fn check_end(
    tasks: &[&Trace],
    outcome: &Result<StepExit, NotBegun>,
    recorded: Option<Option<StepExit>>,
) -> Checked {
    let detail = || format!("{outcome:?}, recorded as {recorded:?}: {tasks:?}");
    if tasks.iter().any(|task| task.is_lost) {
        return Ok(());
    }
    let Ok(exit) = outcome else {
        return Err(Violation::new(ENDS, detail()));
    };
    let is_whole = tasks
        .iter()
        .all(|task| task.code.is_some() && task.delivered == task.printed);
    let is_true = tasks.iter().filter_map(|task| task.code).max() == Some(exit.shell_code())
        && (!exit.timed_out || tasks.iter().any(|task| task.is_out_of_time))
        && recorded.is_none_or(|recorded| recorded == Some(*exit));
    Violation::unless(is_whole && is_true, ONCE, detail)
}
