//! Tests of when the policy gets a round in which to consolidate a pool.

use std::collections::BTreeSet;

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_replica::{Input, PoolConfig};
use berth_types::{CheckpointRecord, Epoch};

use crate::cluster::{ReplicaCluster, gang, node, running, task_key};

#[test]
fn only_the_first_checkpoint_of_an_attempt_starts_a_round() {
    let pool = PoolConfig {
        name: "big".to_owned(),
        node: node("").into(),
        min_nodes: 0,
        max_nodes: 4,
        boot_ms: 1,
        price_per_hour: 1.0,
    };
    let mut cluster = ReplicaCluster::with_pools(1, BTreeSet::new(), &[pool]);
    let leader = cluster.leader();
    cluster.connect_as(1, node("n1"), 1, Vec::new());
    let job = cluster.submit(leader, gang(1));
    cluster.run(200);
    cluster.report(1, task_key(job, 1, 0), running());
    cluster.run(200);
    for step in [1, 2] {
        cluster.policy_pools = [].into();
        let record = CheckpointRecord {
            epoch: Epoch(1),
            step,
            path: format!("/data/{step}"),
            bytes: 9,
            manifest_sha256: "ab".repeat(32),
            save_ms: 5,
        };
        let report = AgentReport {
            full_inventory: false,
            events: vec![TaskEvent::CheckpointVerified {
                job,
                record,
                trains_on: false,
            }],
        };
        cluster
            .inputs
            .push_back((leader, Input::AgentReport { session: 1, report }));
        cluster.run(200);
        assert_eq!(cluster.job(job).checkpoints[0].step, step);
        assert_eq!(cluster.policy_pools.is_empty(), step > 1);
    }
}
