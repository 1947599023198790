//! Tests of where lost independent tasks are restarted. They avoid nodes that have lost a task of the same attempt,
//! because an agent that has stopped a task of an attempt ignores further launches of that attempt.

use berth_types::{JobId, TaskKey};

use crate::cluster::{ReplicaCluster, gang, running, task_key};
use crate::scripted_agents::{run_with_heartbeats, take_launched};

/// Each node's session id equals its number.
const NODES: [u64; 6] = [1, 2, 3, 4, 5, 6];

/// Starts the tasks that the leader launches within two seconds, and returns them with their nodes.
fn start_tasks(cluster: &mut ReplicaCluster) -> Vec<(u64, TaskKey)> {
    run_with_heartbeats(cluster, &NODES, 2_000);
    let mut started = Vec::new();
    for node in NODES {
        for task in take_launched(cluster, node) {
            cluster.report(node, task, running());
            started.push((node, task));
        }
    }
    started
}

/// Adds a node, or reboots it so that its tasks are lost.
fn boot(cluster: &mut ReplicaCluster, node: u64) {
    let new_incarnation = cluster.now_ms;
    cluster.connect(node, &format!("n{node}"), new_incarnation, Vec::new());
}

/// Three tasks that fill a node each. Rank 1 was lost on n2 and on n4, which are both idle now, and runs on n5.
fn cluster_with_task_lost_twice() -> (ReplicaCluster, JobId) {
    let mut cluster = ReplicaCluster::new(1);
    for node in 1..=3 {
        boot(&mut cluster, node);
    }
    let mut spec = gang(3);
    spec.groups[0].gang = false;
    spec.groups[0].resources.milligpu = 2_000;
    let job = cluster.submit(spec);
    assert_eq!(start_tasks(&mut cluster).len(), 3);
    for (lost, new) in [(2, 4), (4, 5)] {
        boot(&mut cluster, lost);
        boot(&mut cluster, new);
        assert_eq!(start_tasks(&mut cluster), [(new, task_key(job, 1, 1))]);
    }
    (cluster, job)
}

#[test]
fn task_lost_a_third_time_avoids_node_of_its_first_copy() {
    let (mut cluster, job) = cluster_with_task_lost_twice();
    boot(&mut cluster, 5);
    assert_eq!(start_tasks(&mut cluster), []);
    boot(&mut cluster, 6);
    assert_eq!(start_tasks(&mut cluster), [(6, task_key(job, 1, 1))]);
}

#[test]
fn lost_task_avoids_node_that_lost_another_ranks_copy() {
    let (mut cluster, job) = cluster_with_task_lost_twice();
    boot(&mut cluster, 3);
    assert_eq!(start_tasks(&mut cluster), []);
    boot(&mut cluster, 6);
    assert_eq!(start_tasks(&mut cluster), [(6, task_key(job, 1, 2))]);
}
