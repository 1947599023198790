//! A single master in virtual time, with a reliable disk and simulated agents whose jobs train and report progress.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use berth_agent_protocol::{AgentReport, Directive, MAX_TASKS, TaskEvent};
use berth_api::{Request, Response};
use berth_planner::policy::Policy;
use berth_planner::{BackgroundPlanner, ClusterSnapshot, PlanLimits, Planner};
use berth_replica::{Bootstrap, Effect, Input, Replica, ReplicaConfig};
use berth_types::{
    BatchSizeReport, GpuCondition, GpuDigest, GpuEvent, JobId, JobSpec, MasterId, MasterInfo,
    NodeSpec, Rank, StepTimes, TaskInventory, TaskKey, TaskProgress,
};

const REPORT_INTERVAL_MS: u64 = 1_000;
/// Samples per step, over all workers.
const GLOBAL_BATCH: u32 = 512;
/// `nvmlClocksEventReasonHwThermalSlowdown`.
const THERMAL_THROTTLE: u64 = 0x40;

pub(crate) struct TestMaster {
    pub(crate) replica: Replica,
    pub(crate) now_ms: u64,
    pub(crate) last_snapshot: Option<Box<ClusterSnapshot>>,
    policy: Box<dyn Policy>,
    planner: Planner,
    background: Option<BackgroundPlanner>,
    inputs: VecDeque<Input>,
    replies: BTreeMap<u64, Response>,
    last_request_id: u64,
    /// Running tasks, by agent session. Sessions are numbered from 1, in the order of the nodes.
    running: BTreeMap<u64, BTreeMap<TaskKey, TaskTraining>>,
    pub(crate) reports_progress: bool,
    pub(crate) writes_checkpoints: bool,
    /// `(session, GPU index)` of the GPUs that are thermally throttled to 40 % of their clock.
    pub(crate) hot_gpus: Vec<(u64, u16)>,
}

/// A simulated task's progress since its launch.
#[derive(Clone, Copy, Debug, Default)]
struct TaskTraining {
    workers: u32,
    busy_ms: u64,
    step: u64,
    times: StepTimes,
}

impl TaskTraining {
    /// Trains for one report interval. A step takes 1 ms per sample, plus 10 ms to synchronise.
    fn advance(&mut self) -> TaskProgress {
        let local_batch = GLOBAL_BATCH / self.workers.max(1);
        let samples = u64::from(local_batch);
        let synchronise_ms = if self.workers > 1 { 10 } else { 0 };
        let step_ms = samples + synchronise_ms;
        self.busy_ms += REPORT_INTERVAL_MS;
        let steps = self.busy_ms / step_ms - self.step;
        self.step += steps;
        self.times.total_us += steps * step_ms * 1_000;
        self.times.compute_us += steps * samples * 1_000;
        self.times.samples += steps * samples;
        TaskProgress {
            step: self.step,
            samples: self.step * u64::from(GLOBAL_BATCH),
            times: Some(self.times),
            batch: Some(BatchSizeReport {
                local: local_batch,
                ..BatchSizeReport::default()
            }),
            ..TaskProgress::default()
        }
    }

    fn checkpoint(&self, key: TaskKey) -> TaskEvent {
        TaskEvent::CheckpointVerified {
            job: key.job,
            record: berth_fixtures::checkpoint(key.epoch, self.step, "/checkpoints"),
            trains_on: false,
        }
    }
}

