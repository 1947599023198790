//! Checks that a retiring master and its successor are two different members.

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, successor) in &state.operations.retiring {
        let is_valid = state.masters.contains_key(id)
            && successor.is_none_or(|new| new != *id && state.masters.contains_key(&new));
        report.expect(is_valid, "RETIRING_MASTER", || {
            format!("master {id} and its successor {successor:?} are not two members")
        });
    }
}
