//! Helpers for tests that play the agents step by step.

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_replica::Input;
use berth_types::TaskKey;

use crate::cluster::Cluster;

/// Delivers a report to the leader, while time stands still.
pub(crate) fn send(cluster: &mut Cluster, session: u64, events: Vec<TaskEvent>) {
    let report = AgentReport {
        full_inventory: false,
        events,
    };
    let input = Input::AgentReport { session, report };
    cluster.inputs.push_back((cluster.leader(), input));
    cluster.settle();
}

/// Lets time pass while only these sessions send heartbeats.
pub(crate) fn run_with_heartbeats(cluster: &mut Cluster, sessions: &[u64], ms: u64) {
    for _ in 0..ms / 200 {
        for session in sessions {
            send(cluster, *session, Vec::new());
        }
        cluster.run(200);
    }
}

/// The tasks that a session was told to launch since its directives were last taken.
pub(crate) fn launched(cluster: &mut Cluster, session: u64) -> Vec<TaskKey> {
    let launches = cluster.told(session).into_iter().flat_map(|d| d.launch);
    launches.map(|launch| launch.key).collect()
}
