//! Checks that indexes and usage counters equal those rebuilt from jobs, nodes and nominations.

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, rebuilt: &State, report: &mut ViolationReport) {
    check_indexes(state, rebuilt, report);
    check_counters(state, rebuilt, report);
    check_nodes(state, rebuilt, report);
}

fn check_indexes(state: &State, rebuilt: &State, report: &mut ViolationReport) {
    if let Some(name) = state.index.first_difference(&rebuilt.index) {
        report.add("INDEXES", || {
            format!("the index of {name} is not what the records say")
        });
    }
    report.expect(rebuilt.pending == state.pending, "PENDING_INDEX", || {
        let actual = state.pending.len();
        let expected = rebuilt.pending.len();
        format!("{actual} jobs in the pending index, {expected} jobs wait")
    });
    report.expect(rebuilt.overtaken == state.overtaken, "PASSED_INDEX", || {
        format!("{:?} are not {:?}", state.overtaken, rebuilt.overtaken)
    });
    let groups_match = rebuilt.request_groups == state.request_groups;
    report.expect(groups_match, "PENDING_LINES", || {
        let actual = state.request_groups.len();
        let expected = rebuilt.request_groups.len();
        format!("{actual} lines of pending jobs are not the {expected} that there should be")
    });
    report.expect(rebuilt.active == state.active, "ACTIVE_INDEX", || {
        let actual = state.active.len();
        let expected = rebuilt.active.len();
        format!("{actual} jobs in the active index, {expected} have an attempt")
    });
    report.expect(
        rebuilt.environments == state.environments,
        "ENVIRONMENT_INDEX",
        || "the environments are not those that jobs need".to_owned(),
    );
    let resizable_match = rebuilt.resizable == state.resizable;
    report.expect(resizable_match, "RESIZABLE_INDEX", || {
        format!("{:?} are not {:?}", state.resizable, rebuilt.resizable)
    });
}

fn check_counters(state: &State, rebuilt: &State, report: &mut ViolationReport) {
    for ((id, job), rebuilt_job) in state.jobs.iter().zip(rebuilt.jobs.values()) {
        let actual = job.task_counts;
        let expected = rebuilt_job.task_counts;
        report.expect(actual == expected, "TASK_COUNT", || {
            format!("job {id} counts its tasks as {actual:?} but should as {expected:?}")
        });
    }
    report.expect(rebuilt.queues == state.queues, "QUEUE_USE", || {
        let actual = &state.queues;
        let expected = &rebuilt.queues;
        format!("what queues hold is recorded as {actual:?} but should be {expected:?}")
    });
    let overlap = state.pending.iter().find(|k| state.active.contains(&k.job));
    report.expect(overlap.is_none(), "PENDING_AND_ACTIVE", || {
        format!("{overlap:?}")
    });
}

fn check_nodes(state: &State, rebuilt: &State, report: &mut ViolationReport) {
    report.expect(rebuilt.shapes == state.shapes, "SHAPE_INDEX", || {
        "the count of nodes by shape is not what the nodes are".to_owned()
    });
    report.expect(rebuilt.node_ids == state.node_ids, "NODE_NAMES", || {
        "the index of node names is not what the nodes are called".to_owned()
    });
    for (id, node) in &state.nodes {
        let expected = rebuilt.nodes.get(id);
        report.expect(expected == Some(node), "NODE_USE", || {
            format!("node {id} is recorded as {node:?} but should be {expected:?}")
        });
    }
}
