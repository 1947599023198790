//! Tests of jobs that combine a gang with independent helper tasks: launch parameters, and the loss of a helper.

use berth_agent_protocol::{AgentReport, LaunchTask};
use berth_replica::Input;
use berth_types::{GroupSpec, JobSpec};

use crate::cluster::{ReplicaCluster, exit, gang, running, task_key};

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

fn take_launches(cluster: &mut ReplicaCluster, nodes: u64) -> Vec<(u64, LaunchTask)> {
    let mut launches = Vec::new();
    for node in 1..=nodes {
        let directives = cluster.take_directives(node).into_iter();
        launches.extend(
            directives
                .flat_map(|directive| directive.launch)
                .map(|launch| (node, launch)),
        );
    }
    launches.sort_by_key(|(_, launch)| launch.key.rank);
    launches
}

#[test]
fn helper_is_excluded_from_trainer_ranks_and_world_size() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.connect(2, "n2", 7, Vec::new());
    let master = cluster.leader();
    cluster.submit(master, gang_with_helpers(1, 2));
    let launches = take_launches(&mut cluster, 2);
    let summary =
        |launch: &LaunchTask| (launch.rank(), launch.world_size, launch.group.independent);
    let summaries: Vec<_> = launches.iter().map(|(_, launch)| summary(launch)).collect();
    assert_eq!(summaries[1..], [(0, 2, false), (1, 2, false)]);
    assert!(summaries[0].2, "the helper works alone");
    let helper = &launches[0].1;
    let trainer = &launches[1].1;
    assert!(helper.group.serves && !trainer.group.serves);
    assert_eq!(
        helper.master_addr, trainer.master_addr,
        "it knows where they meet"
    );
    let seats: u32 = trainer.rank_blocks.iter().map(|seats| seats.tasks).sum();
    assert_eq!((seats, trainer.group.attempt_tasks), (2, 3));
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
        cluster.connect(node, &format!("n{node}"), 7, Vec::new());
    }
    let master = cluster.leader();
    let job = cluster.submit(master, gang_with_helpers(3, 1));
    let first = take_launches(&mut cluster, 3);
    for (node, launch) in &first {
        cluster.report(*node, launch.key, running());
    }
    // Lose a node that runs helpers, but not the trainer.
    let (trainer_node, _) = first[3];
    let lost_node = first
        .iter()
        .map(|(node, _)| *node)
        .find(|node| *node != trainer_node)
        .unwrap();
    let lost = first.iter().filter(|(node, _)| *node == lost_node).count();
    let mut relaunched = Vec::new();
    for _ in 0..40 {
        for session in (1..=3).filter(|node| *node != lost_node) {
            let report = AgentReport::default();
            let input = Input::AgentReport { session, report };
            cluster.inputs.push_back((master, input));
        }
        cluster.run(1_000);
        for (node, launch) in take_launches(&mut cluster, 3) {
            assert_eq!(launch.key.epoch.0, 1, "the attempt goes on");
            assert_eq!((launch.ports.len(), launch.group.serves), (1, true));
            cluster.report(node, launch.key, running());
            relaunched.push((node, launch.key));
        }
    }
    assert_eq!(relaunched.len(), lost, "{relaunched:?}");
    assert!(relaunched.iter().all(|(node, _)| *node != lost_node));
    cluster.report(trainer_node, task_key(job, 1, 3), exit(0));
    for (node, key) in first
        .iter()
        .map(|(node, launch)| (*node, launch.key))
        .chain(relaunched)
    {
        if node != lost_node && key.rank.0 != 3 {
            cluster.report(node, key, exit(143));
        }
    }
    let state = cluster.replicas[&master].state();
    let finished = state
        .events
        .iter()
        .find(|event| event.kind == "job.finished");
    assert!(finished.is_some_and(|event| event.job == Some(job)));
}
