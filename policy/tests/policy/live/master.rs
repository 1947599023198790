//! One master on a disk that always works, with agents whose jobs train and report, in virtual time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use berth_agent_protocol::{AgentReport, Directive, MAX_TASKS, TaskEvent};
use berth_api::{Request, Response};
use berth_planner::View;
use berth_planner::policy::Policy;
use berth_planner::{PlanLimits, Planner, Reviewer};
use berth_replica::Bootstrap;
use berth_replica::{Effect, Input, Replica, ReplicaConfig};
use berth_types::{
    BatchReport, CheckpointRecord, GpuCondition, GpuDigest, GpuEvent, GpuInfo, GroupSpec, JobId,
    JobSpec, MasterId, MasterInfo, NodeSpec, Rank, Resources, StepTimes, TaskExit, TaskInventory,
    TaskKey, TaskProgress,
};

/// Time between two reports of a job.
const REPORT_MS: u64 = 1_000;
/// Samples of a step of all workers.
const BATCH: u32 = 512;
/// `nvmlClocksEventReasonHwThermalSlowdown`.
const HOT: u64 = 0x40;

/// See the [module](self).
pub(crate) struct Master {
    pub(crate) replica: Replica,
    pub(crate) now_ms: u64,
    pub(crate) view: Option<Box<View>>,
    policy: Box<dyn Policy>,
    planner: Planner,
    reviewer: Option<Reviewer>,
    inputs: VecDeque<Input>,
    replies: BTreeMap<u64, Response>,
    calls: u64,
    /// By session: what runs on that node.
    running: BTreeMap<u64, BTreeMap<TaskKey, Training>>,
    /// False if jobs keep to themselves how they get on.
    pub(crate) reports: bool,
    /// False if no job ever saves what it has done.
    pub(crate) saves: bool,
    /// GPUs that are too hot and run at 0.4 of their clock, by session and index.
    pub(crate) hot: Vec<(u64, u16)>,
}

/// What a task has done since it began.
#[derive(Clone, Copy, Debug, Default)]
struct Training {
    workers: u32,
    busy_ms: u64,
    step: u64,
    times: StepTimes,
}

impl Master {
    /// With nodes of so many GPUs each.
    pub(crate) fn new(policy: Box<dyn Policy>, nodes: &[u16]) -> Self {
        let masters = vec![(MasterId(1), MasterInfo::default())];
        let config = ReplicaConfig {
            id: MasterId(1),
            seed: 1,
            proposer: 1,
            bootstrap: Some(Bootstrap {
                cluster_id: 42,
                masters,
            }),
            check_every: 1,
            ..ReplicaConfig::default()
        };
        let (replica, effects) = Replica::new(config, Default::default()).expect("a new disk");
        let mut master = Self {
            replica,
            now_ms: 1_700_000_000_000,
            view: None,
            policy,
            planner: Planner::new(),
            reviewer: None,
            inputs: VecDeque::new(),
            replies: BTreeMap::new(),
            calls: 0,
            running: BTreeMap::new(),
            reports: true,
            saves: true,
            hot: Vec::new(),
        };
        master.carry_out(effects);
        master.run(2_000);
        for (session, gpus) in (1..).zip(nodes) {
            master.running.insert(session, BTreeMap::new());
            master.inputs.push_back(Input::AgentConnected {
                session,
                spec: Arc::new(node(session, *gpus)),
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
        master.run(1_000);
        master
    }

    /// From now on it works as on a large cluster. Every other round is reviewed by this second instance of its policy.
    pub(crate) fn with_reviews(self, policy: Box<dyn Policy>) -> Self {
        Self {
            planner: Planner::with_reviews(0).audited(true),
            reviewer: Some(Reviewer::new(policy)),
            ..self
        }
    }

    /// Lets virtual time pass.
    pub(crate) fn run(&mut self, ms: u64) {
        const TICK_MS: u64 = 20;
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            if self.now_ms.is_multiple_of(REPORT_MS) {
                self.train();
            }
            self.inputs.push_back(Input::Tick);
            while let Some(input) = self.inputs.pop_front() {
                let mut effects = Vec::new();
                self.replica.step(self.now_ms, input, &mut effects);
                self.carry_out(effects);
            }
        }
    }

    fn carry_out(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Persist(batch) => self.inputs.push_back(Input::Persisted(batch.number)),
                Effect::AskPolicy { round, view } => {
                    let limits = PlanLimits::default();
                    let plan = self.planner.decide(&mut *self.policy, &view, &limits);
                    if round.is_multiple_of(2)
                        && let Some((reviewer, request)) = self
                            .reviewer
                            .as_mut()
                            .zip(self.planner.review_request(&view))
                    {
                        self.planner.heed(reviewer.review(request, &limits));
                    }
                    self.view = Some(view);
                    let plan = Some(Box::new(plan));
                    self.inputs.push_back(Input::PolicyAnswer { round, plan });
                }
                Effect::SendAgent { session, directive } => self.obey(session, &directive),
                Effect::Read(read) => self.carry_out(Vec::from_iter(
                    read.answer().map(|answer| read.origin.reply(answer)),
                )),
                Effect::Reply { id, response } => {
                    self.replies.insert(id, response);
                }
                Effect::Stopped(reason) => panic!("the replica stopped: {reason}"),
                _ => {}
            }
        }
    }

