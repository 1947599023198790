//! Checks that each task's exit is recorded once and correctly, and that its node forgets it only afterwards.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::{TaskKey, TaskPhase};

use super::CheckResult;
use crate::machine::SimMachine;
use crate::report::ChaosViolation;

const INVARIANT: &str = "an exit is recorded once and truly, and forgotten only then";
/// The exit code recorded for a lost task.
const LOST_CODE: i32 = -1;

/// Remembers the exit codes in the replicated state.
#[derive(Debug, Default)]
pub(crate) struct ExitChecker {
    recorded: BTreeMap<TaskKey, i32>,
}

impl ExitChecker {
    /// Checks a state that is more advanced than any seen before.
    pub(crate) fn on_new_state(&mut self, state: &State) -> CheckResult {
        for id in &state.active {
            // Pods have no process on a simulated machine to compare with.
            let job = state.job(*id).filter(|job| job.spec.pods.is_none());
            let Some(attempt) = job.and_then(|job| job.attempt.as_ref()) else {
                continue;
            };
            for task in &attempt.tasks {
                let key = TaskKey {
                    job: *id,
                    epoch: attempt.epoch,
                    rank: task.placement.rank,
                };
                match (task.phase, self.recorded.get(&key)) {
                    (TaskPhase::Ended { code, .. }, None) => {
                        self.recorded.insert(key, code);
                    }
                    (TaskPhase::Ended { code, .. }, Some(first)) => {
                        ChaosViolation::ensure(code == *first, INVARIANT, || {
                            format!("{key:?} ended with {first} and then with {code}")
                        })?;
                    }
                    (_, Some(first)) => {
                        let text = format!("{key:?} ended with {first} and is back");
                        return Err(ChaosViolation::new(INVARIANT, text));
                    }
                    (_, None) => {}
                }
            }
        }
        Ok(())
    }

    /// Checks that recorded codes match the processes' actual ones, except for tasks recorded as lost.
    pub(crate) fn check_against_machines(&self, machines: &[SimMachine]) -> CheckResult {
        for (key, code) in &self.recorded {
            let actual_codes: Vec<i32> = machines
                .iter()
                .filter_map(|m| m.exits.get(key).map(|end| end.code))
                .collect();
            let is_correct = *code == LOST_CODE || actual_codes.contains(code);
            ChaosViolation::ensure(is_correct, INVARIANT, || {
                format!("{key:?} is recorded with {code}, but ended with {actual_codes:?}")
            })?;
        }
        Ok(())
    }

    /// Checks that a task that a machine is told to forget has ended, and that its exit is recorded.
    pub(crate) fn on_forget(
        &self,
        machine: &SimMachine,
        key: TaskKey,
        state: &State,
    ) -> CheckResult {
        let is_running = machine.keeper.processes.contains_key(&key);
        ChaosViolation::ensure(!is_running, INVARIANT, || {
            format!("{key:?} was forgotten while it ran")
        })?;
        let node = state.node_ids.get(&machine.full_spec.name);
        let task = node.and_then(|node| state.task_on(*node, key));
        let is_recorded = task.is_none_or(|task| matches!(task.phase, TaskPhase::Ended { .. }));
        ChaosViolation::ensure(is_recorded, INVARIANT, || {
            format!("{key:?} was forgotten before its end was recorded")
        })
    }
}
