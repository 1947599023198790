//! Tests node pool autoscaling: start times and node cost under the reactive autoscaler.

use std::sync::Arc;

use berth_baselines::registry;
use berth_sim::cluster;
use berth_sim::input::InputSource;
use berth_sim::load::{self, ClusterLimits, LoadOptions, TraceFormat};
use berth_world::workload_sim::{self, JobOverhead, SimOutcome, SimSettings};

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

const HEADER: &str = "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n";

fn run(cluster: &str, jobs: &[(u64, u32, u64)], policy: &str) -> SimOutcome {
    simulate(&setting(cluster, jobs), policy)
}

fn setting(cluster: &str, jobs: &[(u64, u32, u64)]) -> SimSettings {
    let cluster = cluster::read("c.toml", cluster)
        .expect("it is sound")
        .cluster;
    let rows = jobs
        .iter()
        .enumerate()
        .map(|(id, (submit_s, gpus, run_s))| {
            format!("{id},{submit_s},u,f,{gpus},{run_s},completed,0\n")
        });
    let table = HEADER.to_owned() + &rows.collect::<String>();
    let source = InputSource::from_bytes("jobs.csv", table).expect("it is in memory");
    let limits = ClusterLimits::from_cluster(&cluster);
    let loaded = load::load(
        TraceFormat::BerthCsv,
        source,
        &LoadOptions::default(),
        &limits,
    );
    let trace = loaded.expect("it is sound").trace;
    let mut setting = SimSettings::new(Arc::new(cluster), Arc::new(trace));
    setting.checks = true;
    setting
}

fn simulate(setting: &SimSettings, policy: &str) -> SimOutcome {
    let mut policy = registry::by_name(policy).expect("it is listed");
    workload_sim::run(setting, &mut *policy, &mut workload_sim::ignore_progress).expect("it runs")
}

fn ends_s(outcome: &SimOutcome) -> Vec<Option<u64>> {
    let ends = outcome.jobs.iter().map(|job| job.end_ms);
    ends.map(|end| end.map(|ms| ms / 1_000)).collect()
}

#[test]
fn pending_jobs_get_cheapest_nodes_and_idle_nodes_are_released() {
    // The first job fills the existing node, so the two-node gang needs both remaining cheap nodes.
    let jobs = [(0, 4, 7_200), (60, 8, 600), (20_000, 1, 10)];
    let scaled = run(CLUSTER, &jobs, "autoscale+fifo");
    assert_eq!(
        ends_s(&scaled),
        [Some(7_200), Some(60 + 300 + 600), Some(20_010)]
    );
    let pool_usage = |name: &str| {
        scaled
            .nodes
            .iter()
            .find(|usage| usage.pool == name)
            .unwrap()
    };
    assert_eq!(
        (pool_usage("dear").peak_nodes, pool_usage("dear").granted),
        (0, 0)
    );
    let cheap = pool_usage("cheap");
    assert_eq!((cheap.peak_nodes, cheap.granted), (3, 2));
    // Two nodes for boot, run and ten idle minutes.
    assert_eq!(cheap.node_ms, (20_010 + 2 * (300 + 600 + 600)) * 1_000);
    let fixed = run(CLUSTER, &jobs, "fifo");
    assert_eq!(ends_s(&fixed)[1], None, "nobody asked for more nodes");
}

#[test]
fn gang_larger_than_cheap_pool_uses_both_pools() {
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
    // The first scan requests nothing. The next one, 30 s later, sees all three pending jobs.
    assert_eq!(starts, [0, 150_000, 330_000, 330_000]);
}

#[test]
fn denied_pool_falls_back_to_another() {
    let denied = CLUSTER.replace(
        "nodes = 1\nmax_nodes = 3",
        "nodes = 1\nmax_nodes = 3\nquota_nodes = 1",
    );
    let outcome = run(&denied, &[(0, 4, 1_000), (0, 4, 1_000)], "autoscale+fifo");
    let cheap = outcome
        .nodes
        .iter()
        .find(|usage| usage.pool == "cheap")
        .unwrap();
    assert_eq!((cheap.granted, cheap.denied > 0), (0, true));
    let expensive = outcome
        .nodes
        .iter()
        .find(|usage| usage.pool == "dear")
        .unwrap();
    assert_eq!(expensive.granted, 1);
    assert_eq!(outcome.unfinished, 0);
}

#[test]
fn learned_idle_timeout_releases_nodes_sooner() {
    // Each job is followed by most of an hour without demand.
    let jobs: Vec<(u64, u32, u64)> = (0..60).map(|hour| (hour * 3_600, 12, 600)).collect();
    let node_ms = |policy: &str| {
        let outcome = run(CLUSTER, &jobs, policy);
        assert_eq!(outcome.unfinished, 0);
        outcome.nodes.iter().map(|usage| usage.node_ms).sum::<u64>()
    };
    let fixed = node_ms("autoscale+fifo");
    let learned = node_ms("autoscale:learn=yes+fifo");
    assert!(learned * 10 < fixed * 9, "{learned} of {fixed}");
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
    // After the second job ends, the other two fit on one node.
    let jobs = [(0, 2, 20_000), (0, 2, 1_200), (10, 2, 20_000)];
    for (overhead, moves) in [(CHECKPOINTING, 1), (JobOverhead::NO_CHECKPOINTS, 0)] {
        let mut setting = setting(CLUSTER, &jobs);
        setting.overheads.default = overhead;
        let baseline = simulate(&setting, "autoscale+fifo");
        let consolidated = simulate(&setting, CONSOLIDATE);
        assert_eq!((baseline.evictions, consolidated.evictions), (0, moves));
        let node_ms =
            |outcome: &SimOutcome| outcome.nodes.iter().map(|usage| usage.node_ms).sum::<u64>();
        let saved_ms = node_ms(&baseline) - node_ms(&consolidated);
        assert_eq!(saved_ms > 17_000_000, moves > 0, "{saved_ms}");
    }
}

#[test]
fn consolidation_does_not_split_single_node_gang() {
    // Each of the second job's workers would fit next to one of the other jobs.
    let jobs = [(0, 3, 40_000), (0, 2, 40_000), (0, 3, 40_000)];
    let mut setting = setting(CLUSTER, &jobs);
    setting.overheads.default = CHECKPOINTING;
    for job in &mut Arc::make_mut(&mut setting.trace).jobs {
        let group = &mut Arc::make_mut(&mut job.spec).groups[0];
        let workers = group.resources.milligpu / 1_000;
        group.min_workers = workers;
        group.max_workers = workers;
        group.resources.milligpu = 1_000;
    }
    assert_eq!(simulate(&setting, CONSOLIDATE).evictions, 0);
}
