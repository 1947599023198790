//! The start timeout of a service's replica, while the leader's disk is slow.

use std::collections::VecDeque;
use std::sync::Arc;

use berth_agent_protocol::TaskEvent;
use berth_types::{JobState, Readiness};

use crate::cluster::{Cluster, running};
use crate::job_kinds;
use crate::scripted_agents::{launched, run_with_heartbeats, send};

#[test]
fn a_replica_does_not_time_out_while_its_passed_check_waits_for_the_disk() {
    for (readiness, expected) in [
        (Readiness::Ready(Vec::new()), JobState::Running),
        (Readiness::NotReady("loading".into()), JobState::Stopping),
    ] {
        let mut cluster = Cluster::for_all_kinds();
        let mut spec = job_kinds::spec("service");
        spec.groups[0].nodes = vec!["n1".into()];
        Arc::make_mut(spec.service.as_mut().unwrap()).start_timeout_ms = 2_000;
        cluster.submit(cluster.leader(), spec);
        let task = launched(&mut cluster, 1)[0];
        cluster.report(1, task, running());
        cluster.hung = Some((cluster.leader(), VecDeque::new()));
        send(&mut cluster, 1, vec![TaskEvent::Readiness(task, readiness)]);
        run_with_heartbeats(&mut cluster, &[1, 2], 3_000);
        cluster.unhang();
        cluster.run(400);
        assert_eq!(cluster.state().jobs[&task.job].state(), expected);
    }
}
