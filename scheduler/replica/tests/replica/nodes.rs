//! Machines behind node names.

use std::sync::Arc;

use berth_agent_protocol::{AgentReport, MAX_TASKS, NAME_TAKEN, TaskEvent};
use berth_api::{Request, Response};
use berth_replica::Input;
use berth_types::{GpuCondition, GpuDigest, GpuEvent, HostReport, NodeChange, NodeSpec};

use crate::cluster::{Cluster, node};

fn hello(cluster: &mut Cluster, session: u64, machine: u64, incarnation: u64) {
    let input = Input::AgentConnected {
        session,
        spec: Arc::new(node("n1")),
        incarnation,
        cluster_id: 0,
        inventory: AgentReport {
            full_inventory: true,
            events: Vec::new(),
        },
        most_tasks: MAX_TASKS,
        machine,
    };
    cluster.inputs.push_back((cluster.leader(), input));
    cluster.run(200);
}

fn incarnation(cluster: &Cluster) -> u64 {
    cluster.state().node_named("n1").unwrap().incarnation
}

#[test]
fn a_second_machine_with_the_same_name_is_refused_while_the_first_is_heard() {
    let mut cluster = Cluster::new(1);
    hello(&mut cluster, 1, 100, 7);
    hello(&mut cluster, 2, 200, 8);
    assert!(cluster.closed[&2].starts_with(NAME_TAKEN));
    assert!(!cluster.closed.contains_key(&1));
    assert_eq!(incarnation(&cluster), 7);

    // The same machine with a new keeper.
    hello(&mut cluster, 3, 100, 9);
    assert_eq!(incarnation(&cluster), 9);

    // Its replacement, or itself after a reboot.
    cluster.run(5_000);
    hello(&mut cluster, 4, 200, 8);
    assert_eq!(incarnation(&cluster), 8);
}

fn tell(cluster: &mut Cluster, session: u64, events: Vec<TaskEvent>) {
    let report = AgentReport {
        full_inventory: false,
        events,
    };
    cluster
        .inputs
        .push_back((cluster.leader(), Input::AgentReport { session, report }));
    cluster.run(1_200);
}

#[test]
fn a_machine_that_was_seen_beside_a_node_does_not_take_over_in_its_outage() {
    let mut cluster = Cluster::new(1);
    hello(&mut cluster, 1, 100, 7);
    hello(&mut cluster, 2, 200, 8);
    tell(&mut cluster, 1, Vec::new());
    hello(&mut cluster, 3, 200, 8);
    cluster.run(30_000);
    assert!(cluster.state().node_named("n1").unwrap().lost);
    hello(&mut cluster, 4, 200, 8);
    assert!(cluster.closed[&4].starts_with(NAME_TAKEN));
    hello(&mut cluster, 5, 100, 7);
    assert!(!cluster.state().node_named("n1").unwrap().lost);
}

#[test]
fn a_reboot_is_over_only_when_all_gpus_answer() {
    let mut cluster = Cluster::new(1);
    let spec = NodeSpec {
        simulated_gpus: false,
        ..node("n1")
    };
    let boot = |cluster: &mut Cluster, number: u64| {
        cluster.connect_as(number, spec.clone(), number, Vec::new());
        let host = HostReport {
            can_reboot: true,
            ..HostReport::default()
        };
        tell(cluster, number, vec![TaskEvent::Host(host)]);
    };
    let read = |cluster: &mut Cluster, second: GpuCondition| {
        let digests =
            [(0, GpuCondition::Answering), (1, second)].map(|(gpu, condition)| GpuDigest {
                gpu,
                condition,
                at_ms: cluster.now_ms,
                ..GpuDigest::default()
            });
        tell(
            cluster,
            2,
            vec![TaskEvent::Gpu(GpuEvent::Digests(digests.into()))],
        );
    };
    boot(&mut cluster, 1);
    let (name, at_once, evict) = ("n1".into(), 1, false);
    let change = NodeChange::Reboot { at_once, evict };
    cluster.ask(cluster.leader(), Request::ChangeNode { name, change });
    tell(&mut cluster, 1, Vec::new());
    assert_eq!(cluster.told(1).last().unwrap().reboot, 1);
    boot(&mut cluster, 2);
    read(&mut cluster, GpuCondition::Unresponsive);
    assert_eq!(cluster.state().reboots.len(), 1);
    read(&mut cluster, GpuCondition::Answering);
    assert!(cluster.state().reboots.is_empty());
}

#[test]
fn a_reboot_that_the_agent_cannot_do_is_refused() {
    let mut cluster = Cluster::new(1);
    hello(&mut cluster, 1, 100, 7);
    let change = NodeChange::Reboot {
        at_once: 1,
        evict: false,
    };
    let name = "n1".into();
    let answer = cluster.ask(cluster.leader(), Request::ChangeNode { name, change });
    assert!(matches!(&answer, Response::Error(_)), "{answer:?}");
    assert!(cluster.state().reboots.is_empty());
}
