//! Gangs of thousands, and nodes with thousands of tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_agent_protocol::{LaunchTask, MAX_TASKS_BEFORE};
use berth_types::{GpuInfo, JobSpec, JobState, NodeSpec};

use crate::cluster::{Cluster, exit, gang, key, node, running};

const NODES: u64 = 8;
const GPUS: u16 = 256;
const WORKERS: u32 = 2_048;

fn large(name: &str) -> NodeSpec {
    let gpu = |gpu: u16| GpuInfo {
        uuid: format!("{name}-{gpu}"),
        model: "sim".into(),
        mem_bytes: 1 << 34,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        gpus: (0..GPUS).map(gpu).collect(),
        ..node(name)
    }
}

/// Tasks that need next to nothing.
fn many(workers: u32) -> JobSpec {
    let mut spec = gang(workers);
    spec.groups[0].resources.milligpu = 0;
    spec
}

fn launched(cluster: &mut Cluster, session: u64) -> Vec<LaunchTask> {
    let told = cluster.told(session);
    told.into_iter().flat_map(|d| d.launch).collect()
}

#[test]
fn every_worker_of_a_large_gang_knows_its_place_and_shares_the_rest() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.leader();
    for session in 1..=NODES {
        cluster.connect_as(session, large(&format!("n{session}")), 7, Vec::new());
    }
    let mut spec = gang(WORKERS);
    spec.env.insert("LARGE".into(), "x".repeat(20 << 10));
    let job = cluster.submit(leader, spec);
    let mut seats = BTreeMap::new();
    let mut first: Option<LaunchTask> = None;
    for session in 1..=NODES {
        let tasks = launched(&mut cluster, session);
        assert_eq!(tasks.len(), usize::from(GPUS));
        for (local_rank, task) in (0..).zip(tasks) {
            let own = task.node_names[task.node_rank as usize].clone();
            assert_eq!(own, format!("n{session}"));
            assert_eq!(
                (task.local_rank, task.local_world_size),
                (local_rank, u32::from(GPUS))
            );
            let first = first.get_or_insert_with(|| task.clone());
            assert!(Arc::ptr_eq(&first.env, &task.env), "one environment");
            assert!(Arc::ptr_eq(&first.node_names, &task.node_names));
            seats.insert(task.key.rank.0, task.node_rank);
        }
    }
    let ranks: Vec<u32> = seats.keys().copied().collect();
    assert_eq!(ranks, (0..WORKERS).collect::<Vec<_>>());
    assert!(
        seats.values().is_sorted(),
        "ranks of one node follow each other"
    );
    assert_eq!(cluster.job(job).state, JobState::Starting);
}

#[test]
fn a_node_runs_thousands_of_tasks() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.leader();
    let mut spec = node("n1");
    spec.millicpu = 1_000_000;
    cluster.connect_as(1, spec, 7, Vec::new());
    let workers = MAX_TASKS_BEFORE + 1;
    let job = cluster.submit(leader, many(workers));
    assert_eq!(launched(&mut cluster, 1).len(), workers as usize);
    for rank in 0..3 {
        cluster.report(1, key(job, 1, rank), running());
        cluster.report(1, key(job, 1, rank), exit(0));
    }
    assert!(launched(&mut cluster, 1).is_empty(), "told once");
}

/// It would refuse them and say nothing.
#[test]
fn an_agent_is_not_told_to_run_more_tasks_than_it_holds() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.leader();
    cluster.most_tasks = 5;
    cluster.connect(1, "n1", 7, Vec::new());
    let job = cluster.submit(leader, many(6));
    assert_eq!(launched(&mut cluster, 1).len(), 5);
    cluster.run(100);
    for rank in 0..5 {
        cluster.report(1, key(job, 1, rank), exit(143));
    }
    let past = cluster.job(job).past;
    let why = format!("{:?}", past.first().expect("the first attempt is over"));
    assert!(why.contains("its agent holds 5 tasks at most"), "{why}");
}
