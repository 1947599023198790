//! Groups that work together beside others that only serve: what their tasks are told, and what becomes of a lost one.

use berth_agent_protocol::{AgentReport, LaunchTask};
use berth_replica::Input;
use berth_types::{GroupSpec, JobSpec};

use crate::cluster::{Cluster, exit, gang, key, running};

/// `helpers` tasks that serve, and then `workers` of a gang, whose end is the job's.
fn mixed(helpers: u32, workers: u32) -> JobSpec {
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

fn launched(cluster: &mut Cluster, nodes: u64) -> Vec<(u64, LaunchTask)> {
    let mut all = Vec::new();
    for node in 1..=nodes {
        let told = cluster.told(node).into_iter();
        all.extend(
            told.flat_map(|directive| directive.launch)
                .map(|l| (node, l)),
        );
    }
    all.sort_by_key(|(_, launch)| launch.key.rank);
    all
}

#[test]
fn trainers_have_a_world_of_their_own_beside_a_helper() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.connect(2, "n2", 7, Vec::new());
    let master = cluster.leader();
    cluster.submit(master, mixed(1, 2));
    let launches = launched(&mut cluster, 2);
    let told = |launch: &LaunchTask| (launch.rank(), launch.world_size, launch.group.independent);
    let all: Vec<_> = launches.iter().map(|(_, launch)| told(launch)).collect();
    assert_eq!(all[1..], [(0, 2, false), (1, 2, false)]);
    assert!(all[0].2, "the helper works alone");
    let helper = &launches[0].1;
    let trainer = &launches[1].1;
    assert!(helper.group.serves && !trainer.group.serves);
    assert_eq!(
        helper.master_addr, trainer.master_addr,
        "it knows where they meet"
    );
    let seats: u32 = trainer.seats.iter().map(|seats| seats.tasks).sum();
    assert_eq!((seats, trainer.group.all), (2, 3));
    let groups: Vec<&str> = trainer
        .peers
        .iter()
        .map(|peers| peers.group.as_str())
        .collect();
    assert_eq!(groups, ["worker"]);
}

#[test]
fn a_lost_helper_runs_elsewhere_and_the_job_goes_on() {
    let mut cluster = Cluster::new(1);
    for node in 1..=3 {
        cluster.connect(node, &format!("n{node}"), 7, Vec::new());
    }
    let master = cluster.leader();
    let job = cluster.submit(master, mixed(3, 1));
    let first = launched(&mut cluster, 3);
    for (node, launch) in &first {
        cluster.report(*node, launch.key, running());
    }
    // The trainer's node stays, and one of the others goes with what it has.
    let (own, _) = first[3];
    let gone = first
        .iter()
        .map(|(node, _)| *node)
        .find(|node| *node != own)
        .unwrap();
    let lost = first.iter().filter(|(node, _)| *node == gone).count();
    let mut again = Vec::new();
    for _ in 0..40 {
        for session in (1..=3).filter(|node| *node != gone) {
            let report = AgentReport::default();
            let input = Input::AgentReport { session, report };
            cluster.inputs.push_back((master, input));
        }
        cluster.run(1_000);
        for (node, launch) in launched(&mut cluster, 3) {
            assert_eq!(launch.key.epoch.0, 1, "the attempt goes on");
            assert_eq!((launch.ports.len(), launch.group.serves), (1, true));
            cluster.report(node, launch.key, running());
            again.push((node, launch.key));
        }
    }
    assert_eq!(again.len(), lost, "{again:?}");
    assert!(again.iter().all(|(node, _)| *node != gone));
    cluster.report(own, key(job, 1, 3), exit(0));
    for (node, key) in first
        .iter()
        .map(|(node, launch)| (*node, launch.key))
        .chain(again)
    {
        if node != gone && key.rank.0 != 3 {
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
