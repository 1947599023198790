//! Tests of when the policy gets a round without pending jobs: to consolidate a pool, or after it was enabled.

use std::collections::BTreeSet;

use berth_api::Request;
use berth_replica::{Input, PoolConfig};
use berth_types::{PolicyChange, PolicyMode};

use crate::cluster::{ReplicaCluster, checkpoint_verified, gang, node, running, task_key};

/// The first checkpoint lets the job move, which may free its node. Later ones do not change that.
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

#[test]
fn policy_enabled_during_a_round_gets_another_round() {
    let mut cluster = ReplicaCluster::for_all_kinds();
    cluster.submit(gang(1));
    cluster.run_agents(2);
    cluster.policy_paused = true;
    for mode in [PolicyMode::Shadow, PolicyMode::Live] {
        cluster.expect_done(Request::ChangePolicy {
            change: PolicyChange::Mode(mode),
            reason: String::new(),
            user: "ada".into(),
        });
        cluster.run(100);
    }
    let [round] = cluster.unanswered_rounds[..] else {
        panic!("{:?}", cluster.unanswered_rounds);
    };
    let plan = Some(Box::default());
    cluster.send_to_leader(Input::PolicyAnswer { round, plan });
    cluster.run(1_000);
    assert_eq!(cluster.unanswered_rounds, [round, round + 1]);
}
