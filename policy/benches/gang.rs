//! One gang on a large cluster: from its submission until every node has been told what to run, until the log has that all
//! its workers run, and until it has their ends.
//!
//! `cargo bench -p berth-policy --bench gang` prints a line for each size. The master is the real one on a disk that takes no
//! time, so these are the times of its event loop and of the thread that plans. A leader that is busy for longer than an election
//! timeout in one step is replaced, so the longest step is told, too.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    reason = "a benchmark reads the clock and prints"
)]

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_agent_protocol::{AgentReport, Directive, MAX_TASKS, TaskEvent};
use berth_api::Request;
use berth_baselines::by_name;
use berth_planner::policy::Policy;
use berth_planner::{PlanLimits, Planner};
use berth_replica::Bootstrap;
use berth_replica::{Effect, Input, Replica, ReplicaConfig};
use berth_types::{
    GpuInfo, GroupSpec, JobSpec, MasterId, MasterInfo, NodeSpec, Resources, TaskExit,
    TaskInventory, TaskKey,
};

const GPUS: u16 = 8;
/// Workers, and the nodes that they share evenly.
const SIZES: [(u32, u32); 5] = [
    (512, 64),
    (2_048, 256),
    (4_096, 512),
    (8_192, 1_024),
    (16_384, 2_048),
];
/// Each size is measured so often; the median is told.
const ROUNDS: usize = 5;

/// What one part of a gang's life took.
#[derive(Clone, Copy, Debug, Default)]
struct Took {
    planning: Duration,
    deciding: Duration,
    longest_step: Duration,
}

struct Master {
    replica: Replica,
    now_ms: u64,
    policy: Box<dyn Policy>,
    planner: Planner,
    inputs: VecDeque<Input>,
    /// Tasks that nodes were told to run, by session.
    told: BTreeMap<u64, Vec<TaskKey>>,
    took: Took,
}

impl Master {
    fn new(nodes: u32) -> Self {
        let masters = vec![(MasterId(1), MasterInfo::default())];
        let config = ReplicaConfig {
            id: MasterId(1),
            seed: 1,
            proposer: 1,
            bootstrap: Some(Bootstrap {
                cluster_id: 42,
                masters,
            }),
            ..ReplicaConfig::default()
        };
        let (replica, effects) = Replica::new(config, Default::default()).expect("a new disk");
        let mut master = Self {
            replica,
            now_ms: 1_700_000_000_000,
            policy: by_name("best-fit").expect("it ships"),
            planner: Planner::new(),
            inputs: VecDeque::new(),
            told: BTreeMap::new(),
            took: Took::default(),
        };
        master.carry_out(effects);
        while !master.replica.is_serving() {
            master.tick();
        }
        for session in 1..=u64::from(nodes) {
            master.inputs.push_back(Input::AgentConnected {
                session,
                spec: Arc::new(node(session)),
                incarnation: 1,
                cluster_id: 0,
                inventory: AgentReport {
                    full_inventory: true,
                    events: Vec::new(),
                },
                most_tasks: MAX_TASKS,
                machine: 0,
            });
        }
        for _ in 0..10 {
            master.tick();
        }
        master
    }

    fn tick(&mut self) {
        self.now_ms += 20;
        self.inputs.push_back(Input::Tick);
        self.settle();
    }

    /// Does all that is due, one input at a time: nothing is saved by sharing entries.
    fn settle(&mut self) {
        while let Some(input) = self.inputs.pop_front() {
            let mut effects = Vec::new();
            let begun = Instant::now();
            self.replica.step(self.now_ms, input, &mut effects);
            let step = begun.elapsed();
            self.took.deciding += step;
            self.took.longest_step = self.took.longest_step.max(step);
            self.carry_out(effects);
        }
    }

