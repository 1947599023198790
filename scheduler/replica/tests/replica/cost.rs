//! Tests that the number of records visited on the Raft thread depends on the change, not on cluster size. The policy
//! thread is not counted.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use berth_agent_protocol::{AgentReport, MAX_TASKS, TaskEvent};
use berth_api::Request;
use berth_planner::{ClusterSnapshot, Plan};
use berth_raft::RecoveredLog;
use berth_replica::{Bootstrap, Effect, Input, PoolConfig, Replica, ReplicaConfig};
use berth_state::{JobStart, PlanBundle, visit_count};
use berth_types::{Epoch, JobId, JobSpec, MasterId, MasterInfo, NodeId, TaskProgress};

use crate::cluster::{TICK_MS, agent_report, exit, gang, node, running, task_key, uuid_v7};

/// The most inputs that the replica gets in one step.
const BATCH_SIZE: usize = 200;

/// One master with a pool of nodes. Job `n` trains on node `n`, and nine times as many jobs are pending.
struct BusyCluster {
    replica: Replica,
    now_ms: u64,
    nodes: u64,
    submitted: u64,
    /// The policy's next answer.
    bundles: Vec<PlanBundle>,
    /// The last snapshot that the policy received.
    view: Option<Box<ClusterSnapshot>>,
    launched: BTreeSet<JobId>,
}

fn progress(job: u64, step: u64) -> Input {
    let progress = TaskProgress {
        step,
        samples: step * 32,
        ..TaskProgress::default()
    };
    let key = task_key(JobId(job), 1, 0);
    agent_report(job, vec![TaskEvent::Progress { key, progress }])
}

fn running_report(node: u64, job: u64) -> Input {
    let key = task_key(JobId(job), 1, 0);
    agent_report(node, vec![TaskEvent::State(key, running())])
}

fn connect(session: u64) -> Input {
    Input::AgentConnected {
        session,
        spec: Arc::new(node(&format!("big-{session}"))),
        incarnation: 1,
        cluster_id: 0,
        inventory: AgentReport {
            full_inventory: true,
            events: Vec::new(),
        },
        max_tasks: MAX_TASKS,
        machine: 0,
    }
}

impl BusyCluster {
    fn new(nodes: u64) -> Self {
        let id = MasterId(1);
        let address = "127.0.0.1:7601".to_owned();
        let pool = PoolConfig {
            name: "big".to_owned(),
            node: Arc::new(node("")),
            min_nodes: 0,
            max_nodes: 20_000,
            boot_ms: 1_000,
            price_per_hour: 1.0,
        };
        let bootstrap = Some(Bootstrap {
            cluster_id: 42,
            masters: vec![(id, MasterInfo { address })],
        });
        let config = ReplicaConfig {
            id,
            proposer: 1,
            bootstrap,
            pools: vec![pool],
            ..ReplicaConfig::default()
        };
        let (replica, effects) = Replica::new(config, RecoveredLog::default()).unwrap();
        let mut cluster = Self {
            replica,
            now_ms: 1_700_000_000_000,
            nodes,
            submitted: 0,
            bundles: Vec::new(),
            view: None,
            launched: BTreeSet::new(),
        };
        let inputs = cluster.apply_effects(effects);
        cluster.feed(inputs);
        cluster.tick(1_000);

        cluster.feed((1..=nodes).map(connect));
        cluster.submit(10 * nodes);
        for job in 1..=nodes {
            cluster.place(job, job);
        }
        cluster.tick(1_000);
        cluster.feed((1..=nodes).flat_map(|job| [running_report(job, job), progress(job, 1)]));
        // Let the work of starting the jobs settle, so that it is not counted.
        for _ in 0..4 {
            cluster.heartbeats();
            cluster.tick(1_000);
        }
        cluster
    }

    /// Steps the replica through `inputs`, and through the inputs that their effects produce.
    fn feed(&mut self, inputs: impl IntoIterator<Item = Input>) {
        let mut inputs = VecDeque::from_iter(inputs);
        while !inputs.is_empty() {
            let mut batch: VecDeque<Input> = inputs.drain(..inputs.len().min(BATCH_SIZE)).collect();
            while !batch.is_empty() {
                let mut effects: Vec<Effect> = Vec::new();
                self.replica.step_all(self.now_ms, batch, &mut effects);
                batch = self.apply_effects(effects);
            }
        }
    }

