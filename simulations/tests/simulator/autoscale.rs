//! Tests node pool autoscaling: start times and node cost under the reactive autoscaler.

use std::sync::Arc;

use berth_world::workload_sim::{JobOverhead, PoolUsage, SimOutcome, SimSettings};

use crate::support::{csv_setting, simulate};

const CLUSTER: &str = r#"
[gpu_models.a]

[[pools]]
name = "dear"
gpu = "a"
nodes = 0
max_nodes = 8
gpus_per_node = 4
boot_delay = "2m"
price_per_hour = 9

[[pools]]
name = "cheap"
gpu = "a"
nodes = 1
max_nodes = 3
gpus_per_node = 4
boot_delay = "5m"
price_per_hour = 2
"#;

/// A job's submission time in seconds, its GPUs and its run time in seconds.
type JobRow = (u64, u32, u64);

fn run(cluster: &str, jobs: &[JobRow], policy: &str) -> SimOutcome {
    simulate(&setting(cluster, jobs), policy)
}

fn setting(cluster: &str, jobs: &[JobRow]) -> SimSettings {
    let mut rows = String::new();
    for (id, (submit_s, gpus, run_s)) in jobs.iter().enumerate() {
        rows += &format!("{id},{submit_s},u,f,{gpus},{run_s},completed,0\n");
    }
    let mut setting = csv_setting(cluster, &rows);
    setting.checks = true;
    setting
}

fn ends_s(outcome: &SimOutcome) -> Vec<Option<u64>> {
    let ends = outcome.jobs.iter().map(|job| job.end_ms);
    ends.map(|end| end.map(|ms| ms / 1_000)).collect()
}

fn pool_usage<'o>(outcome: &'o SimOutcome, pool: &str) -> &'o PoolUsage {
    let usage = outcome.nodes.iter().find(|usage| usage.pool == pool);
    usage.expect("the pool exists")
}

fn total_node_ms(outcome: &SimOutcome) -> u64 {
    outcome.nodes.iter().map(|usage| usage.node_ms).sum()
}

#[test]
fn pending_jobs_get_cheapest_nodes_and_idle_nodes_are_released() {
    // The first job fills the existing node, so the two-node gang needs both remaining cheap nodes.
    let jobs = [(0, 4, 7_200), (60, 8, 600), (20_000, 1, 10)];
    let scaled = run(CLUSTER, &jobs, "autoscale+fifo");
    // The gang arrives at 60 s, waits 300 s for its nodes to boot, and runs for 600 s.
    assert_eq!(
        ends_s(&scaled),
        [Some(7_200), Some(60 + 300 + 600), Some(20_010)]
    );
    let expensive = pool_usage(&scaled, "dear");
    assert_eq!((expensive.peak_nodes, expensive.granted), (0, 0));
    let cheap = pool_usage(&scaled, "cheap");
    assert_eq!((cheap.peak_nodes, cheap.granted), (3, 2));
    // The initial node for the whole run, and two more for their boot, the gang's run and ten idle minutes.
    assert_eq!(cheap.node_ms, (20_010 + 2 * (300 + 600 + 600)) * 1_000);

    let fixed = run(CLUSTER, &jobs, "fifo");
    assert_eq!(ends_s(&fixed)[1], None, "the gang needs the autoscaler");
}

#[test]
fn gang_larger_than_cheap_pool_uses_both_pools() {
    // The gang needs six nodes, and runs for 100 s once the cheap ones have taken 300 s to boot.
    let outcome = run(CLUSTER, &[(0, 24, 100)], "autoscale:idle=60+fifo");
    assert_eq!(ends_s(&outcome), [Some(400)], "the slower boot counts");
    let peak_nodes: Vec<u32> = outcome.nodes.iter().map(|usage| usage.peak_nodes).collect();
    assert_eq!(peak_nodes, [3, 3]);
}

