//! Checks that no GPU, port, nomination, process or keeper record is left once all jobs have ended.

use berth_state::State;

use super::CheckResult;
use crate::machine::SimMachine;
use crate::report::ChaosViolation;

/// Call this only after all jobs have ended.
pub(crate) fn check(state: &State, machines: &[SimMachine]) -> CheckResult {
    const INVARIANT: &str = "when all is over, nothing is held";
    for node in state.nodes.values() {
        let is_free = node.gpus.iter().all(|g| g.milligpu == 0 && g.reserved == 0)
            && node.used_millicpu == 0
            && node.used_mem_bytes == 0
            && node.jobs.is_empty()
            && node.ports.is_empty();
        ChaosViolation::ensure(is_free, INVARIANT, || {
            format!(
                "node {} still holds {:?} {:?} {:?}",
                node.spec.name, node.gpus, node.jobs, node.ports
            )
        })?;
    }
    ChaosViolation::ensure(state.nominations.is_empty(), INVARIANT, || {
        format!("reservations are left: {:?}", state.nominations)
    })?;

    for machine in machines {
        let number = machine.number;
        let processes: Vec<_> = machine.keeper.processes.keys().collect();
        ChaosViolation::ensure(processes.is_empty(), INVARIANT, || {
            format!("machine {number} still runs {processes:?}")
        })?;
        let records: Vec<_> = machine.keeper.records.keys().collect();
        ChaosViolation::ensure(records.is_empty(), INVARIANT, || {
            format!("machine {number} still keeps records of {records:?}")
        })?;
    }
    Ok(())
}