    fn carry_out(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Persist(batch) => self.inputs.push_back(Input::Persisted(batch.number)),
                Effect::AskPolicy { round, view } => {
                    let begun = Instant::now();
                    let limits = PlanLimits::default();
                    let plan = self.planner.decide(&mut *self.policy, &view, &limits);
                    self.took.planning += begun.elapsed();
                    let plan = Some(Box::new(plan));
                    self.inputs.push_back(Input::PolicyAnswer { round, plan });
                }
                Effect::SendAgent { session, directive } => self.hear(session, &directive),
                Effect::Stopped(reason) => panic!("the replica stopped: {reason}"),
                _ => {}
            }
        }
    }

    fn hear(&mut self, session: u64, directive: &Directive) {
        let keys = directive.launch.iter().map(|launch| launch.key);
        self.told.entry(session).or_default().extend(keys);
    }

    /// Every node says this of all its tasks, each by itself.
    fn report(&mut self, inventory: &TaskInventory) {
        for (session, tasks) in &self.told {
            let events = tasks
                .iter()
                .map(|key| TaskEvent::State(*key, inventory.clone()));
            let report = AgentReport {
                full_inventory: false,
                events: events.collect(),
            };
            let session = *session;
            self.inputs
                .push_back(Input::AgentReport { session, report });
        }
        self.settle();
    }

    fn take(&mut self) -> Took {
        std::mem::take(&mut self.took)
    }
}

fn node(number: u64) -> NodeSpec {
    let gpu = |gpu: u16| GpuInfo {
        uuid: format!("GPU-{number}-{gpu}"),
        model: "h100".into(),
        mem_bytes: 80 << 30,
        nvlink_group: 0,
        numa: gpu / 4,
    };
    NodeSpec {
        name: format!("gpu-node-{number:05}"),
        address: format!("10.0.{}.{}", number / 250, number % 250),
        rack: format!("r{}", number / 32),
        millicpu: 128_000,
        mem_bytes: 1 << 40,
        gpus: (0..GPUS).map(gpu).collect(),
        port_first: 20_000,
        port_count: 1_000,
        ..NodeSpec::default()
    }
}

/// With as much environment as a job may have, but for a little.
fn gang(workers: u32) -> JobSpec {
    let group = GroupSpec {
        name: "worker".into(),
        command: vec!["python3".into(), "train.py".into()],
        min_workers: workers,
        max_workers: workers,
        gang: true,
        resources: Resources {
            milligpu: 1_000,
            millicpu: 4_000,
            mem_bytes: 16 << 30,
            ..Resources::default()
        },
        node_labels: BTreeMap::new(),
        ..GroupSpec::default()
    };
    JobSpec {
        name: "gang".into(),
        user: "bench".into(),
        groups: vec![group],
        env: [("SETTINGS".to_owned(), "x".repeat(20 << 10))].into(),
        ..JobSpec::default()
    }
}

/// Placed and told; known to run; ended.
fn measure(workers: u32, nodes: u32) -> [Took; 3] {
    let mut master = Master::new(nodes);
    master.take();
    let key = u128::from(master.now_ms) << 80 | 7 << 76 | 2 << 62;
    let spec = Arc::new(gang(workers));
    let request = Request::Submit { key, spec };
    master.inputs.push_back(Input::Request { id: 1, request });
    let told = |master: &Master| master.told.values().map(Vec::len).sum::<usize>();
    for _ in 0..100 {
        master.tick();
        if told(&master) > 0 {
            break;
        }
    }
    assert_eq!(told(&master), workers as usize, "every worker is launched");
    let placed = master.take();
    master.report(&TaskInventory::Running {
        since_ms: master.now_ms,
    });
    let running = master.take();
    master.report(&TaskInventory::Ended(TaskExit {
        code: 0,
        at_ms: master.now_ms,
        reason: String::new(),
        node_fault: false,
        usage: None,
    }));
    assert_eq!(master.replica.state().finished, 1, "the job has completed");
    [placed, running, master.take()]
}

fn median(mut all: Vec<Duration>) -> f64 {
    all.sort_unstable();
    all[all.len() / 2].as_secs_f64() * 1_000.0
}

fn main() {
    println!("milliseconds; in brackets the longest step of the event loop");
    println!("workers on nodes | planned | placed and told | known to run | ended");
    for (workers, nodes) in SIZES {
        let rounds: Vec<[Took; 3]> = (0..ROUNDS).map(|_| measure(workers, nodes)).collect();
        let of = |part: usize, time: fn(&Took) -> Duration| {
            median(rounds.iter().map(|round| time(&round[part])).collect())
        };
        let both = |part: usize| {
            let (sum, longest) = (of(part, |t| t.deciding), of(part, |t| t.longest_step));
            format!("{sum:.1} ({longest:.1})")
        };
        let planned = of(0, |t| t.planning);
        println!(
            "{workers} on {nodes} | {planned:.1} | {} | {} | {}",
            both(0),
            both(1),
            both(2)
        );
    }
}
