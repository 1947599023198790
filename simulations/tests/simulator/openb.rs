//! Tests loading openb pod lists and arrival orders.

use berth_sim::input::InputError;
use berth_sim::load::openb::{ArrivalOrder, load, load_packing};
use berth_sim::load::{ClusterLimits, LoadedTrace};
use berth_types::NodeSpec;
use berth_world::workload_sim::{JobTruth, RecordedEnd, RecordedRun, SimCluster};

use crate::support::{assert_contains, assert_starts_with, memory_source};

const PODS: &str = "\
name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time
p2,4000,1024,2,1000,T4|A10,LS,Failed,10,40,20
p1,1000,0,1,460,,LS,Running,5,25,5
p3,2000,512,0,0,,BE,Pending,12,30,
";

/// Node ranks and pod orders for the seeds 7 and 8. Both refer to their lists sorted by name.
const ORDER: &str =
    "node_rank\t7\t1 2 0\npod_order\t7\t2 0 1 0\nnode_rank\t8\t0 1 2\npod_order\t8\t0\n";

fn arrivals(text: &str, seed: u64) -> Result<ArrivalOrder, InputError> {
    ArrivalOrder::read(memory_source("order.tsv", text), seed)
}

fn pods(text: &str) -> Result<LoadedTrace, InputError> {
    load(memory_source("pods.csv", text), &ClusterLimits::unlimited())
}

fn pods_in_order(order: &ArrivalOrder) -> Result<LoadedTrace, InputError> {
    load_packing(memory_source("pods.csv", PODS), order)
}

#[test]
fn pods_keep_creation_times_and_requests() {
    let trace = pods(PODS).unwrap().trace;
    let keys: Vec<&str> = trace.jobs.iter().map(|job| job.key.as_str()).collect();
    assert_eq!(keys, ["p1", "p2", "p3"], "sorted by creation time");
    let resources = |index: usize| &trace.jobs[index].spec.groups[0].resources;
    assert_eq!((resources(0).milligpu, resources(0).millicpu), (460, 1_000));
    assert_eq!(resources(1).milligpu, 2_000);
    assert_eq!(resources(1).mem_bytes, 1 << 30);
    assert_eq!(resources(1).gpu_types, ["T4", "A10"]);
    assert_eq!(resources(2).milligpu, 0);

    let truth = |run_ms, end| JobTruth::Rigid(RecordedRun { run_ms, end });
    assert_eq!(trace.jobs[1].submit_ms, 5_000, "relative to the first pod");
    assert_eq!(trace.jobs[1].truth, truth(20_000, RecordedEnd::Failed));
    assert_eq!(
        trace.jobs[2].truth,
        truth(18_000, RecordedEnd::Completed),
        "a pod that never started is timed from its creation"
    );
    assert!(trace.jobs.iter().all(|job| !job.spec.start_now));
}

#[test]
fn arrival_order_may_repeat_pods_and_pods_never_end() {
    let order = arrivals(ORDER, 7).unwrap();
    let loaded = pods_in_order(&order).unwrap();
    let jobs = &loaded.trace.jobs;
    let keys: Vec<&str> = jobs.iter().map(|job| job.key.as_str()).collect();
    assert_eq!(keys, ["p3", "p1", "p2", "p1.2"], "indexed in name order");
    assert_eq!(loaded.typical_specs.len(), 3, "repeats are not counted");
    assert!(jobs.is_sorted_by(|a, b| a.submit_ms < b.submit_ms));
    for job in jobs {
        assert!(job.spec.start_now);
        let JobTruth::Rigid(truth) = &job.truth else {
            panic!("a pod has a fixed size");
        };
        assert_eq!(truth.run_ms, u64::MAX);
    }
}

#[test]
fn nodes_register_in_rank_order() {
    let named = |name: &str| NodeSpec {
        name: name.into(),
        ..NodeSpec::default()
    };
    let mut cluster = SimCluster {
        nodes: ["n1", "n0", "n2"].map(named).to_vec(),
        ..SimCluster::default()
    };
    let order = arrivals(ORDER, 7).unwrap();
    order.sort_nodes(&mut cluster).unwrap();
    let names: Vec<&str> = cluster.nodes.iter().map(|n| n.name.as_str()).collect();
    // n0, n1 and n2 have the ranks 1, 2 and 0.
    assert_eq!(names, ["n2", "n0", "n1"]);

    // The ranks do not fit a cluster of another size.
    cluster.nodes.pop();
    assert_eq!(
        order.sort_nodes(&mut cluster).unwrap_err().to_string(),
        "order.tsv:1: column `node_rank`: 3 ranks for a cluster of 2 nodes; \
         hint: these orders were drawn for the cluster `openb`"
    );
}

#[test]
fn arrival_order_errors_report_their_location() {
    let error = arrivals("node_rank\t7\t0\npod_order\t7\t0 x\n", 7).unwrap_err();
    assert_starts_with(
        &error,
        "order.tsv:2: column `numbers`: `x` is not a whole number",
    );
    assert_contains(&arrivals(ORDER, 9).unwrap_err(), "seed 9 has no pod_order");
    let error = arrivals("ranks\t7\t0\n", 7).unwrap_err();
    assert_starts_with(&error, "order.tsv:1: column `kind`");

    let duplicate_rank = arrivals("node_rank\t7\t0 0\npod_order\t7\t0\n", 7).unwrap();
    let sorted = duplicate_rank.sort_nodes(&mut SimCluster::default());
    assert_contains(&sorted.unwrap_err(), "each once");

    let out_of_range = arrivals("node_rank\t7\t0\npod_order\t7\t3\n", 7).unwrap();
    assert_starts_with(
        &pods_in_order(&out_of_range).unwrap_err(),
        "order.tsv:2: column `pod_order`: pod 3 where the list has 3",
    );
}

#[test]
fn pod_list_errors_report_their_location() {
    for (from, to, expected) in [
        ("p3,", "p1,", "4: column `name`: pod `p1` was on line 3"),
        ("2,1000,T4", "2,500,T4", "2: column `gpu_milli`"),
        ("10,40,20", "10,15,20", "2: column `deletion_time`"),
    ] {
        let error = pods(&PODS.replace(from, to)).unwrap_err();
        assert_starts_with(&error, &format!("pods.csv:{expected}"));
    }
    let without_times = "name,cpu_milli,memory_mib,num_gpu,gpu_milli\np,1,1,1,1000\n";
    assert_contains(&pods(without_times).unwrap_err(), "--arrivals");
}

#[test]
fn unpublished_arrival_order_is_left_unchanged() {
    let mut order = arrivals(ORDER, 7).unwrap();
    let list = pods_in_order(&order).unwrap().typical_specs;
    let before = order.clone();
    let cluster_milligpu = 3_000;
    let has_changed = order.use_published_ranks(7, &list, cluster_milligpu);
    assert!(!has_changed);
    assert_eq!(order, before);
}
