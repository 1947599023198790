//! Checks that only registered checkpoints have copies, and only on existing nodes other than the one that wrote them.

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (key, copies) in &state.checkpoint_copies {
        let job = state.jobs.get(&key.job);
        let mut checkpoints = job.into_iter().flat_map(|job| &job.checkpoints);
        let is_registered = checkpoints.any(|checkpoint| checkpoint.key(key.job) == *key);
        report.expect(is_registered, "COPY_OF_NOTHING", || {
            format!("there are copies of {key:?}, which no job has")
        });
        let nodes_exist = copies.holders().all(|node| state.nodes.contains_key(&node));
        let has_holder = copies.holders().next().is_some();
        report.expect(nodes_exist && has_holder, "COPY_NOWHERE", || {
            format!("{key:?} lies on nodes that are not there: {copies:?}")
        });
        let is_self_copy = copies
            .origin
            .is_some_and(|node| copies.nodes.contains(&node));
        report.expect(!is_self_copy, "COPY_OF_ITSELF", || {
            format!("{key:?} is copied to the node that wrote it")
        });
    }
}
