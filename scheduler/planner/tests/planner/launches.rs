//! Tests which proposed launches reach the plan.

use berth_planner::policy::{LaunchRequest, NodePool, PoolWait, Proposal};
use berth_types::pool::CapacityType;

use crate::lab::{self, TestCluster};

#[test]
fn refused_launch_leaves_the_plan_with_its_nodes() {
    type Change = fn(&mut NodePool);
    // A change to the pool, and how many of two launches of two nodes remain.
    let rows: [(Change, u32); 5] = [
        (|_| {}, 2),
        (|p| p.max_nodes = 3, 1),
        (|p| p.offerings[0].unavailable_until_ms = u64::MAX, 0),
        (|p| p.offerings[0].id.capacity_type = CapacityType::Spot, 0),
        (|p| p.obstacle = Some(PoolWait::SpendingLimit), 0),
    ];
    for (change, expected) in rows {
        let mut cluster = TestCluster::new();
        cluster.add_node(lab::node("owned", 1, "a100"));
        let pool = NodePool {
            name: "p".into(),
            max_nodes: 4,
            ..NodePool::default()
        };
        let mut pool = pool.with_single_offering();
        change(&mut pool);
        let launch = LaunchRequest {
            pool: "p".into(),
            offering: pool.offerings[0].id.clone(),
            count: 2,
            job: Some(cluster.submit(lab::job(1, 1_000)).unwrap()),
            probe: false,
        };
        cluster.pools.push(pool);
        let plan = cluster.plan(&Proposal {
            pools: [("p".into(), 4)].into(),
            launches: vec![launch; 2],
            ..Proposal::default()
        });
        assert_eq!(plan.launches.len(), expected as usize);
        assert_eq!(plan.pools["p"], 2 * expected);
    }
}
