//! Checks that health records exist only for known nodes and GPUs, and stay within their bounds.

use super::ViolationReport;
use crate::State;
use crate::health::failures::MAX_FAILURES;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, health) in &state.health {
        let node = state.nodes.get(id);
        report.expect(node.is_some(), "HEALTH_NODE", || {
            format!("health is kept of node {id}, which does not exist")
        });
        let gpus = node.map_or(0, |node| node.spec.gpus.len());
        let unknown_gpu = health.gpus.keys().find(|gpu| usize::from(**gpu) >= gpus);
        report.expect(unknown_gpu.is_none(), "HEALTH_GPU", || {
            format!("health is kept of GPU {unknown_gpu:?} of node {id}, which has {gpus}")
        });
        let failures = health.failures.len();
        report.expect(failures <= MAX_FAILURES, "HEALTH_BOUND", || {
            format!("{failures} failures are kept of node {id}")
        });
        for violation in health.records().filter_map(|record| record.violation()) {
            report.add("HEALTH_RECORD", || {
                format!("health of node {id}: {violation}")
            });
        }
    }
}
