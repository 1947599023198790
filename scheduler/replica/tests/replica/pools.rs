//! Tests of elastic node pools: each requested node is launched once, and idle nodes are terminated.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_agent_protocol::AgentReport;
use berth_api::{Request, Response};
use berth_planner::policy::POOL_LABEL;
use berth_replica::Input;
use berth_replica::{PoolConfig, ProviderRequest, SCALE_DOWN_REASON};
use berth_types::{JobState, NodeDrain, NodeId, NodeSpec};

use crate::cluster::{ReplicaCluster, exit, gang, node, running, task_key};

const BOOT_MS: u64 = 10_000;
/// Time after which a new leader may terminate nodes.
const LEADER_GRACE_MS: u64 = 31_000;

/// A cluster with an initially empty pool of up to four nodes.
struct PoolFixture {
    cluster: ReplicaCluster,
    /// Sessions that send heartbeats.
    live_sessions: BTreeSet<u64>,
}

fn pool_node(name: &str) -> NodeSpec {
    let mut spec = node(name);
    spec.labels.insert(POOL_LABEL.to_owned(), "big".to_owned());
    spec
}

impl PoolFixture {
    fn start(masters: u64, min_nodes: u32) -> Self {
        let pool = PoolConfig {
            name: "big".to_owned(),
            node: Arc::new(pool_node("")),
            min_nodes,
            max_nodes: 4,
            boot_ms: BOOT_MS,
            price_per_hour: 1.0,
        };
        Self {
            cluster: ReplicaCluster::with_pools(masters, BTreeSet::new(), &[pool]),
            live_sessions: BTreeSet::new(),
        }
    }

    /// Sets the pool size that the policy proposes when a pending job triggers a round.
    fn set_target(&mut self, nodes: u32) {
        self.cluster.pool_targets.insert("big".to_owned(), nodes);
    }

    fn advance(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(1_000) {
            let master = self.cluster.leader();
            for session in self.live_sessions.clone() {
                let report = AgentReport::default();
                let input = Input::AgentReport { session, report };
                self.cluster.inputs.push_back((master, input));
            }
            self.cluster.run(1_000);
        }
    }

    fn join(&mut self, number: u64) {
        self.join_as(pool_node(&format!("big-{number}")));
    }

    fn join_as(&mut self, spec: NodeSpec) {
        let number = self.live_sessions.len() as u64;
        let session = 100 + number + self.cluster.next_id * 1_000;
        self.cluster.next_id += 1;
        self.cluster.connect_as(session, spec, session, Vec::new());
        self.live_sessions.insert(session);
    }

    /// Stops a node's heartbeats.
    fn lose_node(&mut self, number: usize) {
        let session = *self.live_sessions.iter().nth(number).expect("it is there");
        self.live_sessions.remove(&session);
    }

    fn provider_reply(&mut self, number: u64, request: ProviderRequest, ok: bool) {
        let node = format!("big-{number}");
        let master = self.cluster.leader();
        let input = Input::Provided { node, request, ok };
        self.cluster.inputs.push_back((master, input));
        self.cluster.run(20);
    }

    /// Returns the provider requests since the last call.
    fn take_requests(&mut self) -> Vec<(String, ProviderRequest)> {
        std::mem::take(&mut self.cluster.provider_requests)
    }

    /// Asserts that exactly these nodes were requested, and lets them join.
    fn provision(&mut self, numbers: std::ops::Range<u64>) {
        let numbers: Vec<u64> = numbers.collect();
        assert_eq!(self.take_requests(), launch(&numbers));
        for number in numbers {
            self.provider_reply(number, ProviderRequest::Bring, true);
            self.join(number);
        }
        self.advance(1_000);
    }

    fn ready_nodes(&self) -> usize {
        let state = self.cluster.replicas[&self.cluster.leader()].state();
        let ready = state.nodes.values().filter(|node| node.is_schedulable());
        ready.count()
    }

