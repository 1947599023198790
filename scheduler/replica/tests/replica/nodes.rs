//! Tests of node identity: duplicate names, replaced machines and reboots.

use std::sync::Arc;

use berth_agent_protocol::{AgentReport, MAX_TASKS, NAME_TAKEN, TaskEvent};
use berth_api::Request;
use berth_replica::Input;
use berth_types::{GpuCondition, GpuDigest, GpuEvent, HostReport, NodeChange, NodeSpec};

use crate::cluster::{ReplicaCluster, node};

const MACHINE_A: u64 = 100;
const MACHINE_B: u64 = 200;

fn reboot_request() -> Request {
    Request::ChangeNode {
        name: "n1".into(),
        change: NodeChange::Reboot {
            at_once: 1,
            evict: false,
        },
    }
}

fn connect_machine(cluster: &mut ReplicaCluster, session: u64, machine: u64, incarnation: u64) {
    let input = Input::AgentConnected {
        session,
        spec: Arc::new(node("n1")),
        incarnation,
        cluster_id: 0,
        inventory: AgentReport {
            full_inventory: true,
            events: Vec::new(),
        },
        max_tasks: MAX_TASKS,
        machine,
    };
    cluster.send_to_leader(input);
    cluster.run(200);
}

fn incarnation(cluster: &ReplicaCluster) -> u64 {
    cluster.state().node_named("n1").unwrap().incarnation
}

#[test]
fn duplicate_node_name_is_rejected_while_first_machine_is_in_contact() {
    let mut cluster = ReplicaCluster::new(1);
    connect_machine(&mut cluster, 1, MACHINE_A, 7);
    connect_machine(&mut cluster, 2, MACHINE_B, 8);
    assert!(cluster.closed[&2].starts_with(NAME_TAKEN));
    assert!(!cluster.closed.contains_key(&1));
    assert_eq!(incarnation(&cluster), 7);

    // The same machine reconnects with a new keeper.
    connect_machine(&mut cluster, 3, MACHINE_A, 9);
    assert_eq!(incarnation(&cluster), 9);

    // A replacement machine connects, or the first one after a reboot.
    cluster.run(5_000);
    connect_machine(&mut cluster, 4, MACHINE_B, 8);
    assert_eq!(incarnation(&cluster), 8);
}

fn send_events(cluster: &mut ReplicaCluster, session: u64, events: Vec<TaskEvent>) {
    cluster.queue_events(session, events);
    cluster.run(1_200);
}

#[test]
fn known_duplicate_machine_does_not_take_over_during_outage() {
    let mut cluster = ReplicaCluster::new(1);
    connect_machine(&mut cluster, 1, MACHINE_A, 7);
    connect_machine(&mut cluster, 2, MACHINE_B, 8);
    send_events(&mut cluster, 1, Vec::new());
    connect_machine(&mut cluster, 3, MACHINE_B, 8);
    cluster.run(30_000);
    assert!(cluster.state().node_named("n1").unwrap().lost);
    connect_machine(&mut cluster, 4, MACHINE_B, 8);
    assert!(cluster.closed[&4].starts_with(NAME_TAKEN));
    connect_machine(&mut cluster, 5, MACHINE_A, 7);
    assert!(!cluster.state().node_named("n1").unwrap().lost);
}

#[test]
fn reboot_completes_only_when_all_gpus_respond() {
    let mut cluster = ReplicaCluster::new(1);
    let spec = NodeSpec {
        simulated_gpus: false,
        ..node("n1")
    };
    let boot = |cluster: &mut ReplicaCluster, number: u64| {
        cluster.connect_as(number, spec.clone(), number, Vec::new());
        let host = HostReport {
            can_reboot: true,
            ..HostReport::default()
        };
        send_events(cluster, number, vec![TaskEvent::Host(host)]);
    };
    let report_gpus = |cluster: &mut ReplicaCluster, second: GpuCondition| {
        let digests =
            [(0, GpuCondition::Answering), (1, second)].map(|(gpu, condition)| GpuDigest {
                gpu,
                condition,
                at_ms: cluster.now_ms,
                ..GpuDigest::default()
            });
        let event = TaskEvent::Gpu(GpuEvent::Digests(digests.into()));
        send_events(cluster, 2, vec![event]);
    };
    boot(&mut cluster, 1);
    cluster.call(reboot_request());
    send_events(&mut cluster, 1, Vec::new());
    assert_eq!(cluster.take_directives(1).last().unwrap().reboot, 1);
    boot(&mut cluster, 2);
    report_gpus(&mut cluster, GpuCondition::Unresponsive);
    assert_eq!(cluster.state().reboots.len(), 1);
    report_gpus(&mut cluster, GpuCondition::Answering);
    assert!(cluster.state().reboots.is_empty());
}

#[test]
fn reboot_is_rejected_if_agent_cannot_reboot() {
    let mut cluster = ReplicaCluster::new(1);
    connect_machine(&mut cluster, 1, MACHINE_A, 7);
    cluster.expect_error(reboot_request());
    assert!(cluster.state().reboots.is_empty());
}
