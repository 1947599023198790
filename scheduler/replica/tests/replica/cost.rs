//! What Raft's thread visits follows the change, not the size of the cluster. The policy's thread is not counted here.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use berth_agent_protocol::{AgentReport, MAX_TASKS, TaskEvent};
use berth_api::Request;
use berth_planner::{Plan, View};
use berth_raft::Recovered;
use berth_replica::{Bootstrap, Effect, Input, PoolConfig, Replica, ReplicaConfig};
use berth_state::{Bundle, Start, visits};
use berth_types::{
    Epoch, GpuShare, JobId, JobSpec, MasterId, MasterInfo, NodeId, Rank, TaskPlacement,
    TaskProgress,
};

use crate::cluster::{exit, gang, key, node, running};

/// One master with a pool of nodes. Job `n` trains on node `n`, and nine times as many wait.
struct Busy {
    replica: Replica,
    now_ms: u64,
    nodes: u64,
    submitted: u128,
    /// The policy's next answer.
    bundles: Vec<Bundle>,
    view: Option<Box<View>>,
    launched: BTreeSet<JobId>,
}

fn report(session: u64, events: Vec<TaskEvent>) -> Input {
    Input::AgentReport {
        session,
        report: AgentReport {
            full_inventory: false,
            events,
        },
    }
}

fn progress(job: u64, step: u64) -> Input {
    let progress = TaskProgress {
        step,
        samples: step * 32,
        ..TaskProgress::default()
    };
    report(
        job,
        vec![TaskEvent::Progress {
            key: key(JobId(job), 1, 0),
            progress,
        }],
    )
}

fn runs(node: u64, job: u64) -> Input {
    report(
        node,
        vec![TaskEvent::State(key(JobId(job), 1, 0), running())],
    )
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
        most_tasks: MAX_TASKS,
        machine: 0,
    }
}

impl Busy {
    fn new(nodes: u64) -> Self {
        let (id, address) = (MasterId(1), "127.0.0.1:7601".to_owned());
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
        let (replica, effects) = Replica::new(config, Recovered::default()).unwrap();
        let mut busy = Self {
            replica,
            now_ms: 1_700_000_000_000,
            nodes,
            submitted: 0,
            bundles: Vec::new(),
            view: None,
            launched: BTreeSet::new(),
        };
        let inputs = busy.carry_out(effects);
        busy.feed(inputs);
        busy.tick(1_000);
        busy.feed((1..=nodes).map(connect).collect());
        busy.submit(10 * nodes);
        (1..=nodes).for_each(|job| busy.place(job, job));
        busy.tick(1_000);
        busy.feed(
            (1..=nodes)
                .flat_map(|job| [runs(job, job), progress(job, 1)])
                .collect(),
        );
        for _ in 0..4 {
            busy.heartbeats();
            busy.tick(1_000);
        }
        busy
    }

    fn feed(&mut self, mut inputs: VecDeque<Input>) {
        while !inputs.is_empty() {
            let mut batch: VecDeque<Input> = inputs.drain(..inputs.len().min(200)).collect();
            while !batch.is_empty() {
                let mut effects: Vec<Effect> = Vec::new();
                self.replica.step_all(self.now_ms, batch, &mut effects);
                batch = self.carry_out(effects);
            }
        }
    }

    fn carry_out(&mut self, effects: Vec<Effect>) -> VecDeque<Input> {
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
        for _ in 0..ms / 20 {
            self.now_ms += 20;
            self.feed([Input::Tick].into());
        }
    }

    fn heartbeats(&mut self) {
        self.feed(
            (1..=self.nodes)
                .map(|node| report(node, Vec::new()))
                .collect(),
        );
    }

    fn submit(&mut self, jobs: u64) {
        let spec = Arc::new(JobSpec {
            time_limit_ms: 3_600_000,
            ..gang(1)
        });
        let inputs = (0..jobs).map(|id| {
            self.submitted += 1;
            let key = u128::from(self.now_ms) << 80 | 7 << 76 | 2 << 62 | self.submitted;
            Input::Request {
                id,
                request: Request::Submit {
                    key,
                    spec: Arc::clone(&spec),
                },
            }
        });
        let inputs = inputs.collect();
        self.feed(inputs);
    }

    fn place(&mut self, job: u64, node: u64) {
        let node: NodeId = self.replica.state().node_ids[&format!("big-{node}")];
        let placement = TaskPlacement {
            rank: Rank(0),
            group: 0,
            node,
            gpus: vec![GpuShare {
                gpu: 0,
                milligpu: 1_000,
            }],
            slice_milligpu: 0,
        };
        let start = Start {
            job: JobId(job),
            epoch: Epoch(1),
            placements: vec![placement],
            master_port: 0,
            because: String::new(),
            beside: None,
        };
        self.bundles.push(Bundle {
            starts: vec![start],
            evictions: Vec::new(),
        });
    }

    fn count(&mut self, act: impl FnOnce(&mut Self)) -> u64 {
        self.heartbeats();
        let before = visits();
        act(self);
        visits() - before
    }

    /// Job 1 ends, and the first waiting job takes its place.
    fn replace_job(&mut self) {
        let next = self.nodes + 1;
        self.place(next, 1);
        self.feed(
            [report(
                1,
                vec![TaskEvent::State(key(JobId(1), 1, 0), exit(0))],
            )]
            .into(),
        );
        self.feed([runs(1, next)].into());
        self.tick(200);
        assert!(self.launched.contains(&JobId(next)));
    }
}

/// Visits for five quiet seconds, for a submission, and for a job's end with the next start.
fn costs(nodes: u64) -> [u64; 3] {
    let mut busy = Busy::new(nodes);
    let quiet = (0..5).map(|_| busy.count(|busy| busy.tick(1_000))).sum();
    let costs = [
        quiet,
        busy.count(|busy| busy.submit(1)),
        busy.count(Busy::replace_job),
    ];
    let state = busy.replica.state();
    assert_eq!(
        (
            state.active.len() as u64,
            state.pending.len() as u64,
            state.finished
        ),
        (nodes, 9 * nodes, 1)
    );
    assert_eq!(u64::from(state.index.nodes.ready), nodes);
    state.check().unwrap();
    costs
}

#[test]
fn ticks_and_entries_visit_as_many_records_on_1_000_nodes_as_on_100() {
    let (small, large) = (costs(100), costs(1_000));
    println!("records visited: {small:?} and {large:?}");
    assert!(small.iter().all(|count| *count > 0), "{small:?}");
    assert_eq!(small, large);
}

#[test]
fn only_the_insights_of_changed_jobs_are_replaced() {
    let mut busy = Busy::new(4);
    let before = busy.view.take().unwrap().insights;
    busy.tick(1_000);
    assert!(busy.view.take().unwrap().insights.ptr_eq(&before));
    busy.feed([progress(2, 2)].into());
    busy.replace_job();
    let after = busy.view.take().unwrap().insights;
    let shared =
        [1, 2, 3, 4].map(|job| Some(Arc::ptr_eq(&before[&JobId(job)], after.get(&JobId(job))?)));
    assert_eq!(shared, [None, Some(false), Some(true), Some(true)]);
}
