//! Fixtures and round trips for measured usage and estimated start times.

use berth_types::{ExpectedStart, GoodputRow, HostUsage, MeasuredUsage, UsageReport};

use super::*;

pub(super) const HOST_USAGE: HostUsage = HostUsage {
    cpu_ms: 1,
    mem_peak_bytes: 2,
};
pub(super) const EXPECTED_START: ExpectedStart = ExpectedStart {
    at_ms: 2,
    between_ms: Some((1, 3)),
    measured: 20,
};

/// Every field has a different value, so that swapped fields are detected.
pub(super) fn measured() -> MeasuredUsage {
    MeasuredUsage {
        read_ms: 1,
        busy_ms: 2,
        peak_pct: 3,
        busy_gpus: 4,
        shared_read_ms: 5,
        shared_busy_ms: 6,
        gpu_mem_read_ms: 7,
        gpu_mem_mib_ms: 8,
        gpu_mem_peak_bytes: 9,
        gpu_mem_total_bytes: 10,
        energy_mj: 11,
        task_ms: 12,
        cpu_ms: 13,
        held_cpu_ms: 14,
        mem_peak_bytes: 15,
    }
}

#[test]
fn usage_reports_round_trip() {
    let report = Box::new(UsageReport {
        usage: measured(),
        idle_ms: 16,
    });
    assert_round_trip::<v1::AgentReport, _>(&AgentReport {
        full_inventory: false,
        events: vec![TaskEvent::Usage(TASK_KEY, report)],
    });
    assert_round_trip::<v1::ReportRow, _>(&GoodputRow {
        queue: "night".into(),
        user: "ada".into(),
        classes: Default::default(),
        usage: measured(),
    });
}
