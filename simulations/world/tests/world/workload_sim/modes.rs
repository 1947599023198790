//! Compares fast mode with full mode, which simulates replicas, logs, disks, the network and agents.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_planner::policy::Policy;
use berth_world::workload_sim::{
    JobOverhead, RoundSchedule, SimOutcome, SimSettings, TraceJob, WorkloadSimError,
};
use berth_world::{MaxLatencies, run_full_mode};

use super::fixtures::{
    PriorityPreemption, StrictFifo, cluster, job, run_fifo, run_sim, sim_config, with_spec,
    with_workers,
};

/// Masters batch arrivals for 20 ms after a round in which nothing fitted, and tick every 50 ms.
const MAX_ARRIVAL_DELAY_MS: u64 = 20 + 50;

/// Jobs of mixed sizes that form a queue. `stretch` scales their durations, and `salt` perturbs them.
fn workload(count: u64, pause_ms: u64, stretch: u64, salt: u64) -> SimSettings {
    let make_job = |n: u64| -> TraceJob {
        let milligpu = [1_000, 2_000, 500, 1_000, 4_000, 250][(n * 7 % 6) as usize];
        // Remainders by primes scatter the times, so that few events coincide.
        let run_ms = stretch * (3_001 + n * 7_919 % 9_973) + (n + salt) * (n + salt) * 31 % 1_999;
        let key = format!("job-{n}");
        let base = job(&key, n * pause_ms + n * n % 211, milligpu, run_ms);
        with_spec(base, |spec| {
            spec.priority = [0, 0, 0, 5, 0, 2, 0][(n % 7) as usize];
            if n.is_multiple_of(5) && milligpu <= 1_000 {
                spec.groups[0].min_workers = 3;
                spec.groups[0].max_workers = 3;
            }
        })
    };
    sim_config(cluster(&[4, 4, 2]), (0..count).map(make_job).collect())
}

/// Jobs that last seconds, and arrive about once a second.
fn short_workload(count: u64, salt: u64) -> SimSettings {
    workload(count, 1_009, 1, salt)
}

/// Reduces each gang to one worker. Masters learn of a gang's end task by task, and may plan in between, within the
/// same millisecond.
fn shrink_gangs(config: &mut SimSettings) {
    for job in &mut Arc::make_mut(&mut config.trace).jobs {
        *job = with_workers(job.clone(), 1);
    }
}

/// True if no two arrivals or ends share a millisecond, and no job arrives right after another event.
fn has_unambiguous_order(outcome: &SimOutcome) -> bool {
    let mut arrivals = outcome.jobs.iter().map(|job| job.submit_ms);
    let ends = outcome.jobs.iter().filter_map(|job| job.end_ms);
    let events: BTreeSet<u64> = arrivals.clone().chain(ends).collect();
    let follows_closely = |arrival_ms: u64| {
        let previous_ms = events.range(..arrival_ms).next_back();
        previous_ms.is_some_and(|previous_ms| arrival_ms <= previous_ms + MAX_ARRIVAL_DELAY_MS)
    };
    events.len() == 2 * outcome.jobs.len() && !arrivals.any(follows_closely)
}

type PolicyFactory = fn(u64) -> Box<dyn Policy>;

#[test]
fn fast_and_full_mode_agree_without_latency() {
    let policies: [(PolicyFactory, &str); 2] = [
        (|_| Box::new(StrictFifo), "queue"),
        (|_| Box::new(PriorityPreemption), "urgent"),
    ];
    for (policy, name) in policies {
        // The modes may order simultaneous events differently, so search for a workload that has none.
        let mut runs = (0..1_000).map(|salt| {
            let mut config = short_workload(60, salt);
            shrink_gangs(&mut config);
            config.overheads.default = JobOverhead::NO_CHECKPOINTS;
            let fast = run_sim(&config, policy(0).as_mut()).unwrap();
            (config, fast)
        });
        let evicts = name == "urgent";
        let (config, fast) = runs
            .find(|(_, fast)| has_unambiguous_order(fast) && (fast.evictions > 0) == evicts)
            .expect("some salt should give an unambiguous event order");
        let waited = fast
            .jobs
            .iter()
            .filter(|job| job.first_start_ms.is_some_and(|ms| ms > job.submit_ms));
        assert!(waited.count() > 10, "{name}: too few jobs waited");

        let full = run_full_mode(&config, 1, &MaxLatencies::default(), &policy).unwrap();
        for (job, (submit_ms, start_ms, end_ms)) in fast.jobs.iter().zip(&full.jobs) {
            let fast_times = (job.submit_ms, job.first_start_ms, job.end_ms);
            let full_times = (*submit_ms, Some(*start_ms), Some(*end_ms));
            assert_eq!(fast_times, full_times, "{name}: {}", job.key);
        }
        assert_eq!(fast.hash, full.hash, "{name}");
    }
}

#[test]
fn different_decisions_give_different_hashes() {
    let hash = |config: &SimSettings| run_fifo(config).hash;
    let first = hash(&short_workload(12, 0));
    assert_eq!(first, hash(&short_workload(12, 0)));
    assert_ne!(first, hash(&short_workload(12, 1)), "end times differ");
    let mut other = short_workload(12, 0);
    Arc::make_mut(&mut other.cluster).nodes.swap(0, 2);
    assert_ne!(first, hash(&other), "placements differ");
}

#[test]
fn full_mode_rejects_unsupported_configs() {
    let assert_rejected = |change: fn(&mut SimSettings)| {
        let mut config = short_workload(2, 0);
        change(&mut config);
        let run = run_full_mode(&config, 1, &MaxLatencies::default(), &|_| {
            Box::new(StrictFifo)
        });
        assert!(
            matches!(run, Err(WorkloadSimError::UnsupportedInFullMode(_))),
            "{run:?}"
        );
    };
    assert_rejected(|config| config.rounds = RoundSchedule::Every { ms: 60 });
    assert_rejected(|config| {
        let trace = Arc::make_mut(&mut config.trace);
        trace.jobs[1] = job("endless", 2_000, 1_000, u64::MAX);
    });
    assert_rejected(|config| config.faults.default.fails_every_ms = 1_000);
    assert_rejected(|config| config.overheads.default.restart_ms = 1_000);
}

mod full_size {
    use super::*;

    #[test]
    fn latency_changes_mean_completion_time_by_under_one_percent() {
        let latency = MaxLatencies {
            network_ms: 2,
            flush_ms: 3,
            policy_ms: 2,
            prepare_ms: 10,
            stop_ms: 20,
        };
        let mut fast_s = 0.0;
        let mut full_s = 0.0;
        for salt in 0..4 {
            // Jobs last minutes, like the shortest real ones.
            let mut config = workload(60, 40_009, 20, salt);
            config.seed = salt;
            let fast = run_fifo(&config);
            let full = run_full_mode(&config, 3, &latency, &|_| Box::new(StrictFifo)).unwrap();
            fast_s += fast.metrics("", "").avg_jct_s;
            full_s += full.avg_jct_s();
        }
        assert!(full_s > fast_s, "full {full_s} s, fast {fast_s} s");
        assert!(full_s < 1.01 * fast_s, "full {full_s} s, fast {fast_s} s");
    }
}