#[test]
fn scale_up_waits_for_next_scan() {
    let jobs = [(0, 4, 1_000), (3, 4, 1_000), (5, 4, 1_000), (7, 4, 1_000)];
    let outcome = run(CLUSTER, &jobs, "autoscale:scan=30+fifo");
    let starts: Vec<u64> = outcome
        .jobs
        .iter()
        .filter_map(|job| job.first_start_ms)
        .collect();
    // The first scan requests nothing. The next one, 30 s later, sees all three pending jobs, and requests one
    // expensive node (120 s to boot) and two cheap ones (300 s).
    assert_eq!(starts, [0, 150_000, 330_000, 330_000]);
}

#[test]
fn denied_pool_falls_back_to_another() {
    let denied = CLUSTER.replace(
        "nodes = 1\nmax_nodes = 3",
        "nodes = 1\nmax_nodes = 3\nquota_nodes = 1",
    );
    let outcome = run(&denied, &[(0, 4, 1_000), (0, 4, 1_000)], "autoscale+fifo");
    let cheap = pool_usage(&outcome, "cheap");
    assert_eq!(cheap.granted, 0);
    assert!(cheap.denied > 0);
    assert_eq!(pool_usage(&outcome, "dear").granted, 1);
    assert_eq!(outcome.unfinished, 0);
}

#[test]
fn learned_idle_timeout_releases_nodes_sooner() {
    // Each job is followed by most of an hour without demand.
    let jobs: Vec<JobRow> = (0..60).map(|hour| (hour * 3_600, 12, 600)).collect();
    let node_ms = |policy: &str| {
        let outcome = run(CLUSTER, &jobs, policy);
        assert_eq!(outcome.unfinished, 0);
        total_node_ms(&outcome)
    };
    let fixed = node_ms("autoscale+fifo");
    let learned = node_ms("autoscale:learn=yes+fifo");
    assert!(
        learned * 10 < fixed * 9,
        "expected to save a tenth: {learned} ms against {fixed} ms"
    );
}

const CONSOLIDATE: &str = "autoscale:consolidate=yes+fifo";
const CHECKPOINTING: JobOverhead = JobOverhead {
    first_start_ms: 0,
    restart_ms: 60_000,
    checkpoint_every_ms: 600_000,
    save_ms: 0,
    eviction_loses_work: false,
};

#[test]
fn jobs_are_consolidated_once_node_cost_exceeds_migration_cost() {
    // After the second job ends, the other two fit on one node. Only a job with checkpoints is worth moving.
    let jobs = [(0, 2, 20_000), (0, 2, 1_200), (10, 2, 20_000)];
    for (overhead, moves) in [(CHECKPOINTING, 1), (JobOverhead::NO_CHECKPOINTS, 0)] {
        let mut setting = setting(CLUSTER, &jobs);
        setting.overheads.default = overhead;
        let baseline = simulate(&setting, "autoscale+fifo");
        let consolidated = simulate(&setting, CONSOLIDATE);
        assert_eq!((baseline.evictions, consolidated.evictions), (0, moves));
        let saved_ms = total_node_ms(&baseline) - total_node_ms(&consolidated);
        // A move frees one node for most of the remaining 18,800 s.
        assert_eq!(saved_ms > 17_000_000, moves > 0, "{saved_ms}");
    }
}

#[test]
fn consolidation_does_not_split_single_node_gang() {
    // Each of the second job's workers would fit next to one of the other jobs.
    let jobs = [(0, 3, 40_000), (0, 2, 40_000), (0, 3, 40_000)];
    let mut setting = setting(CLUSTER, &jobs);
    setting.overheads.default = CHECKPOINTING;
    // Split each job into workers of one GPU.
    for job in &mut Arc::make_mut(&mut setting.trace).jobs {
        let group = &mut Arc::make_mut(&mut job.spec).groups[0];
        let workers = group.resources.milligpu / 1_000;
        group.min_workers = workers;
        group.max_workers = workers;
        group.resources.milligpu = 1_000;
    }
    assert_eq!(simulate(&setting, CONSOLIDATE).evictions, 0);
}
