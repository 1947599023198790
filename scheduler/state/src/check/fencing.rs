//! Checks that a job waits for exactly the lost nodes that hold its tasks, and as its `on_lost_node` rule requires.

use std::collections::BTreeSet;

use berth_types::{LostNodePolicy, NodeId};

use super::{ViolationReport, is_live};
use crate::{Job, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, job) in &state.jobs {
        let lost = lost_nodes(state, job);
        let fencing = job.fencing.as_ref();
        let nodes = fencing.map(|wait| &wait.nodes);
        let expected = if lost.is_empty() { None } else { Some(&lost) };
        report.expect(nodes == expected, "FENCING_NODES", || {
            format!("job {id} waits for {nodes:?}, but its lost nodes are {lost:?}")
        });

        let rule = job.spec.restart.on_lost_node;
        // A `restart` job waits only while that costs less than a restart, and only such waits are in this map.
        let by_cost = state.absences.waits.contains_key(id);
        let matches_rule = match (fencing, rule) {
            (None, _) => !by_cost,
            (Some(wait), LostNodePolicy::Restart) => !wait.operator_only && by_cost,
            (Some(wait), LostNodePolicy::Fence) => !wait.operator_only && !by_cost,
            (Some(wait), LostNodePolicy::Wait) => wait.operator_only && !by_cost,
        };
        report.expect(matches_rule, "FENCING_RULE", || {
            format!("job {id} with rule {rule:?} waits: {fencing:?}, for the cost: {by_cost}")
        });
    }
    for id in state.absences.waits.keys() {
        report.expect(state.jobs.contains_key(id), "FENCING_JOB", || {
            format!("job {id} waits for a node, but is over")
        });
    }
}

/// Lost nodes that hold tasks of the job.
fn lost_nodes(state: &State, job: &Job) -> BTreeSet<NodeId> {
    let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    tasks
        .filter(|task| is_live(task))
        .map(|task| task.placement.node)
        .filter(|id| state.nodes.get(id).is_some_and(|node| node.lost))
        .collect()
}
