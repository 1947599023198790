//! What was measured and what is expected.

use berth_types::{ExpectedStart, HostUsage, ReportRow, Usage, UsageReport};

use super::*;

pub(super) const OF_HOST: HostUsage = HostUsage {
    cpu_ms: 1,
    mem_peak_bytes: 2,
};
pub(super) const EXPECTED: ExpectedStart = ExpectedStart {
    at_ms: 2,
    between_ms: Some((1, 3)),
    measured: 20,
};

/// No two fields are equal.
pub(super) fn measured() -> Usage {
    Usage {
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
fn use_in_reports_of_agents_and_for_people() {
    let key = TaskKey {
        job: JobId(1),
        epoch: Epoch(2),
        rank: Rank(3),
    };
    let report = Box::new(UsageReport {
        usage: measured(),
        idle_ms: 16,
    });
    survives::<v1::AgentReport, _>(&AgentReport {
        full_inventory: false,
        events: vec![TaskEvent::Usage(key, report)],
    });
    survives::<v1::ReportRow, _>(&ReportRow {
        queue: "night".into(),
        user: "ada".into(),
        classes: Default::default(),
        usage: measured(),
    });
}
