//! Helpers for tests that play the agents step by step.

use berth_agent_protocol::TaskEvent;
use berth_types::TaskKey;

use crate::cluster::ReplicaCluster;

/// Delivers a report to the leader without advancing time.
pub(crate) fn send_events(cluster: &mut ReplicaCluster, session: u64, events: Vec<TaskEvent>) {
    cluster.queue_events(session, events);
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
    let launches = cluster.take_launches(session);
    launches.iter().map(|launch| launch.key).collect()
}
