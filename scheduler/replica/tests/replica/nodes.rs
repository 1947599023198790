//! Tests of duplicate node names, replaced machines, reboots and health checks.
//!
//! A machine id identifies one boot of a machine. An incarnation identifies one run of its keeper, the process that
//! owns the tasks.

use std::sync::Arc;

use berth_agent_protocol::{AgentReport, MAX_TASKS, NAME_TAKEN, TaskEvent};
use berth_api::{Request, Response};
use berth_replica::Input;
use berth_types::{
    GpuCondition, GpuDigest, GpuEvent, HostReport, JobId, NodeChange, NodeHook, NodeSpec, NodeState,
};

use crate::cluster::{ReplicaCluster, drain_request, node, task_key};

const MACHINE_A: u64 = 100;
const MACHINE_B: u64 = 200;
const INCARNATION_A: u64 = 7;
const INCARNATION_B: u64 = 8;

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
    connect_machine(&mut cluster, 1, MACHINE_A, INCARNATION_A);
    connect_machine(&mut cluster, 2, MACHINE_B, INCARNATION_B);
    assert!(cluster.closed[&2].starts_with(NAME_TAKEN));
    assert!(!cluster.closed[&2].contains("node remove"));
    assert!(!cluster.closed.contains_key(&1));
    assert_eq!(incarnation(&cluster), INCARNATION_A);

    // The same machine reconnects with a new keeper.
    let new_incarnation = 9;
    connect_machine(&mut cluster, 3, MACHINE_A, new_incarnation);
    assert_eq!(incarnation(&cluster), new_incarnation);

    // After 5 s of silence, another machine is accepted. It may be a replacement, or the first one after a reboot.
    cluster.run(5_000);
    connect_machine(&mut cluster, 4, MACHINE_B, INCARNATION_B);
    assert_eq!(incarnation(&cluster), INCARNATION_B);
}

#[test]
fn machine_that_reboots_with_its_master_is_accepted_at_once() {
    let mut cluster = ReplicaCluster::new(1);
    connect_machine(&mut cluster, 1, MACHINE_A, INCARNATION_A);
    let state = cluster.state().clone();
    cluster.restart_from(&state, 1);
    // A machine's id changes with each boot.
    connect_machine(&mut cluster, 2, MACHINE_B, INCARNATION_B);
    assert_eq!(incarnation(&cluster), INCARNATION_B);
}

fn send_events(cluster: &mut ReplicaCluster, session: u64, events: Vec<TaskEvent>) {
    cluster.queue_events(session, events);
    cluster.run(1_200);
}

#[test]
fn known_duplicate_machine_does_not_take_over_during_outage() {
    let mut cluster = ReplicaCluster::new(1);
    connect_machine(&mut cluster, 1, MACHINE_A, INCARNATION_A);
    connect_machine(&mut cluster, 2, MACHINE_B, INCARNATION_B);
    // A heartbeat from A between two attempts of B proves that B is not A after a reboot.
    send_events(&mut cluster, 1, Vec::new());
    connect_machine(&mut cluster, 3, MACHINE_B, INCARNATION_B);
    cluster.run(30_000);
    assert!(cluster.state().node_named("n1").unwrap().lost);
    connect_machine(&mut cluster, 4, MACHINE_B, INCARNATION_B);
    assert!(cluster.closed[&4].starts_with(NAME_TAKEN));
    connect_machine(&mut cluster, 5, MACHINE_A, INCARNATION_A);
    assert!(!cluster.state().node_named("n1").unwrap().lost);
}

#[test]
fn reboot_completes_only_when_all_gpus_respond() {
    let mut cluster = ReplicaCluster::new(1);
    let spec = NodeSpec {
        simulated_gpus: false,
        ..node("n1")
    };
    // `number` is both the session and the incarnation.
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
    // The directive names the incarnation that must reboot.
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
    connect_machine(&mut cluster, 1, MACHINE_A, INCARNATION_A);
    cluster.expect_error(reboot_request());
    assert!(cluster.state().reboots.is_empty());
}

#[test]
fn unhealthy_node_drains_until_it_recovers_and_other_drains_persist() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    let send_event = |cluster: &mut ReplicaCluster, event: TaskEvent| {
        cluster.queue_events(1, vec![event]);
        cluster.run(200);
        match cluster.call(Request::ListNodes) {
            Response::Nodes(nodes) => (nodes[0].state, nodes[0].reason.clone()),
            other => panic!("{other:?}"),
        }
    };
    let host = |problem: Option<&str>| {
        TaskEvent::Host(HostReport {
            unhealthy_reason: problem.map(str::to_owned),
            ..HostReport::default()
        })
    };
    let undrain = || Request::SetDrain {
        name: "n1".into(),
        drain: None,
    };
    let ready = (NodeState::Ready, String::new());
    let draining = |reason: &str| (NodeState::Draining, reason.to_owned());

    assert_eq!(send_event(&mut cluster, host(None)), ready);
    let unhealthy = host(Some("ib0 is down"));
    assert_eq!(
        send_event(&mut cluster, unhealthy.clone()),
        draining("health check: ib0 is down")
    );
    let stays = "node n1 stays drained: health check: ib0 is down";
    assert_eq!(cluster.expect_done(undrain()), stays);
    assert_eq!(send_event(&mut cluster, host(None)), ready);

    // An operator's drain outlasts the recovery, even if its reason looks like a health check's.
    send_event(&mut cluster, unhealthy.clone());
    cluster.call(drain_request("n1", "health check: by hand"));
    assert_eq!(
        send_event(&mut cluster, host(None)),
        draining("operator: by hand")
    );
    cluster.call(undrain());
    assert_eq!(send_event(&mut cluster, host(None)), ready);

    // So does the drain after a failed hook.
    let hook = NodeHook::Epilog;
    let key = task_key(JobId(3), 1, 0);
    let reason = "exit code 1".to_owned();
    let failed = TaskEvent::HookFailed { key, hook, reason };
    assert_eq!(
        send_event(&mut cluster, failed),
        draining("epilog of job 3: exit code 1")
    );
    assert_eq!(
        send_event(&mut cluster, host(None)),
        draining("epilog of job 3: exit code 1")
    );
}
