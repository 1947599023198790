//! Helpers for tests that play the agents step by step.

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_replica::Input;
use berth_types::TaskKey;

use crate::cluster::ReplicaCluster;

/// Delivers a report to the leader without advancing time.
pub(crate) fn send_events(cluster: &mut ReplicaCluster, session: u64, events: Vec<TaskEvent>) {
    let report = AgentReport {
        full_inventory: false,
        events,
    };
    let input = Input::AgentReport { session, report };
    cluster.inputs.push_back((cluster.leader(), input));
    cluster.drain_inputs();
}

/// Advances time while only these sessions send heartbeats.
pub(crate) fn run_with_heartbeats(cluster: &mut ReplicaCluster, sessions: &[u64], ms: u64) {
    for _ in 0..ms / 200 {
        for session in sessions {
            send_events(cluster, *session, Vec::new());
        }
        cluster.run(200);
    }
}

/// The tasks that a session was told to launch since its directives were last taken.
pub(crate) fn take_launched(cluster: &mut ReplicaCluster, session: u64) -> Vec<TaskKey> {
    let launches = cluster
        .take_directives(session)
        .into_iter()
        .flat_map(|directive| directive.launch);
    launches.map(|launch| launch.key).collect()
}