    fn drain_reason(&self, node: u32) -> Option<String> {
        let state = self.cluster.replicas[&self.cluster.leader()].state();
        let drain = state.nodes[&NodeId(node)].drain.as_ref();
        drain.map(|drain| drain.reason.clone())
    }
}

fn launch(numbers: &[u64]) -> Vec<(String, ProviderRequest)> {
    let names = numbers.iter().map(|number| format!("big-{number}"));
    names.map(|name| (name, ProviderRequest::Bring)).collect()
}

fn terminate(number: u64) -> Vec<(String, ProviderRequest)> {
    vec![(format!("big-{number}"), ProviderRequest::TakeAway)]
}

#[test]
fn nodes_are_launched_once_for_a_gang_and_terminated_afterwards() {
    let mut fixture = PoolFixture::start(1, 0);
    fixture.advance(LEADER_GRACE_MS);
    assert_eq!(fixture.take_requests(), [], "nobody wants anything");
    fixture.set_target(2);
    let master = fixture.cluster.leader();
    let job = fixture.cluster.submit(master, gang(4));
    fixture.advance(3_000);
    assert_eq!(fixture.take_requests(), launch(&[0, 1]));
    fixture.provider_reply(0, ProviderRequest::Bring, true);
    fixture.provider_reply(1, ProviderRequest::Bring, true);
    fixture.advance(5_000);
    assert_eq!(fixture.take_requests(), [], "they are on their way");
    fixture.join(0);
    fixture.join(1);
    fixture.advance(2_000);
    assert_eq!(fixture.cluster.job(job).state, JobState::Starting);
    let sessions: Vec<u64> = fixture.live_sessions.iter().copied().collect();
    for rank in 0..4 {
        let session = sessions[rank as usize / 2];
        fixture
            .cluster
            .report(session, task_key(job, 1, rank), running());
    }
    // Busy nodes are never terminated, whatever the policy's target.
    fixture.set_target(0);
    fixture.cluster.submit(master, gang(8));
    fixture.advance(3_000);
    assert_eq!(
        (fixture.take_requests(), fixture.drain_reason(1)),
        (vec![], None)
    );
    for rank in 0..4 {
        let session = sessions[rank as usize / 2];
        fixture
            .cluster
            .report(session, task_key(job, 1, rank), exit(0));
    }
    fixture.advance(3_000);
    let requests: BTreeSet<_> = fixture.take_requests().into_iter().collect();
    assert_eq!(
        requests,
        [terminate(0), terminate(1)].concat().into_iter().collect()
    );
    assert_eq!(fixture.drain_reason(1).as_deref(), Some(SCALE_DOWN_REASON));
    fixture.provider_reply(0, ProviderRequest::TakeAway, true);
    fixture.provider_reply(1, ProviderRequest::TakeAway, true);
    fixture.live_sessions.clear();
    fixture.advance(6_000);
    assert_eq!(fixture.take_requests(), []);
    // Node names are reused, and a node is schedulable as soon as it rejoins.
    fixture.set_target(1);
    fixture.cluster.submit(master, gang(2));
    fixture.advance(3_000);
    assert_eq!(fixture.take_requests(), launch(&[0]));
    assert_eq!(fixture.drain_reason(1).as_deref(), Some(SCALE_DOWN_REASON));
    fixture.provider_reply(0, ProviderRequest::Bring, true);
    fixture.join(0);
    fixture.advance(1_000);
    assert_eq!(
        (fixture.take_requests(), fixture.drain_reason(1)),
        (vec![], None)
    );
}

