//! Checks that node names and ids are one to one, that only lost nodes are fenced, and that rebooting nodes are
//! drained.

use super::ViolationReport;
use crate::State;
use crate::reboot::RebootStage;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let names = state.node_ids.len();
    let nodes = state.nodes.len();
    report.expect(names == nodes, "NODE_NAME_TWICE", || {
        format!("{nodes} nodes have {names} names")
    });
    for (id, reboot) in &state.reboots {
        let node = state.nodes.get(id);
        let may_take_work = reboot.stage == RebootStage::Requested;
        let is_valid = node.is_some_and(|node| may_take_work || node.drain.is_some());
        report.expect(is_valid, "REBOOT_IN_SERVICE", || {
            format!("node {id} is unknown or takes work, and is {reboot:?}")
        });
    }
    for (id, node) in &state.nodes {
        report.expect(!state.removed_nodes.contains_key(id), "NODE_ID", || {
            format!("the id of removed node {id} was given again")
        });
        report.expect(*id == node.id && id.0 > 0, "NODE_ID", || {
            format!("node {} is kept as {id}", node.id)
        });
        report.expect(node.lost || !node.fenced, "FENCED_IN_CONTACT", || {
            format!("node {id} is in contact but fenced")
        });
    }
}
