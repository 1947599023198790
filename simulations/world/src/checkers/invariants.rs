//! Checks the replicated state's internal invariants.

use berth_state::State;
use berth_types::MasterId;

use super::CheckResult;
use crate::report::ChaosViolation;

/// Runs [`State::check`], and fails if the state has raised an alarm.
pub(crate) fn check(id: MasterId, applied: u64, state: &State) -> CheckResult {
    const INVARIANT: &str = "the replicated state's invariants hold";
    if let Err(violations) = state.check() {
        let list: Vec<String> = violations.iter().map(ToString::to_string).collect();
        let text = format!("master {id} at index {applied}: {}", list.join("; "));
        return Err(ChaosViolation::new(INVARIANT, text));
    }
    ChaosViolation::ensure(state.alarm.is_none(), INVARIANT, || {
        format!("master {id} raised an alarm: {:?}", state.alarm)
    })
}
