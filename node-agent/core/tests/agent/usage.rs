//! Tests of attributing GPU readings to jobs.

use std::collections::BTreeMap;

use berth_agent_core::{GpuObservation, ObservedProcess};
use berth_agent_protocol::TaskEvent;
use berth_types::{GpuDigest, UsageReport};

use crate::gpus::{agent_with_two_gpus, gpu, observed, on_gpu, process};
use crate::harness::{TestAgent, events, key};

const GIB: u64 = 1 << 30;

/// Feeds a reading of GPU 0, which draws 100 W.
fn feed_reading(
    agent: &mut TestAgent,
    second: u64,
    util_pct: Option<u64>,
    processes: &[ObservedProcess],
) {
    let digest = GpuDigest {
        at_ms: 1_000_000 + 1_000 * second,
        util_pct,
        ..GpuDigest::default()
    };
    let used_bytes = processes.iter().map(|process| process.mem_bytes).sum();
    let observation = GpuObservation {
        digest: Some(Box::new(digest)),
        energy_mj: Some(100_000 * second),
        ..observed(0, used_bytes, processes)
    };
    agent.step(gpu(0, observation));
}

/// Advances to the next periodic report, and returns its usage by job id.
fn usage_reports(agent: &mut TestAgent, wants_usage: bool) -> BTreeMap<u64, UsageReport> {
    agent.send(|directive| directive.wants_usage = wants_usage);
    let effects = agent.tick(5_000);
    let reports = events(&effects).filter_map(|event| match event {
        TaskEvent::Usage(key, report) => Some((key.job.0, **report)),
        _ => None,
    });
    reports.collect()
}

#[test]
fn usage_accumulates_until_requested_and_skips_gaps() {
    let mut agent = agent_with_two_gpus();
    agent.run_task(on_gpu(key(1, 1, 0), 0));
    for (second, percent) in [
        (0, Some(0)),
        (1, Some(90)),
        (2, None),
        (500, Some(100)),
        (501, Some(0)),
        (502, Some(0)),
    ] {
        feed_reading(
            &mut agent,
            second,
            percent,
            &[process(5, Some(GIB), Some(key(1, 1, 0)))],
        );
    }
    assert!(usage_reports(&mut agent, false).is_empty());
    let UsageReport { usage, idle_ms } = usage_reports(&mut agent, true)[&1];
    assert_eq!(
        (usage.utilisation(), usage.peak_pct, idle_ms),
        (Some(0.3), 90, 2_000)
    );
    assert_eq!(
        (usage.energy_mj, usage.gpu_mem_mean_bytes()),
        (400_000, Some(GIB))
    );
    assert!(
        usage_reports(&mut agent, true).is_empty(),
        "nothing is told twice"
    );
}

#[test]
fn shared_gpu_attributes_memory_but_not_utilisation() {
    let mut agent = agent_with_two_gpus();
    let processes = [1, 2].map(|job| process(5, Some(job * GIB), Some(key(job, 1, 0))));
    for job in [1, 2] {
        agent.run_task(on_gpu(key(job, 1, 0), 0));
    }
    for second in [0, 1] {
        feed_reading(&mut agent, second, Some(60), &processes);
    }
    let reports = usage_reports(&mut agent, true);
    for job in [1, 2] {
        let usage = reports[&job].usage;
        assert_eq!(
            (usage.utilisation(), usage.shared_utilisation()),
            (None, Some(0.6))
        );
        assert_eq!(
            (usage.gpu_mem_peak_bytes, usage.energy_mj),
            (job * GIB, 50_000)
        );
    }
}

#[test]
fn missing_process_list_allows_sharing_but_attributes_no_memory() {
    let mut agent = agent_with_two_gpus();
    let unlisted = |second: u64| {
        let digest = GpuDigest {
            at_ms: 1_000_000 + 1_000 * second,
            util_pct: Some(0),
            ..GpuDigest::default()
        };
        gpu(
            0,
            GpuObservation {
                digest: Some(Box::new(digest)),
                is_coding_video: true,
                ..observed(0, Some(10 * GIB), &[])
            },
        )
    };
    for job in [1, 2] {
        agent.run_task(on_gpu(key(job, 1, 0), 0));
        agent.step(unlisted(job));
    }
    let UsageReport { usage, idle_ms } = usage_reports(&mut agent, true)[&2];
    assert_eq!(
        (usage.shared_read_ms, usage.gpu_mem_mean_bytes()),
        (1_000, None)
    );
    assert_eq!(idle_ms, 0, "it works on video");
}
