//! Tests of checkpoint replication: which nodes copy and drop a checkpoint, and where a task fetches it from.

use berth_agent_protocol::TaskEvent;
use berth_types::{
    CheckpointCopyOrder, CheckpointCopyStore, CheckpointKey, JobId, NodeId, TaskInventory,
};

use crate::cluster::{
    ReplicaCluster, cancel_request, checkpoint_record, checkpoint_verified, drain_request, exit,
    gang, running, task_key, terminated,
};

/// Long enough for the leader's next review of copies, which happens every 5 s.
const REVIEW_SECONDS: u32 = 6;

/// A one-worker job on one of four nodes. Each node's session id equals its number.
struct CopyFixture {
    cluster: ReplicaCluster,
    job: JobId,
    job_node: u64,
}

impl CopyFixture {
    /// `copies` is how many other nodes should hold each checkpoint.
    fn start(copies: u32) -> Self {
        let mut cluster = ReplicaCluster::new(1);
        for session in 1..=4 {
            cluster.add_node(session);
        }
        let mut spec = gang(1);
        spec.checkpoint.copies = Some(copies);
        let job = cluster.submit(spec);
        let job_node = node_of(&mut cluster, job);
        cluster.report(job_node, task_key(job, 1, 0), running());
        let mut fixture = Self {
            cluster,
            job,
            job_node,
        };
        for node in 1..=4 {
            fixture.report_copies(node, Vec::new());
        }
        fixture.take_copy_orders();
        fixture
    }

    fn report(&mut self, session: u64, event: TaskEvent) {
        self.cluster.queue_events(session, vec![event]);
        self.cluster.run(600);
    }

    /// Advances time while all agents send heartbeats.
    fn advance(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.cluster.heartbeat_and_run(1..=4, 1_000);
        }
    }

    /// Reports the copies that a node holds, and the address at which it serves them.
    fn report_copies(&mut self, node: u64, copies: Vec<CheckpointKey>) {
        let address = format!("n{node}:7601");
        let store = CheckpointCopyStore { address, copies };
        self.report(node, TaskEvent::CopyStore(store));
    }

    fn write_checkpoint(&mut self, step: u64) -> CheckpointKey {
        self.report(self.job_node, checkpoint_verified(self.job, step));
        checkpoint_record(step).key(self.job)
    }

    fn end_task(&mut self, end: TaskInventory) {
        let task = task_key(self.job, 1, 0);
        self.cluster.report(self.job_node, task, end);
    }

    /// Returns the copy orders sent since the last call, with their nodes.
    fn take_copy_orders(&mut self) -> Vec<(u64, CheckpointCopyOrder)> {
        let mut orders = Vec::new();
        for node in 1..=4 {
            for directive in self.cluster.take_directives(node) {
                orders.extend(directive.copy.into_iter().map(|order| (node, order)));
            }
        }
        orders
    }

    #[track_caller]
    fn take_only_order(&mut self) -> (u64, CheckpointCopyOrder) {
        let mut orders = self.take_copy_orders();
        assert_eq!(orders.len(), 1, "{orders:?}");
        orders.remove(0)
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
    let attempt = cluster.job(job).attempt.expect("the job should be placed");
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
    fixture.advance(REVIEW_SECONDS);
    let (_, order) = fixture.take_only_order();
    assert_eq!(order.key(), checkpoint);
}

#[test]
fn each_checkpoint_is_copied_once_and_dropped_with_its_job() {
    let mut fixture = CopyFixture::start(1);
    let first = fixture.write_checkpoint(10);
    let (target, order) = fixture.take_only_order();
    assert_ne!(target, fixture.job_node);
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
    fixture.report_copies(target, vec![first]);
    assert_eq!(fixture.copied_to(), [NodeId(target as u32)]);
    let (next_target, order) = fixture.take_only_order();
    assert_eq!((next_target, order.key()), (target, newest));
    fixture.report_copies(target, vec![first, newest]);
    fixture.advance(10);
    assert_eq!(fixture.take_copy_orders(), [], "enough copies exist");

    // The copies are dropped once the job has ended.
    fixture.cluster.call(cancel_request(fixture.job, "ada"));
    fixture.end_task(terminated());
    fixture.advance(REVIEW_SECONDS);
    let directives = fixture.cluster.take_directives(target);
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
        let (node, _) = fixture.take_only_order();
        assert!(!tried.contains(&node), "node {node} is asked again");
        tried.push(node);
        let reason = "no room".to_owned();
        fixture.report(node, TaskEvent::CopyFailed { checkpoint, reason });
    }
    assert_eq!(fixture.take_copy_orders(), [], "every node has failed");

    // Failed nodes become eligible again after a minute.
    fixture.advance(70);
    assert_eq!(fixture.take_copy_orders().len(), 1);
}

#[test]
fn launch_lists_nodes_that_hold_the_checkpoint() {
    let mut fixture = CopyFixture::start(0);
    fixture.write_checkpoint(10);
    assert_eq!(fixture.take_copy_orders(), [], "no copies are wanted");
    let job = fixture.job;
    let job_node = fixture.job_node;

    // Restart the job on another node.
    let drain = drain_request(&format!("n{job_node}"), "maintenance");
    fixture.cluster.call(drain);
    fixture.end_task(exit(1));
    fixture.advance(3);
    let new_node = node_of(&mut fixture.cluster, job);
    assert_ne!(new_node, job_node);
    let holders: Vec<_> = fixture.cluster.take_launches(new_node)[0]
        .holders
        .iter()
        .map(|holder| (holder.step, holder.node.clone()))
        .collect();
    assert_eq!(holders, [(10, format!("n{job_node}"))]);
}
