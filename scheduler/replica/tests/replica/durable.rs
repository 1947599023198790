//! Tests of durable checkpoints, which play both the agents and the shell's side of the store.

mod endings;
mod personal_nodes;
mod placement;
mod resuming;
mod sharing;
mod sources;
mod uploads;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_agent_protocol::{
    LaunchTask, TaskEvent, UploadFailure, UploadOrder, UploadResult, VerifiedShard,
};
use berth_replica::Input;
use berth_replica::object_store::{SiteStore, StoreAnswer, StoreFailure, StoreOperation};
use berth_state::JobStore;
use berth_types::object_store::checkpoint_url;
use berth_types::{
    CheckpointKey, CheckpointRecord, CheckpointShard, Epoch, JobId, JobSpec, NodeId, StoreUrl,
    TaskInventory, TaskPhase,
};

use crate::cluster::{
    FIRST_BOOT, ReplicaCluster, checkpoint_record, gang, node, running, task_key,
};

/// The only job.
const JOB: JobId = JobId(1);

/// Six nodes, and a job that has one for each worker.
struct StoreFixture {
    cluster: ReplicaCluster,
    /// The sessions of the nodes that send heartbeats.
    sessions: BTreeMap<NodeId, u64>,
    /// The first attempt's nodes, by rank.
    nodes: Vec<NodeId>,
}

/// Keeps one checkpoint, in the user's bucket.
fn spec(workers: u32) -> JobSpec {
    let mut spec = gang(workers);
    spec.groups[0].resources.milligpu = 2_000;
    spec.checkpoint.dir = "s3://lab/runs".into();
    spec.checkpoint.keep = 1;
    spec
}

fn key(step: u64) -> CheckpointKey {
    checkpoint_record(step).key(JOB)
}

fn key_in(epoch: u32, step: u64) -> CheckpointKey {
    CheckpointKey {
        epoch: Epoch(epoch),
        ..key(step)
    }
}

/// In a cluster that was never restored.
fn pruning_of(before: Option<CheckpointKey>, keep: Vec<CheckpointKey>) -> StoreOperation {
    let own = Some(key(0)..=key_in(1_000, u64::MAX));
    StoreOperation::Prune { before, keep, own }
}

fn steps(records: &[CheckpointRecord]) -> Vec<u64> {
    records.iter().map(|record| record.step).collect()
}

fn outage() -> StoreFailure {
    StoreFailure {
        is_damage: false,
        reason: "503 SlowDown".into(),
    }
}

fn upload_outage() -> Option<UploadFailure> {
    Some(UploadFailure {
        is_local: false,
        reason: outage().reason,
    })
}

impl StoreFixture {
    fn start(spec: JobSpec) -> Self {
        Self::start_in(ReplicaCluster::new(3), spec)
    }

    fn with_site_store(spec: JobSpec) -> Self {
        let mut cluster = ReplicaCluster::new(1);
        cluster.site_store = Some(SiteStore {
            url: StoreUrl::parse("s3://site").unwrap(),
            checkpoints: true,
            retention_ms: 0,
            trusted_nodes: vec!["n*".to_owned()],
            trusted_pools: Vec::new(),
        });
        let state = cluster.state().clone();
        cluster.restart_from(&state, 1);
        Self::start_in(cluster, spec)
    }

    fn start_in(cluster: ReplicaCluster, spec: JobSpec) -> Self {
        let mut fixture = Self {
            cluster,
            sessions: BTreeMap::new(),
            nodes: Vec::new(),
        };
        for id in 1..=6 {
            fixture.connect(NodeId(id), None);
        }
        assert_eq!(fixture.cluster.submit(spec), JOB);
        fixture.advance(1);
        let attempt = fixture.cluster.job(JOB).attempt.unwrap();
        fixture.nodes = attempt
            .tasks
            .iter()
            .map(|task| task.placement.node)
            .collect();
        fixture.report_all(running());
        fixture
    }

    /// Opens a new session, whose inventory has the node's task of the first attempt in this state.
    fn connect(&mut self, id: NodeId, task: Option<TaskInventory>) {
        let mut spec = node(&format!("n{}", id.0));
        spec.admission.capabilities.object_store = true;
        let mut tasks = Vec::new();
        if let Some(task) = task
            && let Some(rank) = self.nodes.iter().position(|node| *node == id)
        {
            tasks.push((task_key(JOB, 1, rank as u32), task));
        }
        self.cluster.next_id += 1;
        let session = self.cluster.next_id;
        self.cluster.connect_as(session, spec, FIRST_BOOT, tasks);
        self.sessions.insert(id, session);
    }

    /// Reconnects the agents to a new leader, with the tasks that still run.
    fn change_leader(&mut self) {
        self.cluster.change_leader();
        self.cluster.run(500);
        self.cluster.store_requests.clear();
        for id in self.sessions.clone().into_keys() {
            let job = self.cluster.state().job(JOB);
            let is_running = job
                .and_then(|job| job.attempt.as_ref())
                .is_some_and(|attempt| {
                    attempt.tasks.iter().any(|task| {
                        task.placement.node == id && matches!(task.phase, TaskPhase::Running { .. })
                    })
                });
            self.connect(id, is_running.then(running));
        }
        self.advance(1);
    }