#[test]
fn idle_node_is_terminated_even_with_no_pending_jobs() {
    let mut fixture = PoolFixture::start(1, 0);
    fixture.set_target(1);
    let master = fixture.cluster.leader();
    let job = fixture.cluster.submit(master, gang(2));
    fixture.advance(1_000);
    fixture.provision(0..1);
    let session = *fixture.live_sessions.first().unwrap();
    fixture
        .cluster
        .report(session, task_key(job, 1, 0), running());
    fixture
        .cluster
        .report(session, task_key(job, 1, 1), running());
    fixture.set_target(0);
    fixture.advance(LEADER_GRACE_MS);
    assert_eq!(fixture.take_requests(), []);
    fixture
        .cluster
        .report(session, task_key(job, 1, 0), exit(0));
    fixture
        .cluster
        .report(session, task_key(job, 1, 1), exit(0));
    fixture.advance(1_000);
    assert_eq!(fixture.take_requests(), terminate(0));
}

#[test]
fn unlabelled_node_joins_pool_by_its_name() {
    let mut fixture = PoolFixture::start(1, 1);
    fixture.advance(1_000);
    assert_eq!(fixture.take_requests(), launch(&[0]));
    fixture.provider_reply(0, ProviderRequest::Bring, true);
    fixture.join_as(node("big-0"));
    fixture.advance(LEADER_GRACE_MS);
    assert_eq!(
        fixture.take_requests(),
        [],
        "one after the other would come"
    );
}

#[test]
fn unrequested_node_is_not_terminated() {
    let mut fixture = PoolFixture::start(1, 0);
    fixture.set_target(1);
    let master = fixture.cluster.leader();
    fixture.cluster.submit(master, gang(2));
    fixture.advance(1_000);
    fixture.provision(0..1);
    fixture.advance(LEADER_GRACE_MS);
    // From here on the policy proposes no pool sizes.
    fixture.cluster.pool_targets.clear();
    fixture.join(3);
    fixture.advance(5_000);
    assert_eq!(
        (fixture.take_requests(), fixture.ready_nodes()),
        (vec![], 2)
    );
}

#[test]
fn joined_nodes_update_the_pool_template() {
    let mut fixture = PoolFixture::start(1, 1);
    let master = fixture.cluster.leader();
    let mut large = gang(1);
    // This exceeds the pool's template. It is accepted because there is no node yet, and future nodes need not all
    // belong to the pool.
    large.groups[0].resources.mem_bytes = 1 << 35;
    fixture.cluster.submit(master, large.clone());
    fixture.advance(1_000);
    assert_eq!(fixture.cluster.policy_pools[0].node.mem_bytes, 1 << 34);
    let mut smaller = pool_node("big-0");
    smaller.mem_bytes -= 1;
    fixture.join_as(smaller);
    fixture.advance(1_000);
    let template = &fixture.cluster.policy_pools[0].node;
    assert_eq!((template.mem_bytes, &*template.name), ((1 << 34) - 1, ""));
    large.groups[0].resources.mem_bytes = 1 << 34;
    let key = fixture.cluster.submission_key();
    let spec = Arc::new(large);
    let response = fixture
        .cluster
        .request(master, Request::Submit { key, spec });
    let Response::Error(error) = response else {
        panic!("{response:?}")
    };
    assert_eq!(error.reason, "JOB_NEVER_FITS");
}

#[test]
fn terminating_node_cannot_be_undrained_and_counts_until_gone() {
    let mut fixture = PoolFixture::start(1, 4);
    fixture.advance(1_000);
    fixture.provision(0..4);
    let master = fixture.cluster.leader();
    fixture.cluster.submit(master, gang(2));
    fixture.advance(LEADER_GRACE_MS);
    // An operator may undrain a node that is not being terminated.
    let undrain = |name: &str| Request::SetDrain {
        name: name.to_owned(),
        drain: None,
    };
    let response = fixture.cluster.request(master, undrain("big-0"));
    assert!(matches!(response, Response::Done(_)), "{response:?}");
    fixture.lose_node(3);
    fixture.advance(3 * BOOT_MS + 70_000);
    assert_eq!(
        fixture.take_requests(),
        terminate(3),
        "its place is not free yet"
    );
    let response = fixture.cluster.request(master, undrain("big-3"));
    let Response::Error(error) = response else {
        panic!("{response:?}")
    };
    assert_eq!(error.reason, "NODE_LEAVING");
    fixture.provider_reply(3, ProviderRequest::TakeAway, true);
    fixture.advance(1_000);
    assert_eq!(fixture.take_requests(), launch(&[3]));
}

