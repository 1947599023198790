//! Tests loading openb pod lists and arrival orders.

use berth_sim::input::{InputError, InputSource};
use berth_sim::load::openb::{ArrivalOrder, load, load_packing};
use berth_sim::load::{ClusterLimits, LoadedTrace};
use berth_types::NodeSpec;
use berth_world::workload_sim::{JobTruth, RecordedEnd, RecordedRun, SimCluster};

const PODS: &str = "\
name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time
p2,4000,1024,2,1000,T4|A10,LS,Failed,10,40,20
p1,1000,0,1,460,,LS,Running,5,25,5
p3,2000,512,0,0,,BE,Pending,12,30,
";

const ORDER: &str =
    "node_rank\t7\t1 2 0\npod_order\t7\t2 0 1 0\nnode_rank\t8\t0 1 2\npod_order\t8\t0\n";

fn source(name: &str, text: &str) -> InputSource {
    InputSource::from_bytes(name, text).expect("it is plain text")
}

fn arrivals(text: &str, seed: u64) -> Result<ArrivalOrder, InputError> {
    ArrivalOrder::read(source("order.tsv", text), seed)
}

fn pods(text: &str) -> Result<LoadedTrace, InputError> {
    load(source("pods.csv", text), &ClusterLimits::unlimited())
}

fn error_text<T: std::fmt::Debug>(result: Result<T, InputError>) -> String {
    result.expect_err("it is not sound").to_string()
}

#[test]
fn pods_keep_creation_times_and_requests() {
    let trace = pods(PODS).expect("it is sound").trace;
    let keys: Vec<&str> = trace.jobs.iter().map(|job| job.key.as_str()).collect();
    assert_eq!(keys, ["p1", "p2", "p3"], "by creation");
    let resources = |index: usize| &trace.jobs[index].spec.groups[0].resources;
    assert_eq!((resources(0).milligpu, resources(0).millicpu), (460, 1_000));
    assert_eq!(resources(1).milligpu, 2_000);
    assert_eq!(resources(1).mem_bytes, 1 << 30);
    assert_eq!(resources(1).gpu_types, ["T4", "A10"]);
    assert_eq!(resources(2).milligpu, 0);
    let truth = |run_ms, end| JobTruth::Rigid(RecordedRun { run_ms, end });
    assert_eq!(trace.jobs[1].submit_ms, 5_000, "from the first one");
    assert_eq!(trace.jobs[1].truth, truth(20_000, RecordedEnd::Failed));
    assert_eq!(
        trace.jobs[2].truth,
        truth(18_000, RecordedEnd::Completed),
        "never started: from its creation"
    );
    assert!(trace.jobs.iter().all(|job| !job.spec.start_now));
}

#[test]
fn arrival_order_may_repeat_pods_and_pods_never_end() {
    let order = arrivals(ORDER, 7).expect("it is sound");
    let pods = source("pods.csv", PODS);
    let loaded = load_packing(pods, &order).expect("it is sound");
    let keys: Vec<&str> = loaded
        .trace
        .jobs
        .iter()
        .map(|job| job.key.as_str())
        .collect();
    assert_eq!(keys, ["p3", "p1", "p2", "p1.2"], "indexes by name");
    assert_eq!(loaded.typical.len(), 3, "the list itself");
    let mut last = None;
    for job in &loaded.trace.jobs {
        assert!(job.spec.start_now && last < Some(job.submit_ms));
        last = Some(job.submit_ms);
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
        nodes: ["n2", "n0", "n1"].map(named).to_vec(),
        ..SimCluster::default()
    };
    let order = arrivals(ORDER, 7).expect("it is sound");
    order
        .sort_nodes(&mut cluster)
        .expect("three ranks, three nodes");
    let names: Vec<&str> = cluster.nodes.iter().map(|n| n.name.as_str()).collect();
    assert_eq!(names, ["n2", "n0", "n1"], "ranks 1, 2, 0 by name");
    cluster.nodes.pop();
    assert_eq!(
        error_text(order.sort_nodes(&mut cluster)),
        "order.tsv:1: column `node_rank`: 3 ranks for a cluster of 2 nodes; \
         hint: these orders were drawn for the cluster `openb`"
    );
}

#[test]
fn errors_report_their_location() {
    let order = arrivals("node_rank\t7\t0\npod_order\t7\t0 x\n", 7);
    assert!(
        error_text(order).starts_with("order.tsv:2: column `numbers`: `x` is not a whole number")
    );
    assert!(error_text(arrivals(ORDER, 9)).contains("seed 9 has no pod_order"));
    assert!(error_text(arrivals("ranks\t7\t0\n", 7)).starts_with("order.tsv:1: column `kind`"));
    let duplicate_rank =
        arrivals("node_rank\t7\t0 0\npod_order\t7\t0\n", 7).expect("it can be read");
    assert!(
        error_text(duplicate_rank.sort_nodes(&mut SimCluster::default())).contains("each once")
    );

    let duplicate_pod = PODS.replace("p3,", "p1,");
    assert!(
        error_text(pods(&duplicate_pod))
            .starts_with("pods.csv:4: column `name`: pod `p1` was on line 3")
    );
    let half = PODS.replace("2,1000,T4", "2,500,T4");
    assert!(error_text(pods(&half)).starts_with("pods.csv:2: column `gpu_milli`"));
    let backwards = PODS.replace("10,40,20", "10,15,20");
    assert!(error_text(pods(&backwards)).starts_with("pods.csv:2: column `deletion_time`"));
    let without_times = "name,cpu_milli,memory_mib,num_gpu,gpu_milli\np,1,1,1,1000\n";
    assert!(error_text(pods(without_times)).contains("--arrivals"));

    let order = arrivals("node_rank\t7\t0\npod_order\t7\t3\n", 7).expect("it can be read");
    let out_of_range = load_packing(source("pods.csv", PODS), &order);
    assert!(
        error_text(out_of_range)
            .starts_with("order.tsv:2: column `pod_order`: pod 3 where the list has 3")
    );
}

#[test]
fn unpublished_arrival_order_is_left_unchanged() {
    let mut order = arrivals(ORDER, 7).expect("it is sound");
    let list = load_packing(source("pods.csv", PODS), &order)
        .expect("it is sound")
        .typical;
    let before = order.clone();
    assert!(!order.use_published_ranks(7, &list, 3_000));
    assert_eq!(order, before);
}
