//! Checks steps, the commands that `srun` runs inside a job. A step ends only with its tasks, caller, time limit or
//! attempt, and its input, output and signals are delivered once.

use berth_step::engine::StepStartError;
use berth_types::StepExit;

use super::CheckResult;
use crate::report::ChaosViolation;

const EXACTLY_ONCE: &str = "what a step carries arrives once";
const SURVIVES_OUTAGES: &str = "no outage ends a step";

/// What actually happened to one task of a step, and what the caller saw of it.
#[derive(Debug, Default)]
pub(crate) struct StepTaskTrace {
    pub(crate) starts: u32,
    /// The output that the task wrote.
    pub(crate) printed: Vec<u8>,
    /// The output that reached the caller.
    pub(crate) delivered: Vec<u8>,
    /// The input that the caller sent.
    pub(crate) typed: Vec<u8>,
    /// The input that reached the task.
    pub(crate) read: Vec<u8>,
    pub(crate) signals_sent: u32,
    pub(crate) signals_got: u32,
    /// The exit code, once the task has ended.
    pub(crate) code: Option<i32>,
    pub(crate) was_stopped: bool,
    pub(crate) is_out_of_time: bool,
    /// The hosting task, or its whole attempt, has ended.
    pub(crate) is_lost: bool,
}

/// Checks what must hold at any time. `is_dismissed` means that the caller is dead, or that the masters refused the
/// step.
pub(crate) fn check(tasks: &[&StepTaskTrace], is_dismissed: bool) -> CheckResult {
    let has_failed =
        |task: &StepTaskTrace| !task.was_stopped && task.code.is_some_and(|code| code != 0);
    let may_stop = is_dismissed
        || tasks
            .iter()
            .any(|task| task.is_lost || task.is_out_of_time || has_failed(task));
    for task in tasks {
        let has_no_duplicates = task.starts <= 1
            && task.printed.starts_with(&task.delivered)
            && task.typed.starts_with(&task.read)
            && task.signals_got <= task.signals_sent;
        ChaosViolation::ensure(has_no_duplicates, EXACTLY_ONCE, || format!("{task:?}"))?;
        ChaosViolation::ensure(may_stop || !task.was_stopped, SURVIVES_OUTAGES, || {
            format!("{tasks:?}")
        })?;
    }
    Ok(())
}

/// Checks what must hold when the caller exits. `recorded` is `None` if the log no longer has the step, and
/// `Some(None)` if it has the step but no exit.
pub(crate) fn check_end(
    tasks: &[&StepTaskTrace],
    outcome: &Result<StepExit, StepStartError>,
    recorded: Option<Option<StepExit>>,
) -> CheckResult {
    let detail = || format!("{outcome:?}, recorded as {recorded:?}: {tasks:?}");
    // Nothing is promised once the step has lost its host.
    if tasks.iter().any(|task| task.is_lost) {
        return Ok(());
    }
    let Ok(exit) = outcome else {
        return Err(ChaosViolation::new(SURVIVES_OUTAGES, detail()));
    };
    let is_complete = tasks
        .iter()
        .all(|task| task.code.is_some() && task.delivered == task.printed);
    let highest_code = tasks.iter().filter_map(|task| task.code).max();
    let is_correct = highest_code == Some(exit.shell_code())
        && (!exit.timed_out || tasks.iter().any(|task| task.is_out_of_time))
        && recorded.is_none_or(|recorded| recorded == Some(*exit));
    ChaosViolation::ensure(is_complete && is_correct, EXACTLY_ONCE, detail)
}