#[test]
fn new_leader_requests_the_same_nodes() {
    let mut fixture = PoolFixture::start(3, 1);
    fixture.advance(1_000);
    assert_eq!(
        fixture.take_requests(),
        launch(&[0]),
        "the least that there must be"
    );
    let leader = fixture.cluster.leader();
    fixture.cluster.replicas.remove(&leader);
    fixture.cluster.run(3_000);
    assert_eq!(
        fixture.take_requests(),
        [],
        "the first command may still run"
    );
    fixture.advance(BOOT_MS);
    assert_eq!(fixture.take_requests(), launch(&[0]));
}

#[test]
fn provider_is_called_only_after_launch_is_logged() {
    let mut fixture = PoolFixture::start(1, 0);
    let master = fixture.cluster.leader();
    fixture.cluster.submit(master, gang(2));
    fixture.cluster.hung_disk = Some((master, Default::default()));
    fixture.set_target(1);
    fixture.advance(3_000);
    assert_eq!(
        (
            fixture.take_requests(),
            fixture.cluster.policy_pools[0].provisioning
        ),
        (vec![], 1)
    );
    fixture.cluster.resume_disk();
    fixture.advance(1_000);
    assert_eq!(fixture.take_requests(), launch(&[0]));
}

#[test]
fn instance_that_never_boots_is_launched_once_and_terminated_by_later_leaders() {
    let mut fixture = PoolFixture::start(3, 1);
    fixture.advance(1_000);
    assert_eq!(fixture.take_requests(), launch(&[0]));
    fixture.provider_reply(0, ProviderRequest::Bring, true);
    fixture.advance(1_000);
    fixture.cluster.change_leader();
    fixture.advance(3 * BOOT_MS + 62_000);
    assert_eq!(fixture.take_requests(), terminate(0));
    fixture.cluster.change_leader();
    fixture.advance(LEADER_GRACE_MS + 1_000);
    assert_eq!(
        fixture.take_requests(),
        [launch(&[1]), terminate(0)].concat()
    );
}

/// Three masters, and a node that was drained for scale-down a moment ago.
fn scaling_down() -> PoolFixture {
    let mut fixture = PoolFixture::start(3, 0);
    fixture.set_target(1);
    fixture.cluster.submit(fixture.cluster.leader(), gang(8));
    fixture.advance(1_000);
    fixture.provision(0..1);
    fixture.advance(LEADER_GRACE_MS);
    fixture.set_target(0);
    assert!((0..100).any(|_| {
        fixture.cluster.run(20);
        fixture.drain_reason(1).is_some()
    }));
    fixture
}

#[test]
fn node_lost_after_scale_down_drain_is_still_terminated() {
    let mut fixture = scaling_down();
    fixture.cluster.change_leader();
    assert_eq!(fixture.take_requests(), []);
    fixture.advance(LEADER_GRACE_MS + 1_000);
    assert_eq!(fixture.take_requests(), terminate(0));
    fixture.provider_reply(0, ProviderRequest::TakeAway, true);
    fixture.advance(1_000);
    assert!(fixture.cluster.state().operations.instances.is_empty());
}

#[test]
fn new_leader_schedules_nothing_on_terminating_node() {
    let mut fixture = scaling_down();
    fixture.advance(1_000);
    assert_eq!(fixture.take_requests(), terminate(0));
    fixture.cluster.change_leader();
    fixture.set_target(1);
    fixture.join(0);
    fixture.advance(3_000);
    assert_eq!(
        (fixture.take_requests(), fixture.ready_nodes()),
        (launch(&[1]), 0)
    );
}

