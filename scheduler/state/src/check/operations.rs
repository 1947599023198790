//! Checks that a retiring master and its successor are two different members, and that moves of outputs are bounded.

use super::ViolationReport;
use crate::State;
use crate::outputs::MAX_MOVES;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, successor) in &state.operations.retiring {
        let is_valid = state.masters.contains_key(id)
            && successor.is_none_or(|new| new != *id && state.masters.contains_key(&new));
        report.expect(is_valid, "RETIRING_MASTER", || {
            format!("master {id} and its successor {successor:?} are not two members")
        });
    }
    for (id, outputs) in &state.operations.outputs {
        let is_valid = state.name_of_node(*id).is_some() && outputs.moves.len() <= MAX_MOVES;
        report.expect(is_valid, "NODE_OUTPUTS", || {
            format!("node {id} is unknown, or has too many moves of its outputs")
        });
    }
}
