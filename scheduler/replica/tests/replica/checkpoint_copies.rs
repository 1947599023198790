//! Tests of checkpoint replication: which nodes copy and drop a checkpoint, and where a task fetches it from.

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_api::Request;
use berth_replica::Input;
use berth_types::{
    CheckpointCopyOrder, CheckpointCopyStore, CheckpointKey, CheckpointRecord, Epoch, JobId,
    NodeDrain, NodeId,
};

use crate::cluster::{ReplicaCluster, exit, gang, running, task_key};

/// A one-worker job on one of four nodes. Each node's session id equals its number.
struct CopyFixture {
    cluster: ReplicaCluster,
    job: JobId,
    job_node: u64,
}

impl CopyFixture {
    fn start(copies: u32) -> Self {
        let mut cluster = ReplicaCluster::new(1);
        for session in 1..=4 {
            cluster.connect(session, &format!("n{session}"), 7, Vec::new());
        }
        let mut spec = gang(1);
        spec.checkpoint.copies = Some(copies);
        let master = cluster.leader();
        let job = cluster.submit(master, spec);
        let job_node = node_of(&mut cluster, job);
        cluster.report(job_node, task_key(job, 1, 0), running());
        let mut fixture = Self {
            cluster,
            job,
            job_node,
        };
        (1..=4).for_each(|node| fixture.report_copies(node, Vec::new()));
        fixture.take_copy_orders();
        fixture
    }

    fn report(&mut self, session: u64, event: TaskEvent) {
        self.send_events(session, vec![event]);
        self.cluster.run(600);
    }

    fn send_events(&mut self, session: u64, events: Vec<TaskEvent>) {
        let report = AgentReport {
            full_inventory: false,
            events,
        };
        let master = self.cluster.leader();
        let input = Input::AgentReport { session, report };
        self.cluster.inputs.push_back((master, input));
    }

    /// Advances time while all agents send heartbeats.
    fn advance(&mut self, seconds: u32) {
        for _ in 0..seconds {
            (1..=4).for_each(|session| self.send_events(session, Vec::new()));
            self.cluster.run(1_000);
        }
    }

    fn report_copies(&mut self, node: u64, copies: Vec<CheckpointKey>) {
        let address = format!("n{node}:7601");
        let store = CheckpointCopyStore { address, copies };
        self.report(node, TaskEvent::CopyStore(store));
    }

    fn write_checkpoint(&mut self, step: u64) -> CheckpointKey {
        let record = CheckpointRecord {
            epoch: Epoch(1),
            step,
            path: format!("/data/{step}"),
            bytes: 9,
            manifest_sha256: "ab".repeat(32),
            save_ms: 5,
        };
        let job = self.job;
        let job_node = self.job_node;
        let checkpoint = record.key(job);
        self.report(
            job_node,
            TaskEvent::CheckpointVerified {
                job,
                record,
                trains_on: false,
            },
        );
        checkpoint
    }

    /// Returns the copy orders sent since the last call, with their nodes.
    fn take_copy_orders(&mut self) -> Vec<(u64, CheckpointCopyOrder)> {
        let all_orders = (1..=4).flat_map(|node| {
            let directives = self.cluster.take_directives(node).into_iter();
            let orders = directives.flat_map(|directive| directive.copy);
            orders.map(|order| (node, order)).collect::<Vec<_>>()
        });
        all_orders.collect()
    }

    fn copied_to(&mut self) -> Vec<NodeId> {
        let locations = self.cluster.job(self.job).checkpoint_locations;
        locations
            .into_iter()
            .flat_map(|location| location.copied_to)
            .collect()
    }
}

fn node_of(cluster: &mut ReplicaCluster, job: JobId) -> u64 {
    let attempt = cluster.job(job).attempt.expect("it fits");
    attempt.tasks[0].placement.node.0.into()
}

#[test]
fn copy_waits_until_source_node_has_an_address() {
    let mut fixture = CopyFixture::start(1);
    let unreachable = CheckpointCopyStore {
        address: String::new(),
        copies: Vec::new(),
    };
    fixture.report(fixture.job_node, TaskEvent::CopyStore(unreachable));
    let checkpoint = fixture.write_checkpoint(10);
    assert_eq!(fixture.take_copy_orders(), []);
    fixture.report_copies(fixture.job_node, Vec::new());
    fixture.advance(6);
    let keys: Vec<_> = fixture
        .take_copy_orders()
        .iter()
        .map(|(_, order)| order.key())
        .collect();
    assert_eq!(keys, [checkpoint]);
}