    /// Tasks run at once, and end as soon as they are asked to stop. They save on their own schedule.
    fn obey(&mut self, session: u64, directive: &Directive) {
        let tasks = self.running.entry(session).or_default();
        let mut events = Vec::new();
        for launch in &directive.launch {
            let training = Training {
                workers: launch.world_size,
                ..Training::default()
            };
            if tasks.insert(launch.key, training).is_none() {
                let since_ms = self.now_ms;
                let running = TaskInventory::Running { since_ms };
                events.push(TaskEvent::State(launch.key, running));
            }
        }

        let stopped = directive.stop.iter().map(|stop| (stop.job, stop.through));
        for (job, through) in stopped {
            let is_over = |key: &TaskKey| key.job == job && key.epoch <= through;
            for (key, _) in tasks.extract_if(.., |key, _| is_over(key)) {
                events.push(TaskEvent::State(key, stopped_at(self.now_ms)));
            }
        }
        // An empty report asks for an answer.
        if !events.is_empty() {
            self.tell(session, events);
        }
    }

    fn tell(&mut self, session: u64, events: Vec<TaskEvent>) {
        let report = AgentReport {
            full_inventory: false,
            events,
        };
        self.inputs
            .push_back(Input::AgentReport { session, report });
    }

    /// Every task trains for the time between two reports: 1 ms for each sample, and 10 ms to synchronise.
    fn train(&mut self) {
        for session in self.running.keys().copied().collect::<Vec<_>>() {
            let tasks = self.running.get_mut(&session).expect("it was just there");
            let mut events = Vec::new();
            for (key, training) in &mut *tasks {
                let own = u64::from(BATCH / training.workers.max(1));
                let synchronise_ms = if training.workers > 1 { 10 } else { 0 };
                let step_ms = own + synchronise_ms;
                training.busy_ms += REPORT_MS;
                let steps = training.busy_ms / step_ms - training.step;
                training.step += steps;
                training.times.total_us += steps * step_ms * 1_000;
                training.times.compute_us += steps * own * 1_000;
                training.times.samples += steps * own;
                let progress = TaskProgress {
                    step: training.step,
                    samples: training.step * u64::from(BATCH),
                    times: Some(training.times),
                    batch: Some(BatchReport {
                        local: BATCH / training.workers.max(1),
                        ..BatchReport::default()
                    }),
                    ..TaskProgress::default()
                };
                let key = *key;
                events.push(TaskEvent::Progress { key, progress });
            }
            if !self.reports {
                events.clear();
            }
            let first = tasks.iter().filter(|(key, _)| key.rank == Rank(0));
            let record = |(key, training): (&TaskKey, &Training)| TaskEvent::CheckpointVerified {
                job: key.job,
                record: CheckpointRecord {
                    epoch: key.epoch,
                    step: training.step,
                    path: "/checkpoints".into(),
                    bytes: 1,
                    manifest_sha256: "ab".repeat(32),
                    save_ms: 1,
                },
                trains_on: false,
            };
            events.extend(first.filter(|_| self.saves).map(record));
            let hot = self.hot.iter().filter(|(node, _)| *node == session);
            let digests = hot.map(|(_, gpu)| GpuDigest {
                gpu: *gpu,
                at_ms: self.now_ms,
                condition: GpuCondition::Answering,
                sm_mhz: Some(792),
                max_sm_mhz: Some(1_980),
                throttle: Some(HOT),
                ..GpuDigest::default()
            });
            let digests: Vec<GpuDigest> = digests.collect();
            if !digests.is_empty() {
                events.push(TaskEvent::Gpu(GpuEvent::Digests(digests)));
            }
            self.tell(session, events);
        }
    }

    pub(crate) fn ask(&mut self, request: Request) -> Response {
        self.calls += 1;
        let id = self.calls;
        self.inputs.push_back(Input::Request { id, request });
        self.run(200);
        self.replies.remove(&id).expect("an answer")
    }

    pub(crate) fn submit(&mut self, spec: JobSpec) -> JobId {
        self.calls += 1;
        let key = u128::from(self.now_ms) << 80 | 7 << 76 | 2 << 62 | u128::from(self.calls);
        let spec = Arc::new(spec);
        match self.ask(Request::Submit { key, spec }) {
            Response::Submitted { job, .. } => job,
            other => panic!("{other:?}"),
        }
    }

    /// Workers that a job has now.
    pub(crate) fn workers(&self, job: JobId) -> usize {
        let record = self.replica.state().job(job).expect("it is not over");
        record.attempt.as_ref().map_or(0, |a| a.tasks.len())
    }
}

fn stopped_at(at_ms: u64) -> TaskInventory {
    TaskInventory::Ended(TaskExit {
        code: 143,
        at_ms,
        reason: String::new(),
        node_fault: false,
        usage: None,
    })
}

fn node(number: u64, gpus: u16) -> NodeSpec {
    let gpu = |gpu: u16| GpuInfo {
        uuid: format!("{number}-{gpu}"),
        model: "a100".into(),
        mem_bytes: 40 << 30,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        name: format!("n{number}"),
        address: "127.0.0.1".into(),
        millicpu: 64_000,
        mem_bytes: 512 << 30,
        gpus: (0..gpus).map(gpu).collect(),
        port_first: 20_000,
        port_count: 100,
        labels: [("disk".into(), "nvme".into())].into(),
        ..NodeSpec::default()
    }
}

/// A gang of so many workers with a GPU each.
pub(crate) fn gang(name: &str, min_workers: u32, max_workers: u32) -> JobSpec {
    let group = GroupSpec {
        name: "worker".into(),
        command: vec!["train".into()],
        min_workers,
        max_workers,
        gang: true,
        resources: Resources {
            milligpu: 1_000,
            ..Resources::default()
        },
        node_labels: BTreeMap::new(),
        ..GroupSpec::default()
    };
    JobSpec {
        name: name.into(),
        user: "ann".into(),
        borrow: (min_workers < max_workers).then_some(true),
        groups: vec![group],
        ..JobSpec::default()
    }
}