#[test]
fn new_leader_waits_for_node_reports_before_scaling_down() {
    let mut fixture = PoolFixture::start(3, 0);
    fixture.set_target(1);
    let master = fixture.cluster.leader();
    let job = fixture.cluster.submit(master, gang(2));
    fixture.advance(1_000);
    fixture.provision(0..1);
    fixture.set_target(0);
    let cancel = Request::Cancel {
        job,
        user: "ada".to_owned(),
    };
    fixture.cluster.request(master, cancel);
    fixture.advance(20_000);
    assert_eq!(
        (fixture.take_requests(), fixture.ready_nodes()),
        (vec![], 1)
    );
}

#[test]
fn failed_launches_back_off_and_overdue_instances_are_terminated() {
    let mut fixture = PoolFixture::start(1, 1);
    fixture.advance(1_000);
    assert_eq!(fixture.take_requests(), launch(&[0]));
    fixture.provider_reply(0, ProviderRequest::Bring, false);
    fixture.advance(1_000);
    assert_eq!(
        fixture.take_requests(),
        terminate(0),
        "half of it may be there"
    );
    fixture.provider_reply(0, ProviderRequest::TakeAway, false);
    fixture.advance(25_000);
    assert_eq!(fixture.take_requests(), [], "not before half a minute");
    fixture.advance(7_000);
    let requests: BTreeSet<_> = fixture.take_requests().into_iter().collect();
    let both = [terminate(0), launch(&[1])].concat();
    assert_eq!(requests, both.into_iter().collect());
    fixture.provider_reply(0, ProviderRequest::TakeAway, true);
    fixture.provider_reply(1, ProviderRequest::Bring, false);
    fixture.advance(1_000);
    assert_eq!(fixture.take_requests(), terminate(1));
    fixture.provider_reply(1, ProviderRequest::TakeAway, true);
    fixture.advance(55_000);
    assert_eq!(fixture.take_requests(), [], "twice as long");
    fixture.advance(7_000);
    assert_eq!(fixture.take_requests(), launch(&[0]));
    fixture.provider_reply(0, ProviderRequest::Bring, true);
    fixture.advance(3 * BOOT_MS + 61_000);
    assert_eq!(fixture.take_requests(), terminate(0));
    // The node joins too late, so it is drained.
    fixture.join(0);
    fixture.advance(1_000);
    assert_eq!(fixture.drain_reason(1).as_deref(), Some(SCALE_DOWN_REASON));
}

#[test]
fn permanently_lost_node_is_replaced() {
    let mut fixture = PoolFixture::start(1, 1);
    fixture.advance(1_000);
    fixture.provider_reply(0, ProviderRequest::Bring, true);
    fixture.join(0);
    fixture.advance(2_000);
    assert_eq!(fixture.take_requests(), launch(&[0]));
    fixture.live_sessions.clear();
    fixture.advance(60_000);
    assert_eq!(fixture.take_requests(), [], "it may come back");
    fixture.advance(3 * BOOT_MS + 10_000);
    assert_eq!(
        fixture.take_requests(),
        launch(&[1]),
        "all are away: the network?"
    );
    fixture.provider_reply(1, ProviderRequest::Bring, true);
    fixture.join(1);
    fixture.advance(1_000);
    assert_eq!(fixture.take_requests(), terminate(0));
}

#[test]
fn lost_node_drained_by_operator_is_not_terminated() {
    let mut fixture = PoolFixture::start(1, 3);
    fixture.advance(1_000);
    fixture.provision(0..3);
    let master = fixture.cluster.leader();
    let drain = Request::SetDrain {
        name: "big-0".to_owned(),
        drain: Some(NodeDrain {
            reason: "a new fan".to_owned(),
            evict: false,
        }),
    };
    fixture.cluster.request(master, drain);
    fixture.lose_node(0);
    fixture.advance(3 * BOOT_MS + 70_000);
    assert_eq!(fixture.take_requests(), []);
}
