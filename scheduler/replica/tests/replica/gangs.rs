//! Tests of gangs with thousands of workers, and nodes with thousands of tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_agent_protocol::{LEGACY_MAX_TASKS, LaunchTask};
use berth_types::{JobSpec, JobState, NodeSpec};

use crate::cluster::{FIRST_BOOT, ReplicaCluster, exit, gang, node, running, task_key, terminated};

const NODES: u64 = 8;
const GPUS_PER_NODE: u16 = 256;
const WORKERS: u32 = NODES as u32 * GPUS_PER_NODE as u32;

fn large_node(name: &str) -> NodeSpec {
    NodeSpec {
        gpus: berth_fixtures::linked_gpus(name, GPUS_PER_NODE, "sim", 1 << 34),
        ..node(name)
    }
}

fn gang_without_gpus(workers: u32) -> JobSpec {
    let mut spec = gang(workers);
    spec.groups[0].resources.milligpu = 0;
    spec
}

#[test]
fn large_gang_launches_have_correct_ranks_and_share_common_data() {
    let mut cluster = ReplicaCluster::new(1);
    for session in 1..=NODES {
        cluster.connect_as(
            session,
            large_node(&format!("n{session}")),
            FIRST_BOOT,
            Vec::new(),
        );
    }
    let mut spec = gang(WORKERS);
    spec.env.insert("LARGE".into(), "x".repeat(20 << 10));
    let job = cluster.submit(spec);
    let mut node_ranks = BTreeMap::new();
    let mut first: Option<LaunchTask> = None;
    for session in 1..=NODES {
        let tasks = cluster.take_launches(session);
        assert_eq!(tasks.len(), usize::from(GPUS_PER_NODE));
        for (local_rank, task) in (0..).zip(tasks) {
            let node_name = task.node_names[task.node_rank as usize].clone();
            assert_eq!(node_name, format!("n{session}"));
            assert_eq!(task.local_rank, local_rank);
            assert_eq!(task.local_world_size, u32::from(GPUS_PER_NODE));
            let first = first.get_or_insert_with(|| task.clone());
            assert!(Arc::ptr_eq(&first.env, &task.env), "env is shared");
            assert!(Arc::ptr_eq(&first.node_names, &task.node_names));
            node_ranks.insert(task.key.rank.0, task.node_rank);
        }
    }
    let ranks: Vec<u32> = node_ranks.keys().copied().collect();
    assert_eq!(ranks, (0..WORKERS).collect::<Vec<_>>());
    assert!(
        node_ranks.values().is_sorted(),
        "the ranks on a node should be consecutive"
    );
    assert_eq!(cluster.job(job).state, JobState::Starting);
}

#[test]
fn node_runs_thousands_of_tasks() {
    let mut cluster = ReplicaCluster::new(1);
    let mut spec = node("n1");
    spec.millicpu = 1_000_000;
    cluster.connect_as(1, spec, FIRST_BOOT, Vec::new());
    // One more task than older agents can hold.
    let workers = LEGACY_MAX_TASKS + 1;
    let job = cluster.submit(gang_without_gpus(workers));
    assert_eq!(cluster.take_launches(1).len(), workers as usize);
    for rank in 0..3 {
        cluster.report(1, task_key(job, 1, rank), running());
        cluster.report(1, task_key(job, 1, rank), exit(0));
    }
    assert!(
        cluster.take_launches(1).is_empty(),
        "a task was launched twice"
    );
}

/// The agent would silently ignore launches beyond its limit.
#[test]
fn launches_respect_agent_task_limit() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.max_tasks = 5;
    cluster.add_node(1);
    let job = cluster.submit(gang_without_gpus(6));
    assert_eq!(cluster.take_launches(1).len(), 5);
    // The sixth task cannot start, so the attempt fails and the others are stopped.
    cluster.run(100);
    for rank in 0..5 {
        cluster.report(1, task_key(job, 1, rank), terminated());
    }
    let past = cluster.job(job).past;
    let attempt = format!("{:?}", past[0]);
    assert!(
        attempt.contains("its agent holds 5 tasks at most"),
        "{attempt}"
    );
}