    fn advance(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.cluster
                .heartbeat_and_run(self.sessions.values().copied(), 1_000);
        }
        assert_eq!(self.cluster.state().check(), Ok(()));
    }

    /// Silences a rank's node until it is lost, and the job has stopped waiting for it.
    fn lose(&mut self, rank: usize) {
        self.sessions.remove(&self.nodes[rank]);
        self.advance(30);
    }

    fn send_from(&mut self, node: NodeId, event: TaskEvent) {
        self.cluster.queue_events(self.sessions[&node], vec![event]);
        self.cluster
            .heartbeat_and_run(self.sessions.values().copied(), 40);
        assert_eq!(self.cluster.state().check(), Ok(()));
    }

    fn report(&mut self, rank: usize, task: TaskInventory) {
        self.send_from(
            self.nodes[rank],
            TaskEvent::State(task_key(JOB, 1, rank as u32), task),
        );
    }

    fn report_all(&mut self, task: TaskInventory) {
        for rank in 0..self.nodes.len() {
            self.report(rank, task.clone());
        }
    }

    fn write_shard(&mut self, rank: usize, step: u64) {
        let shard = CheckpointShard {
            index: rank as u32,
            count: self.nodes.len() as u32,
            record: checkpoint_record(step),
        };
        let verified = VerifiedShard {
            job: JOB,
            shard,
            trains_on: false,
        };
        self.send_from(self.nodes[rank], TaskEvent::ShardVerified(verified));
    }

    /// A single worker writes a whole checkpoint, and several a shard each.
    fn write(&mut self, step: u64) {
        if let [node] = self.nodes[..] {
            self.send_from(node, crate::cluster::checkpoint_verified(JOB, step));
            return;
        }
        for rank in 0..self.nodes.len() {
            self.write_shard(rank, step);
        }
    }

    /// Drains one field of the directives that a node has received.
    fn take<T>(
        &mut self,
        node: NodeId,
        field: fn(&mut berth_agent_protocol::Directive) -> &mut Vec<T>,
    ) -> Vec<T> {
        let mut items = Vec::new();
        for directive in self
            .cluster
            .directives
            .entry(self.sessions[&node])
            .or_default()
        {
            items.append(field(directive));
        }
        items
    }

    fn take_orders(&mut self, rank: usize) -> Vec<UploadOrder> {
        self.take(self.nodes[rank], |directive| &mut directive.uploads)
    }

    /// Ordered by epoch and rank.
    fn take_launches(&mut self) -> Vec<LaunchTask> {
        let mut launches = Vec::new();
        for id in self.sessions.clone().into_keys() {
            launches.extend(self.take(id, |directive| &mut directive.launch));
        }
        launches.sort_by_key(|launch| launch.key);
        launches
    }

    /// Answers a rank's only new order, which must be for this step.
    #[track_caller]
    fn end_upload(&mut self, rank: usize, step: u64, failure: Option<UploadFailure>) {
        let orders = self.take_orders(rank);
        assert_eq!(
            Vec::from_iter(orders.iter().map(UploadOrder::key)),
            [key(step)]
        );
        assert_eq!(
            orders[0].target.url.to_string(),
            self.durable_record(1, step).path
        );
        let result = UploadResult {
            checkpoint: key(step),
            shard: orders[0].shard.index,
            failure,
        };
        self.send_from(self.nodes[rank], TaskEvent::UploadEnded(result));
    }

    /// Answers the only open request, and returns what it asked for.
    #[track_caller]
    fn answer(&mut self, result: Result<Vec<CheckpointRecord>, StoreFailure>) -> StoreOperation {
        let requests = std::mem::take(&mut self.cluster.store_requests);
        assert_eq!(requests.len(), 1, "{requests:?}");
        let operation = requests[0].operation.clone();
        let answer = StoreAnswer {
            job: JOB,
            operation: operation.clone(),
            result,
        };
        self.cluster
            .send_to_leader(Input::StoreAnswer(Box::new(answer)));
        self.cluster.run(60);
        operation
    }

    #[track_caller]
    fn commit(&mut self, step: u64) {
        let asked = self.answer(Ok(vec![self.durable_record(1, step)]));
        let shards = self.nodes.len() as u32;
        assert_eq!(
            asked,
            StoreOperation::Commit {
                epoch: Epoch(1),
                step,
                shards
            }
        );
    }

    /// Completes the open upload, and returns the pruning that follows.
    #[track_caller]
    fn make_durable(&mut self, step: u64) -> StoreOperation {
        for rank in 0..self.nodes.len() {
            assert!(self.cluster.store_requests.is_empty(), "a shard is missing");
            self.end_upload(rank, step, None);
        }
        self.commit(step);
        self.answer(Ok(Vec::new()))
    }

    fn store(&self) -> Arc<JobStore> {
        Arc::clone(&self.cluster.state().job_stores[&JOB])
    }

    fn durable_record(&self, epoch: u32, step: u64) -> CheckpointRecord {
        CheckpointRecord {
            epoch: Epoch(epoch),
            path: checkpoint_url(&self.store().url, Epoch(epoch), step).to_string(),
            ..checkpoint_record(step)
        }
    }

    fn event_count(&self, kind: &str) -> usize {
        self.cluster.event_texts(kind).len()
    }
}
