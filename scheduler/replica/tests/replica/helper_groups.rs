//! Tests of jobs that combine a gang with independent helper tasks: launch parameters, and the loss of a helper.

use berth_agent_protocol::LaunchTask;
use berth_types::{GroupSpec, JobSpec};

use crate::cluster::{ReplicaCluster, exit, gang, running, task_key, terminated};

/// Returns a job of `helpers` serving tasks, followed by a gang of `workers`. The job ends with the gang.
fn gang_with_helpers(helpers: u32, workers: u32) -> JobSpec {
    let mut spec = gang(workers);
    let helper = GroupSpec {
        name: "helper".into(),
        min_workers: helpers,
        max_workers: helpers,
        gang: false,
        ..spec.groups[0].clone()
    };
    spec.ends_with = Some(spec.groups[0].name.clone());
    spec.groups.insert(0, helper);
    for group in &mut spec.groups {
        group.resources.ports = 1;
    }
    spec
}

/// The launches on nodes 1 to `nodes`, each with its node.
fn launches_by_rank(cluster: &mut ReplicaCluster, nodes: u64) -> Vec<(u64, LaunchTask)> {
    let mut launches = Vec::new();
    for node in 1..=nodes {
        for launch in cluster.take_launches(node) {
            launches.push((node, launch));
        }
    }
    launches.sort_by_key(|(_, launch)| launch.key.rank);
    launches
}

#[test]
fn helper_is_excluded_from_trainer_ranks_and_world_size() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    cluster.add_node(2);
    cluster.submit(gang_with_helpers(1, 2));
    let [(_, helper), (_, trainer), (_, second_trainer)] = &launches_by_rank(&mut cluster, 2)[..]
    else {
        panic!("expected three launches");
    };
    for (rank, launch) in [(0, trainer), (1, second_trainer)] {
        assert_eq!((launch.rank(), launch.world_size), (rank, 2));
        assert!(!launch.group.independent);
    }
    assert!(helper.group.independent);
    assert!(helper.group.serves && !trainer.group.serves);
    assert_eq!(helper.master_addr, trainer.master_addr);
    let ranks: u32 = trainer.rank_blocks.iter().map(|block| block.tasks).sum();
    assert_eq!((ranks, trainer.group.attempt_tasks), (2, 3));
    let groups: Vec<&str> = trainer
        .peers
        .iter()
        .map(|peers| peers.group.as_str())
        .collect();
    assert_eq!(groups, ["worker"]);
}

#[test]
fn lost_helper_restarts_elsewhere_in_same_attempt() {
    let mut cluster = ReplicaCluster::new(1);
    for node in 1..=3 {
        cluster.add_node(node);
    }
    let job = cluster.submit(gang_with_helpers(3, 1));
    let initial = launches_by_rank(&mut cluster, 3);
    for (node, launch) in &initial {
        cluster.report(*node, launch.key, running());
    }

    // Lose a node that runs helpers, but not the trainer.
    let trainer_rank: u32 = 3;
    let (trainer_node, _) = initial[trainer_rank as usize];
    let lost_node = initial
        .iter()
        .map(|(node, _)| *node)
        .find(|node| *node != trainer_node)
        .unwrap();
    let lost_tasks = initial
        .iter()
        .filter(|(node, _)| *node == lost_node)
        .count();
    let mut relaunched = Vec::new();
    for _ in 0..40 {
        cluster.heartbeat_and_run((1..=3).filter(|node| *node != lost_node), 1_000);
        for (node, launch) in launches_by_rank(&mut cluster, 3) {
            assert_eq!(launch.key.epoch.0, 1, "the attempt should continue");
            assert_eq!((launch.ports.len(), launch.group.serves), (1, true));
            cluster.report(node, launch.key, running());
            relaunched.push((node, launch.key));
        }
    }
    assert_eq!(relaunched.len(), lost_tasks, "{relaunched:?}");
    assert!(relaunched.iter().all(|(node, _)| *node != lost_node));

    // The job ends with the trainer, once the helpers have stopped.
    cluster.report(trainer_node, task_key(job, 1, trainer_rank), exit(0));
    let originals = initial.iter().map(|(node, launch)| (*node, launch.key));
    for (node, key) in originals.chain(relaunched) {
        if node != lost_node && key.rank.0 != trainer_rank {
            cluster.report(node, key, terminated());
        }
    }
    let state = cluster.state();
    let finished = state
        .events
        .iter()
        .find(|event| event.kind == "job.finished");
    assert!(finished.is_some_and(|event| event.job == Some(job)));
}
