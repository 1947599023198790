//! Machines behind node names.

use std::sync::Arc;

use berth_agent_protocol::{AgentReport, MAX_TASKS, NAME_TAKEN};
use berth_api::{Request, Response};
use berth_replica::Input;
use berth_types::NodeChange;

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
