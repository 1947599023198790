//! Tests of when the policy gets a round in which to consolidate a pool.

use std::collections::BTreeSet;

use berth_replica::PoolConfig;

use crate::cluster::{ReplicaCluster, checkpoint_verified, gang, node, running, task_key};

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
    cluster.connect_as(1, node("n1"), 1, Vec::new());
    let job = cluster.submit(gang(1));
    cluster.run(200);
    cluster.report(1, task_key(job, 1, 0), running());
    cluster.run(200);
    for step in [1, 2] {
        // A round refills `policy_pools`.
        cluster.policy_pools = [].into();
        cluster.queue_events(1, vec![checkpoint_verified(job, step)]);
        cluster.run(200);
        assert_eq!(cluster.job(job).checkpoints[0].step, step);
        let had_round = !cluster.policy_pools.is_empty();
        assert_eq!(had_round, step == 1);
    }
}