impl TestMaster {
    /// `nodes` holds each node's GPU count.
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
        let (replica, effects) =
            Replica::new(config, Default::default()).expect("an empty disk is valid");
        let mut master = Self {
            replica,
            now_ms: 1_700_000_000_000,
            last_snapshot: None,
            policy,
            planner: Planner::new(),
            background: None,
            inputs: VecDeque::new(),
            replies: BTreeMap::new(),
            last_request_id: 0,
            running: BTreeMap::new(),
            reports_progress: true,
            writes_checkpoints: true,
            hot_gpus: Vec::new(),
        };
        master.apply_effects(effects);
        // Give the master time to elect itself.
        master.advance(2_000);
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
                max_tasks: MAX_TASKS,
                machine: 0,
            });
        }
        master.advance(1_000);
        master
    }

    /// Plans as on a large cluster: `policy`, a second instance, runs a background pass after every other round.
    pub(crate) fn with_background_passes(self, policy: Box<dyn Policy>) -> Self {
        Self {
            planner: crate::large_cluster_planner().audited(true),
            background: Some(BackgroundPlanner::new(policy)),
            ..self
        }
    }

    pub(crate) fn advance(&mut self, ms: u64) {
        const TICK_MS: u64 = 20;
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            if self.now_ms.is_multiple_of(REPORT_INTERVAL_MS) {
                self.train();
            }
            self.inputs.push_back(Input::Tick);
            while let Some(input) = self.inputs.pop_front() {
                let mut effects = Vec::new();
                self.replica.step(self.now_ms, input, &mut effects);
                self.apply_effects(effects);
            }
        }
    }

    fn apply_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Persist(batch) => self.inputs.push_back(Input::Persisted(batch.number)),
                Effect::AskPolicy { round, view } => {
                    let limits = PlanLimits::default();
                    let plan = self.planner.decide(&mut *self.policy, &view, &limits);
                    if round.is_multiple_of(2)
                        && let Some(request) = self.planner.background_request(&view)
                        && let Some(background) = &mut self.background
                    {
                        self.planner
                            .accept_background_result(background.run_pass(request, &limits));
                    }
                    self.last_snapshot = Some(view);
                    let plan = Some(Box::new(plan));
                    self.inputs.push_back(Input::PolicyAnswer { round, plan });
                }
                Effect::SendAgent { session, directive } => {
                    self.apply_directive(session, &directive)
                }
                Effect::Read(read) => {
                    if let Ok(response) = read.answer() {
                        self.apply_effects(vec![read.origin.reply(response)]);
                    }
                }
                Effect::Reply { id, response } => {
                    self.replies.insert(id, response);
                }
                Effect::Stopped(reason) => panic!("the replica stopped: {reason}"),
                _ => {}
            }
        }
    }

    /// Starts and stops tasks instantly. Checkpoint requests are ignored, since tasks checkpoint on their own schedule.
    fn apply_directive(&mut self, session: u64, directive: &Directive) {
        let tasks = self.running.entry(session).or_default();
        let mut events = Vec::new();
        for launch in &directive.launch {
            let training = TaskTraining {
                workers: launch.world_size,
                ..TaskTraining::default()
            };
            if tasks.insert(launch.key, training).is_none() {
                let since_ms = self.now_ms;
                let running = TaskInventory::Running { since_ms };
                events.push(TaskEvent::State(launch.key, running));
            }
        }

        for stop in &directive.stop {
            let is_stopped = |key: &TaskKey| key.job == stop.job && key.epoch <= stop.through;
            for (key, _) in tasks.extract_if(.., |key, _| is_stopped(key)) {
                events.push(TaskEvent::State(key, stopped_at(self.now_ms)));
            }
        }
        // An empty report would trigger another directive.
        if !events.is_empty() {
            self.report(session, events);
        }
    }

    fn report(&mut self, session: u64, events: Vec<TaskEvent>) {
        let report = AgentReport {
            full_inventory: false,
            events,
        };
        self.inputs
            .push_back(Input::AgentReport { session, report });
    }

    /// Advances every task by one report interval, and sends each agent's report.
    fn train(&mut self) {
        for session in self.running.keys().copied().collect::<Vec<_>>() {
            let tasks = self.running.get_mut(&session).expect("the session exists");
            let mut events = Vec::new();
            for (&key, training) in tasks.iter_mut() {
                let progress = training.advance();
                if self.reports_progress {
                    events.push(TaskEvent::Progress { key, progress });
                }
            }
            for (&key, training) in tasks.iter() {
                if self.writes_checkpoints && key.rank == Rank(0) {
                    events.push(training.checkpoint(key));
                }
            }

            let hot_gpus = self.hot_gpus.iter().filter(|(node, _)| *node == session);
            let digests = hot_gpus.map(|(_, gpu)| GpuDigest {
                gpu: *gpu,
                at_ms: self.now_ms,
                condition: GpuCondition::Answering,
                sm_mhz: Some(792),
                max_sm_mhz: Some(1_980),
                throttle: Some(THERMAL_THROTTLE),
                ..GpuDigest::default()
            });
            let digests: Vec<GpuDigest> = digests.collect();
            if !digests.is_empty() {
                events.push(TaskEvent::Gpu(GpuEvent::Digests(digests)));
            }
            self.report(session, events);
        }
    }

    /// Sends a request, and advances the clock far enough for the reply.
    pub(crate) fn call(&mut self, request: Request) -> Response {
        self.last_request_id += 1;
        let id = self.last_request_id;
        self.inputs.push_back(Input::Request { id, request });
        self.advance(200);
        self.replies.remove(&id).expect("the master has replied")
    }

    pub(crate) fn submit(&mut self, spec: JobSpec) -> JobId {
        self.last_request_id += 1;
        let key = berth_fixtures::uuid_v7(self.now_ms, self.last_request_id);
        let spec = Arc::new(spec);
        match self.call(Request::Submit { key, spec }) {
            Response::Submitted { job, .. } => job,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn workers(&self, job: JobId) -> usize {
        let attempt = self.replica.state().jobs[&job].attempt.as_ref();
        attempt.map_or(0, |attempt| attempt.tasks.len())
    }
}

fn stopped_at(at_ms: u64) -> TaskInventory {
    TaskInventory::Ended(berth_fixtures::exit(berth_fixtures::SIGTERM_EXIT, at_ms))
}

fn node(number: u64, gpus: u16) -> NodeSpec {
    NodeSpec {
        gpus: berth_fixtures::linked_gpus(&number.to_string(), gpus, "a100", 40 << 30),
        labels: [("disk".into(), "nvme".into())].into(),
        ..berth_fixtures::node(&format!("n{number}"), 0, "")
    }
}

/// A gang with one GPU per worker.
pub(crate) fn gang(name: &str, min_workers: u32, max_workers: u32) -> JobSpec {
    let mut spec = berth_fixtures::job(min_workers, 1_000);
    spec.name = name.into();
    spec.borrow = (min_workers < max_workers).then_some(true);
    spec.groups[0].max_workers = max_workers;
    spec
}
