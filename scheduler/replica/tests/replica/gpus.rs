//! What a leader makes of what agents tell of their GPUs.

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_api::{Request, Response};
use berth_replica::Input;
use berth_types::{GpuCondition, GpuDigest, GpuEvent, HealthStage, JobState, NodeView};

use crate::cluster::{Cluster, exit, gang, key, node, running};

fn look(gpu: u16) -> GpuDigest {
    GpuDigest {
        gpu,
        at_ms: 1,
        condition: GpuCondition::Answering,
        ..GpuDigest::default()
    }
}

fn tell(cluster: &mut Cluster, session: u64, digests: Vec<GpuDigest>) {
    let report = AgentReport {
        full_inventory: false,
        events: vec![TaskEvent::Gpu(GpuEvent::Digests(digests))],
    };
    let master = cluster.leader();
    cluster
        .inputs
        .push_back((master, Input::AgentReport { session, report }));
    cluster.run(200);
}

fn shown(cluster: &mut Cluster, name: &str) -> NodeView {
    let master = cluster.leader();
    let name = name.to_owned();
    match cluster.ask(master, Request::GetNode { name }) {
        Response::Nodes(mut views) => views.remove(0),
        other => panic!("{other:?}"),
    }
}

#[test]
fn readings_of_gpus_that_a_node_no_longer_offers_are_gone() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    tell(&mut cluster, 1, vec![look(0), look(1)]);
    assert_eq!(shown(&mut cluster, "n1").telemetry, [look(0), look(1)]);
    let mut smaller = node("n1");
    smaller.gpus.truncate(1);
    cluster.connect_as(2, smaller, 7, Vec::new());
    assert_eq!(shown(&mut cluster, "n1").telemetry, [look(0)]);
}

#[test]
fn a_gpu_that_somebody_else_has_takes_nothing_until_it_is_free() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let why = "has its memory held by process 7, python";
    let taken = GpuDigest {
        occupied: Some(why.into()),
        ..look(1)
    };
    for _ in 0..3 {
        tell(&mut cluster, 1, vec![look(0), taken.clone()]);
    }
    let health = &shown(&mut cluster, "n1").health;
    let gpu = health.iter().find(|h| h.gpu == Some(1)).unwrap();
    assert_eq!((gpu.stage, gpu.by_hand), (HealthStage::Quarantined, false));
    let told: Vec<&str> = gpu.evidence.iter().map(|note| note.text.as_str()).collect();
    assert_eq!(told, [why], "told once");
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(2));
    assert_eq!(cluster.job(job).state, JobState::Pending);
    let free = |at_ms| GpuDigest { at_ms, ..look(1) };
    let at_ms = look(1).at_ms;
    tell(&mut cluster, 1, vec![free(at_ms)]);
    cluster.run(400);
    assert_eq!(cluster.job(job).state, JobState::Pending, "perhaps");
    tell(&mut cluster, 1, vec![free(at_ms + 15_000)]);
    cluster.run(400);
    assert_ne!(cluster.job(job).state, JobState::Pending);
}

/// What is said of a GPU after a few looks that say the same.
fn advised(condition: GpuCondition, recovery_action: u64) -> (HealthStage, Vec<String>) {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let digest = GpuDigest {
        condition,
        recovery_action: Some(recovery_action),
        ..look(1)
    };
    for _ in 0..4 {
        tell(&mut cluster, 1, vec![look(0), digest.clone()]);
    }
    let health = shown(&mut cluster, "n1").health;
    let gpu = health.into_iter().find(|h| h.gpu == Some(1));
    gpu.map_or_else(Default::default, |gpu| {
        let told = gpu.evidence.into_iter().map(|note| note.text);
        (gpu.stage, told.collect())
    })
}

#[test]
fn what_a_driver_advises_is_done_and_told() {
    use GpuCondition::{Answering, ResetRequired};
    use HealthStage::{Healthy, Leaving, Quarantined};
    let reset = "needs a reset, says its driver";
    let restart = "needs a restart of its machine, says its driver";
    let drain = "its driver advises to give it nothing new, and then to reset it";
    for (condition, action, stage, told) in [
        (Answering, 0, Healthy, None),
        (ResetRequired, 1, Quarantined, Some(reset)),
        (ResetRequired, 2, Quarantined, Some(restart)),
        (Answering, 3, Leaving, Some(drain)),
        (Answering, 4, Leaving, Some(drain)),
        // Concerns more than one machine.
        (Answering, 5, Healthy, None),
    ] {
        let told: Vec<String> = told.map(String::from).into_iter().collect();
        assert_eq!(advised(condition, action), (stage, told), "{action}");
    }
}

#[test]
fn a_job_leaves_a_gpu_within_a_second_of_a_fatal_xid() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let job = cluster.submit(cluster.leader(), gang(1));
    cluster.report(1, key(job, 1, 0), running());
    let launched_on = |cluster: &mut Cluster| {
        let mut launches = cluster.told(1).into_iter().flat_map(|told| told.launch);
        launches.next().expect("a launch").gpus[0].gpu
    };
    let gpu = launched_on(&mut cluster);
    let events = vec![TaskEvent::Gpu(GpuEvent::Xid {
        gpu,
        xid: 79,
        at_ms: cluster.now_ms,
    })];
    let report = AgentReport {
        full_inventory: false,
        events,
    };
    cluster
        .inputs
        .push_back((cluster.leader(), Input::AgentReport { session: 1, report }));
    cluster.run(400);
    assert!(cluster.told(1).iter().any(|told| !told.stop.is_empty()));
    cluster.report(1, key(job, 1, 0), exit(143));
    cluster.run(500);
    assert_ne!(launched_on(&mut cluster), gpu);
}
