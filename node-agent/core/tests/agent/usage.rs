//! Whose use a reading of a GPU is.

use std::collections::BTreeMap;

use berth_agent_core::{GpuFact, GpuProcessFact};
use berth_agent_protocol::TaskEvent;
use berth_types::{GpuDigest, UsageReport};

use crate::gpus::{gpu, on_gpu, process, seen, two_free};
use crate::harness::{Bench, events, key};

const GIB: u64 = 1 << 30;

/// A reading of GPU 0, which takes 100 W.
fn read(bench: &mut Bench, second: u64, util_pct: Option<u64>, processes: &[GpuProcessFact]) {
    let digest = GpuDigest {
        at_ms: 1_000_000 + 1_000 * second,
        util_pct,
        ..GpuDigest::default()
    };
    let used_bytes = processes.iter().map(|process| process.mem_bytes).sum();
    let fact = GpuFact {
        digest: Some(Box::new(digest)),
        energy_mj: Some(100_000 * second),
        ..seen(0, used_bytes, processes)
    };
    bench.step(gpu(0, fact));
}

/// By job.
fn told(bench: &mut Bench, wants_usage: bool) -> BTreeMap<u64, UsageReport> {
    bench.direct(|directive| directive.wants_usage = wants_usage);
    let effects = bench.tick(5_000);
    let reports = events(&effects).filter_map(|event| match event {
        TaskEvent::Usage(key, report) => Some((key.job.0, **report)),
        _ => None,
    });
    reports.collect()
}

#[test]
fn readings_are_kept_until_a_leader_wants_them_and_gaps_count_for_nothing() {
    let mut bench = two_free();
    bench.run_task(on_gpu(key(1, 1, 0), 0));
    for (second, percent) in [
        (0, Some(0)),
        (1, Some(90)),
        (2, None),
        (500, Some(100)),
        (501, Some(0)),
        (502, Some(0)),
    ] {
        read(
            &mut bench,
            second,
            percent,
            &[process(5, Some(GIB), Some(key(1, 1, 0)))],
        );
    }
    assert!(told(&mut bench, false).is_empty());
    let UsageReport { usage, idle_ms } = told(&mut bench, true)[&1];
    assert_eq!(
        (usage.utilisation(), usage.peak_pct, idle_ms),
        (Some(0.3), 90, 2_000)
    );
    assert_eq!(
        (usage.energy_mj, usage.gpu_mem_mean_bytes()),
        (400_000, Some(GIB))
    );
    assert!(told(&mut bench, true).is_empty(), "nothing is told twice");
}

#[test]
fn jobs_on_one_gpu_have_their_own_memory_and_no_utilisation_of_their_own() {
    let mut bench = two_free();
    let processes = [1, 2].map(|job| process(5, Some(job * GIB), Some(key(job, 1, 0))));
    for job in [1, 2] {
        bench.run_task(on_gpu(key(job, 1, 0), 0));
    }
    for second in [0, 1] {
        read(&mut bench, second, Some(60), &processes);
    }
    let reports = told(&mut bench, true);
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
fn a_driver_that_lists_no_process_holds_up_no_neighbour_and_tells_nobodys_memory() {
    let mut bench = two_free();
    let unlisted = |second: u64| {
        let digest = GpuDigest {
            at_ms: 1_000_000 + 1_000 * second,
            util_pct: Some(0),
            ..GpuDigest::default()
        };
        gpu(
            0,
            GpuFact {
                digest: Some(Box::new(digest)),
                codes_video: true,
                ..seen(0, Some(10 * GIB), &[])
            },
        )
    };
    for job in [1, 2] {
        bench.run_task(on_gpu(key(job, 1, 0), 0));
        bench.step(unlisted(job));
    }
    let UsageReport { usage, idle_ms } = told(&mut bench, true)[&2];
    assert_eq!(
        (usage.shared_read_ms, usage.gpu_mem_mean_bytes()),
        (1_000, None)
    );
    assert_eq!(idle_ms, 0, "it works on video");
}
