//! Tests the start timeout of a service's replica, while the leader's disk is slow.

use std::collections::VecDeque;
use std::sync::Arc;

use berth_agent_protocol::TaskEvent;
use berth_types::{JobState, ProbeStatus};

use crate::cluster::{ReplicaCluster, running};
use crate::job_kinds;
use crate::scripted_agents::{run_with_heartbeats, send_events, take_launched};

#[test]
fn replica_does_not_time_out_while_its_readiness_is_being_persisted() {
    for (readiness, expected) in [
        (ProbeStatus::Ready(Vec::new()), JobState::Running),
        (ProbeStatus::NotReady("loading".into()), JobState::Stopping),
    ] {
        let mut cluster = ReplicaCluster::for_all_kinds();
        let mut spec = job_kinds::spec("service");
        spec.groups[0].nodes = vec!["n1".into()];
        Arc::make_mut(spec.service.as_mut().unwrap()).start_timeout_ms = 2_000;
        cluster.submit(spec);
        let task = take_launched(&mut cluster, 1)[0];
        cluster.report(1, task, running());
        // The probe's result arrives in time, but cannot be logged until the timeout has passed.
        cluster.hung_disk = Some((cluster.leader(), VecDeque::new()));
        send_events(&mut cluster, 1, vec![TaskEvent::Readiness(task, readiness)]);
        run_with_heartbeats(&mut cluster, &[1, 2], 3_000);
        cluster.resume_disk();
        cluster.run(400);
        assert_eq!(cluster.state().jobs[&task.job].state(), expected);
    }
}