#[test]
fn each_checkpoint_is_copied_once_and_dropped_with_its_job() {
    let mut fixture = CopyFixture::start(1);
    let first = fixture.write_checkpoint(10);
    let orders = fixture.take_copy_orders();
    let [(target, order)] = orders.as_slice() else {
        panic!("one node is told: {orders:?}");
    };
    assert_ne!(*target, fixture.job_node);
    assert_eq!(order.key(), first);
    let sources: Vec<_> = order
        .holders
        .iter()
        .map(|holder| holder.address.clone())
        .collect();
    assert_eq!(sources, [format!("n{}:7601", fixture.job_node)]);
    // No other copy is ordered while one is in progress. Afterwards only the newest checkpoint is copied.
    fixture.write_checkpoint(20);
    let newest = fixture.write_checkpoint(30);
    assert_eq!(fixture.take_copy_orders(), []);
    fixture.report_copies(*target, vec![first]);
    assert_eq!(fixture.copied_to(), [NodeId(*target as u32)]);
    let orders = fixture.take_copy_orders();
    assert_eq!(orders.len(), 1, "{orders:?}");
    assert_eq!((orders[0].0, orders[0].1.key()), (*target, newest));
    fixture.report_copies(*target, vec![first, newest]);
    fixture.advance(10);
    assert_eq!(fixture.take_copy_orders(), [], "there are enough");

    let job = fixture.job;
    let user = "ada".to_owned();
    let master = fixture.cluster.leader();
    fixture
        .cluster
        .request(master, Request::Cancel { job, user });
    let job_node = fixture.job_node;
    fixture
        .cluster
        .report(job_node, task_key(job, 1, 0), exit(143));
    fixture.advance(6);
    let directives = fixture.cluster.take_directives(*target);
    let dropped: Vec<_> = directives
        .into_iter()
        .flat_map(|directive| directive.drop_copies)
        .collect();
    assert_eq!(dropped, [first, newest]);
}

#[test]
fn failed_copy_is_retried_on_another_node() {
    let mut fixture = CopyFixture::start(1);
    let checkpoint = fixture.write_checkpoint(10);
    let mut tried = vec![fixture.job_node];
    for _ in 0..3 {
        let orders = fixture.take_copy_orders();
        assert_eq!(orders.len(), 1, "{orders:?}");
        let (node, _) = orders[0];
        assert!(!tried.contains(&node), "node {node} is asked again");
        tried.push(node);
        let reason = "no room".to_owned();
        fixture.report(node, TaskEvent::CopyFailed { checkpoint, reason });
    }
    assert_eq!(fixture.take_copy_orders(), [], "nobody is left");
    fixture.advance(70);
    assert_eq!(
        fixture.take_copy_orders().len(),
        1,
        "after a while they are asked again"
    );
}

#[test]
fn launch_lists_nodes_that_hold_the_checkpoint() {
    let mut fixture = CopyFixture::start(0);
    fixture.write_checkpoint(10);
    assert_eq!(fixture.take_copy_orders(), [], "no copies are wanted");
    let job = fixture.job;
    let job_node = fixture.job_node;
    // Restart the job on another node.
    let master = fixture.cluster.leader();
    let drain = NodeDrain {
        reason: "maintenance".into(),
        evict: false,
    };
    let name = format!("n{job_node}");
    let drain = Some(drain);
    fixture
        .cluster
        .request(master, Request::SetDrain { name, drain });
    fixture
        .cluster
        .report(job_node, task_key(job, 1, 0), exit(1));
    fixture.advance(3);
    let new_node = node_of(&mut fixture.cluster, job);
    assert_ne!(new_node, job_node);
    let directives = fixture.cluster.take_directives(new_node);
    let launch = directives
        .into_iter()
        .flat_map(|directive| directive.launch)
        .next();
    let launch = launch.expect("its task starts there");
    let holders: Vec<_> = launch
        .holders
        .iter()
        .map(|holder| (holder.step, holder.node.clone()))
        .collect();
    assert_eq!(holders, [(10, format!("n{job_node}"))]);
}