    fn apply_effects(&mut self, effects: Vec<Effect>) -> VecDeque<Input> {
        let mut inputs = VecDeque::new();
        for effect in effects {
            match effect {
                Effect::Persist(batch) => inputs.push_back(Input::Persisted(batch.number)),
                Effect::AskPolicy { round, view } => {
                    self.view = Some(view);
                    let plan = Some(Box::new(Plan {
                        bundles: std::mem::take(&mut self.bundles),
                        ..Plan::default()
                    }));
                    inputs.push_back(Input::PolicyAnswer { round, plan });
                }
                Effect::SendAgent { directive, .. } => self
                    .launched
                    .extend(directive.launch.iter().map(|launch| launch.key.job)),
                _ => {}
            }
        }
        inputs
    }

    fn tick(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            self.feed([Input::Tick]);
        }
    }

    fn heartbeats(&mut self) {
        self.feed((1..=self.nodes).map(|node| agent_report(node, Vec::new())));
    }

    fn submit(&mut self, jobs: u64) {
        let spec = Arc::new(JobSpec {
            time_limit_ms: 3_600_000,
            ..gang(1)
        });
        let mut inputs = Vec::new();
        for id in 0..jobs {
            self.submitted += 1;
            let request = Request::Submit {
                key: uuid_v7(self.now_ms, self.submitted),
                spec: Arc::clone(&spec),
            };
            inputs.push(Input::Request { id, request });
        }
        self.feed(inputs);
    }

    /// Adds the start of a job to the policy's next answer.
    fn place(&mut self, job: u64, node: u64) {
        let node: NodeId = self.replica.state().node_ids[&format!("big-{node}")];
        let placement = berth_fixtures::placement(node, &[0]);
        let start = JobStart {
            job: JobId(job),
            epoch: Epoch(1),
            placements: vec![placement],
            master_port: 0,
            reason: String::new(),
            shared_with: None,
        };
        self.bundles.push(PlanBundle {
            starts: vec![start],
            evictions: Vec::new(),
        });
    }

    fn count_visits(&mut self, action: impl FnOnce(&mut Self)) -> u64 {
        self.heartbeats();
        let before = visit_count();
        action(self);
        visit_count() - before
    }

    /// Ends job 1, and starts the first pending job in its place.
    fn replace_job(&mut self) {
        let next = self.nodes + 1;
        self.place(next, 1);
        let ended = TaskEvent::State(task_key(JobId(1), 1, 0), exit(0));
        self.feed([agent_report(1, vec![ended])]);
        self.feed([running_report(1, next)]);
        self.tick(200);
        assert!(self.launched.contains(&JobId(next)));
    }
}

/// The records visited in each scenario.
#[derive(Debug, PartialEq)]
struct VisitCounts {
    five_idle_seconds: u64,
    submission: u64,
    job_replacement: u64,
}

fn visit_counts(nodes: u64) -> VisitCounts {
    let mut cluster = BusyCluster::new(nodes);
    let five_idle_seconds = (0..5)
        .map(|_| cluster.count_visits(|cluster| cluster.tick(1_000)))
        .sum();
    let counts = VisitCounts {
        five_idle_seconds,
        submission: cluster.count_visits(|cluster| cluster.submit(1)),
        job_replacement: cluster.count_visits(BusyCluster::replace_job),
    };
    let state = cluster.replica.state();
    assert_eq!(state.active.len() as u64, nodes);
    assert_eq!(state.pending.len() as u64, 9 * nodes);
    assert_eq!(state.finished, 1);
    assert_eq!(u64::from(state.index.nodes.ready), nodes);
    state.check().unwrap();
    counts
}

#[test]
fn ticks_and_entries_visit_as_many_records_on_1_000_nodes_as_on_100() {
    let small = visit_counts(100);
    let large = visit_counts(1_000);
    println!("records visited: {small:?} and {large:?}");
    assert!(
        small.submission > 0 && small.job_replacement > 0,
        "{small:?}"
    );
    assert_eq!(small, large);
}

#[test]
fn only_estimates_of_changed_jobs_are_replaced() {
    let mut cluster = BusyCluster::new(4);
    let before = cluster.view.take().unwrap().estimates;
    cluster.tick(1_000);
    assert!(cluster.view.take().unwrap().estimates.ptr_eq(&before));
    cluster.feed([progress(2, 2)]);
    cluster.replace_job();
    let after = cluster.view.take().unwrap().estimates;
    let is_shared = |job| Arc::ptr_eq(&before[&JobId(job)], &after[&JobId(job)]);
    assert!(before.contains_key(&JobId(1)) && !after.contains_key(&JobId(1)));
    assert!(!is_shared(2), "job 2 reported progress");
    assert!(is_shared(3) && is_shared(4));
}
