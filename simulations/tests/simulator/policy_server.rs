//! Tests the policy server. An external simulator that calls it over gRPC must get the same schedule as the workload
//! simulator, invalid requests must name their field, and the plan for any valid request must apply.

use std::sync::Arc;

use berth_api::planning::{MAX_TIME_MS, PlanningRequest};
use berth_baselines::NAMES;
use berth_planner::{Plan, PlanLimits};
use berth_proto::{from_status, v1};
use berth_sim::policy_server::serve::serve;
use berth_sim::policy_server::sessions::PolicySessions;
use berth_sim::policy_server::view::build_snapshot;
use berth_state::apply::{CommandResult, apply};
use berth_state::command::ProposalTag;
use berth_state::{Command, LogEntry};
use berth_types::{GpuInfo, JobSpec, NodeSpec};
use berth_world::workload_sim::{
    JobTruth, RecordedEnd, RecordedRun, SimCluster, SimSettings, TimelineSpan, TraceJob,
    WorkloadTrace,
};
use proptest::prelude::*;
use tokio::net::TcpListener;
use tonic::transport::Channel;
use v1::policy_client::PolicyClient;

use crate::support::{gpu_workers, simulate};

type Client = PolicyClient<Channel>;

/// Starts a server on a free port. The server ends with the test.
async fn start_server(policy: &str) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("the listener is bound");
    let sessions = PolicySessions::new(policy).expect("a known policy");
    tokio::spawn(serve(listener, sessions, std::future::pending()));
    let channel = berth_proto::connect(&address.to_string()).expect("an address");
    PolicyClient::new(channel)
}

fn node(name: &str, gpus: usize) -> NodeSpec {
    let gpu = |index| GpuInfo {
        uuid: format!("{name}-{index}"),
        model: "a100".to_owned(),
        mem_bytes: 40 << 30,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        name: name.to_owned(),
        gpus: (0..gpus).map(gpu).collect(),
        ..NodeSpec::default()
    }
}

fn job(number: usize, gpus: u32, seconds: u64) -> JobSpec {
    JobSpec {
        name: format!("job-{number}"),
        user: "ada".to_owned(),
        groups: vec![gpu_workers(gpus, gpus)].into(),
        expected_ms: seconds * 1000,
        ..JobSpec::default()
    }
}

/// Arrival time in seconds, GPUs and run time in seconds.
const JOBS: [(u64, u32, u64); 12] = [
    (0, 3, 500),
    (1, 8, 300),
    (2, 1, 40),
    (2, 2, 900),
    (30, 4, 60),
    (45, 6, 200),
    (90, 1, 700),
    (100, 4, 10),
    (300, 2, 333),
    (301, 7, 50),
    (302, 1, 5),
    (600, 8, 80),
];

fn setting() -> SimSettings {
    let nodes = ["n1", "n2", "n3"].map(|name| node(name, 4)).to_vec();
    let cluster = SimCluster {
        nodes,
        ..SimCluster::default()
    };
    let jobs = JOBS.iter().enumerate();
    let jobs = jobs.map(|(index, &(at_s, gpus, seconds))| TraceJob {
        key: index.to_string(),
        submit_ms: at_s * 1000,
        spec: Arc::new(job(index, gpus, seconds)),
        truth: JobTruth::Rigid(RecordedRun {
            run_ms: seconds * 1000,
            end: RecordedEnd::Completed,
        }),
    });
    let trace = WorkloadTrace {
        jobs: jobs.collect(),
        ..WorkloadTrace::default()
    };
    let mut setting = SimSettings::new(Arc::new(cluster), Arc::new(trace));
    setting.timeline = true;
    setting
}

/// A period in which a job holds a GPU.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GpuSpan {
    job_index: usize,
    start_ms: u64,
    end_ms: u64,
    node_id: u32,
    gpu: u32,
}

/// Sorted, so that timelines can be compared.
type GpuTimeline = Vec<GpuSpan>;

fn reference_timeline(policy: &str) -> GpuTimeline {
    let outcome = simulate(&setting(), policy);
    assert_eq!(outcome.unfinished, 0);
    let span = |span: &TimelineSpan| GpuSpan {
        job_index: span.job,
        start_ms: span.start_ms,
        end_ms: span.end_ms,
        // The timeline has node indices, and ids start at 1.
        node_id: span.node as u32 + 1,
        gpu: span.gpu.into(),
    };
    let mut timeline: GpuTimeline = outcome.timeline.iter().map(span).collect();
    timeline.sort_unstable();
    timeline
}

/// A simulator that uses only Berth's gRPC messages.
struct ExternalSimulator {
    client: Client,
    policy: String,
    now_ms: u64,
    /// The fixed nodes, and the running and pending jobs.
    request: v1::ProposeRequest,
    /// The number of [`JOBS`] submitted so far. A job's id is its index plus one.
    arrived: usize,
    timeline: GpuTimeline,
}

impl ExternalSimulator {
    fn new(client: Client, policy: &str) -> Self {
        let cluster = setting().cluster;
        let nodes = (1..).zip(&cluster.nodes).map(|(id, spec)| v1::KnownNode {
            id,
            spec: Some(spec.into()),
            draining: false,
        });
        Self {
            client,
            policy: policy.to_owned(),
            now_ms: 0,
            request: v1::ProposeRequest {
                session: "simulation".to_owned(),
                policy: policy.to_owned(),
                nodes: nodes.collect(),
                ..v1::ProposeRequest::default()
            },
            arrived: 0,
            timeline: Vec::new(),
        }
    }

    async fn run(mut self) -> GpuTimeline {
        let mut wake_ms = None;
        while self.arrived < JOBS.len() || !self.request.jobs.is_empty() {
            let arrival_ms = JOBS.get(self.arrived).map(|&(at_s, ..)| at_s * 1000);
            let first_end_ms = self.request.jobs.iter().filter_map(end_ms).min();
            let events = [first_end_ms, arrival_ms, wake_ms];
            let next_ms = events.into_iter().flatten().min();
            self.now_ms = next_ms.unwrap_or_else(|| panic!("{}: jobs starve", self.policy));
            self.remove_ended_jobs();
            self.add_arrivals();
            wake_ms = self.run_rounds().await;
        }
        self.timeline.sort_unstable();
        self.timeline
    }

    fn remove_ended_jobs(&mut self) {
        for job in std::mem::take(&mut self.request.jobs) {
            if end_ms(&job) == Some(self.now_ms) {
                self.record_spans(&job);
            } else {
                self.request.jobs.push(job);
            }
        }
    }

    fn add_arrivals(&mut self) {
        while let Some(&(at_s, gpus, seconds)) = JOBS.get(self.arrived)
            && at_s * 1000 == self.now_ms
        {
            self.request.jobs.push(v1::KnownJob {
                id: self.arrived as u64 + 1,
                spec: Some((&job(self.arrived, gpus, seconds)).into()),
                submitted_ms: self.now_ms,
                ..v1::KnownJob::default()
            });
            self.arrived += 1;
        }
    }

    /// Requests and applies plans until none needs another round. Returns the next wake-up time.
    async fn run_rounds(&mut self) -> Option<u64> {
        while self.request.jobs.iter().any(|job| job.tasks.is_empty()) {
            self.request.now_ms = self.now_ms;
            let response = self.client.propose(self.request.clone()).await;
            let plan = response.expect("the snapshot is valid").into_inner();
            for bundle in plan.bundles {
                for stop in bundle.stops {
                    self.stop(stop.job);
                }
                for start in bundle.starts {
                    self.start(start);
                }
            }
            if !plan.again {
                return plan.wake_ms;
            }
        }
        None
    }

    fn job(&mut self, id: u64) -> &mut v1::KnownJob {
        let mut jobs = self.request.jobs.iter_mut();
        jobs.find(|job| job.id == id).expect("the job exists")
    }

    fn start(&mut self, start: v1::PlannedStart) {
        let now_ms = self.now_ms;
        let job = self.job(start.job);
        assert!(job.tasks.is_empty(), "the job is already running");
        job.tasks = start.tasks;
        job.since_ms = Some(now_ms);
    }

    fn stop(&mut self, id: u64) {
        let now_ms = self.now_ms;
        let stopped = self.job(id).clone();
        self.record_spans(&stopped);
        let job = self.job(id);
        job.ran_ms += now_ms - stopped.since_ms.expect("the job has started");
        job.tasks = Vec::new();
        job.since_ms = Some(now_ms);
    }

    /// Adds the job's current allocation to the timeline.
    fn record_spans(&mut self, job: &v1::KnownJob) {
        let since_ms = job.since_ms.expect("the job has started");
        for task in &job.tasks {
            for share in &task.gpus {
                self.timeline.push(GpuSpan {
                    job_index: job.id as usize - 1,
                    start_ms: since_ms,
                    end_ms: self.now_ms,
                    node_id: task.node,
                    gpu: share.gpu,
                });
            }
        }
    }
}

/// Returns `None` for a pending job.
fn end_ms(job: &v1::KnownJob) -> Option<u64> {
    let (.., seconds) = JOBS[job.id as usize - 1];
    let left_ms = seconds * 1000 - job.ran_ms;
    (!job.tasks.is_empty()).then(|| job.since_ms.unwrap_or_default() + left_ms)
}

#[tokio::test(flavor = "multi_thread")]
async fn external_simulator_reproduces_workload_simulator_schedule() {
    let client = start_server("fifo").await;
    let mut timelines = Vec::new();
    for policy in ["fifo", "srtf", "srtf:preempt=yes", "las:queues=100", "fgd"] {
        let timeline = ExternalSimulator::new(client.clone(), policy).run().await;
        assert_eq!(timeline, reference_timeline(policy), "{policy}");
        timelines.push(timeline);
    }
    let [fifo, srtf, preemptive_srtf, las, _] = &timelines[..] else {
        panic!("expected a timeline for each policy")
    };
    assert_ne!(fifo, srtf, "the workload must tell policies apart");
    // An eviction splits a job's spans, and `fifo` evicts nothing.
    assert!(preemptive_srtf.len() > fifo.len() && las.len() > fifo.len());
}

/// Two nodes of two GPUs, with one running and one pending job.
fn small_request() -> v1::ProposeRequest {
    let nodes = (1..).zip(["n1", "n2"]).map(|(id, name)| v1::KnownNode {
        id,
        spec: Some((&node(name, 2)).into()),
        draining: false,
    });
    let task = v1::TaskPlacement {
        rank: 0,
        group: 0,
        node: 1,
        gpus: vec![v1::GpuShare {
            gpu: 1,
            milligpu: 1000,
        }],
        slice_milligpu: 0,
    };
    let job = |id, gpus, tasks| v1::KnownJob {
        id,
        spec: Some((&job(0, gpus, 60)).into()),
        tasks,
        ..v1::KnownJob::default()
    };
    v1::ProposeRequest {
        now_ms: 1000,
        nodes: nodes.collect(),
        jobs: vec![job(1, 1, vec![task]), job(2, 2, Vec::new())],
        ..v1::ProposeRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_policy_starts_the_pending_job() {
    let mut client = start_server("sia").await;
    for policy in NAMES {
        let request = v1::ProposeRequest {
            policy: policy.to_owned(),
            ..small_request()
        };
        let plan = client.propose(request).await.expect(policy).into_inner();
        let starts: Vec<u64> = plan
            .bundles
            .iter()
            .flat_map(|bundle| &bundle.starts)
            .map(|start| start.job)
            .collect();
        assert_eq!(starts, [2], "{policy}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_session_keeps_its_own_policy_state_and_clock() {
    let mut client = start_server("sia").await;
    let mut request = v1::ProposeRequest {
        session: "a".to_owned(),
        ..small_request()
    };
    let mut propose = async |request: &v1::ProposeRequest| {
        let response = client.propose(request.clone()).await;
        response.map(|plan| plan.into_inner())
    };
    let first = propose(&request).await.unwrap();
    assert_eq!((first.round, first.bundles.len()), (1, 1));
    // Sia decides once a minute.
    request.now_ms = 2000;
    let second = propose(&request).await.unwrap();
    assert_eq!((second.round, second.bundles.len()), (2, 0));
    assert_eq!(second.wake_ms, Some(61_000));

    // An earlier time is an error in the same session, but not in a new one.
    request.now_ms = 1999;
    let error = from_status(&propose(&request).await.expect_err("time ran backwards"));
    let (field, ..) = &error.fields[0];
    assert_eq!(field, "now_ms");
    request.session = "b".to_owned();
    let other = propose(&request).await.expect("another session");
    assert_eq!((other.round, other.bundles.len()), (1, 1));
}

fn first_spec(request: &mut v1::ProposeRequest) -> &mut v1::JobSpec {
    request.jobs[0].spec.as_mut().expect("the job has a spec")
}

/// The field that the error must name, and a mutation that invalidates it.
type InvalidCase = (&'static str, fn(&mut v1::ProposeRequest));

const INVALID_CASES: &[InvalidCase] = &[
    ("policy", |r| r.policy = "fifi".into()),
    // A caller must not make the server read files.
    ("policy", |r| {
        r.policy = "learned:artifact=/etc/passwd".into()
    }),
    ("session", |r| r.session = "a".repeat(1 << 20)),
    ("policy", |r| r.policy = "a".repeat(1 << 20)),
    ("jobs[1].id", |r| r.jobs = vec![r.jobs[1].clone(); 1_000]),
    ("jobs[0].spec.env", |r| {
        first_spec(r).work_dir = "a".repeat(1 << 20);
    }),
    ("jobs[0].spec.groups[0].resources.milligpu", |r| {
        let resources = first_spec(r).groups[0].resources.as_mut();
        resources.expect("the group has resources").milligpu = 1500;
    }),
    ("now_ms", |r| r.now_ms = u64::MAX),
    ("jobs[1].ran_ms", |r| r.jobs[1].ran_ms = u64::MAX),
    ("nodes[1].id", |r| r.nodes[1].id = 1),
    ("nodes[0].id", |r| r.nodes[0].id = 0),
    ("nodes[0].spec", |r| r.nodes[0].spec = None),
    ("nodes[1].spec.name", |r| {
        r.nodes[1].spec = r.nodes[0].spec.clone();
    }),
    ("jobs[1].id", |r| r.jobs[1].id = 1),
    ("jobs[1].spec", |r| r.jobs[1].spec = None),
    ("jobs[1].spec.groups", |r| {
        r.jobs[1].spec = Some(v1::JobSpec::default());
    }),
    ("jobs[0].submitted_ms", |r| {
        r.jobs[0].submitted_ms = 1001;
        r.jobs[0].since_ms = Some(0);
    }),
    ("jobs[0].since_ms", |r| r.jobs[0].since_ms = Some(1001)),
    ("jobs[0].tasks[0]", |r| r.jobs[0].tasks[0].rank = 1),
    ("jobs[0].tasks[0]", |r| r.jobs[0].tasks[0].group = 1),
    ("jobs[0].tasks[0].group", |r| {
        r.jobs[0].tasks[0].group = 1 << 16
    }),
    ("jobs[0].tasks[0].node", |r| r.jobs[0].tasks[0].node = 3),
    ("jobs[0].tasks[0].gpus", |r| r.jobs[0].tasks[0].gpus.clear()),
    ("jobs[0].tasks[0].gpus", |r| {
        r.jobs[0].tasks[0].gpus[0].milligpu = 500;
    }),
    ("jobs[0].tasks[0].gpus[0]", |r| {
        r.jobs[0].tasks[0].gpus[0].gpu = 2;
    }),
    ("jobs[1].tasks", |r| {
        r.jobs[1].tasks = r.jobs[0].tasks.clone()
    }),
    ("jobs[1].tasks[0].gpus[0]", |r| {
        r.jobs[1].spec = r.jobs[0].spec.clone();
        r.jobs[1].tasks = r.jobs[0].tasks.clone();
    }),
    ("jobs[0].tasks[0].node", |r| {
        let resources = first_spec(r).groups[0].resources.as_mut();
        resources.expect("the group has resources").mem_bytes = 1;
    }),
    ("jobs[0].work_left", |r| r.jobs[0].work_left = Some(1.0)),
    ("jobs[0].speeds[0].per_s", |r| {
        r.jobs[0].speeds = vec![v1::KnownSpeed {
            workers: 1,
            per_s: f64::NAN,
            ..v1::KnownSpeed::default()
        }];
    }),
    ("queues[0].name", |r| r.queues = vec![v1::Queue::default()]),
];

#[tokio::test(flavor = "multi_thread")]
async fn invalid_snapshot_error_names_the_field() {
    let mut client = start_server("fifo").await;
    for (row, (field, corrupt)) in INVALID_CASES.iter().enumerate() {
        let mut request = small_request();
        corrupt(&mut request);
        let status = client.propose(request).await.expect_err(field);
        let error = from_status(&status);
        assert_eq!(status.code(), tonic::Code::InvalidArgument, "{error:?}");
        let (path, problem, hint) = &error.fields[0];
        assert_eq!(path, field, "row {row}: {error:?}");
        assert!(!problem.is_empty() && !hint.is_empty(), "{error:?}");
    }
}

/// Invariants about facts that callers do not send and plans do not need: gang ports, finished jobs, and how queues
/// came to exceed their limits.
const IGNORED_VIOLATIONS: [&str; 3] = ["PORT_MISSING", "JOBS_CONSERVED", "QUEUE_LIMIT"];

/// Plans as the server does, and checks that the state machine accepts the plan.
fn decide(request: &v1::ProposeRequest, policy: &str) -> Plan {
    let query = PlanningRequest::try_from(request.clone()).expect("the request is well-formed");
    assert_eq!(query.validation_errors(), []);
    let round = 1;
    let mut view = build_snapshot(query, round);
    let violations = view.state.check().err().unwrap_or_default();
    let violations: Vec<_> = violations
        .iter()
        .filter(|violation| !IGNORED_VIOLATIONS.contains(&violation.code))
        .collect();
    assert!(violations.is_empty(), "{violations:?}");

    let mut instance = berth_baselines::by_name(policy).expect("the policy exists");
    let plan = berth_planner::decide(&mut *instance, &view, &PlanLimits::default());
    let entry = LogEntry {
        tag: ProposalTag::default(),
        stamp_ms: view.now_ms,
        commands: vec![Command::ApplyPlan {
            plan: 1,
            bundles: plan.bundles.clone(),
        }],
    };
    let applied = apply(&mut view.state, 1, &entry);
    let accepted = CommandResult::Bundles(vec![Ok(()); plan.bundles.len()]);
    assert_eq!(applied.results, [accepted], "{policy}");
    plan
}

prop_compose! {
    fn any_job()(
        (workers, extra_workers) in (1u32..4, 0u32..3),
        milligpu in prop::sample::select(vec![0u32, 250, 1000, 2000]),
        (ran, restarts, delay) in (0u64..3, 0u32..3, 0u64..2),
        has_speeds in any::<bool>(),
        work_left in prop::option::of(0.0..100.0f64),
        priority in -1i32..2,
        in_custom_queue in any::<bool>(),
    ) -> v1::KnownJob {
        let mut spec = job(0, workers, 60);
        spec.groups[0].max_workers += extra_workers;
        spec.groups[0].resources.milligpu = milligpu;
        spec.priority = priority;
        spec.start_now = ran == 0 && in_custom_queue && has_speeds;
        spec.queue = if in_custom_queue { "mine" } else { "default" }.to_owned();
        let speed = |workers| v1::KnownSpeed {
            workers,
            per_s: f64::from(workers).sqrt(),
            ..v1::KnownSpeed::default()
        };
        v1::KnownJob {
            spec: Some((&spec).into()),
            ran_ms: ran * 10_000,
            restarts,
            restart_ms: u64::from(restarts) * 5_000,
            not_before_ms: delay * 200_000,
            speeds: if has_speeds { vec![speed(1), speed(4)] } else { Vec::new() },
            work_left: if has_speeds { work_left } else { None },
            ..v1::KnownJob::default()
        }
    }
}

fn any_snapshot() -> impl Strategy<Value = v1::ProposeRequest> {
    let nodes = prop::collection::vec((0usize..5, any::<bool>()), 1..4);
    let jobs = prop::collection::vec(any_job(), 0..8);
    (nodes, jobs, prop::option::of(0u64..6)).prop_map(|(nodes, mut jobs, limit)| {
        let to_node = |(id, (gpus, draining))| v1::KnownNode {
            id,
            spec: Some((&node(&format!("n{id}"), gpus)).into()),
            draining,
        };
        for (id, job) in (1..).zip(&mut jobs) {
            job.id = id;
        }
        let queue = |gpus| v1::Queue {
            name: "mine".to_owned(),
            limit_milligpu: Some(gpus * 1000),
            ..v1::Queue::default()
        };
        v1::ProposeRequest {
            now_ms: 100_000,
            nodes: (1..).zip(nodes).map(to_node).collect(),
            jobs,
            queues: limit.map(queue).into_iter().collect(),
            ..v1::ProposeRequest::default()
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Includes jobs that already run on draining nodes or above a new queue limit.
    #[test]
    fn plans_for_valid_snapshots_always_apply(snapshot in any_snapshot()) {
        // Place jobs while nothing drains and no queue has a limit, and then restore both.
        let mut before = snapshot.clone();
        before.queues.clear();
        before.nodes.iter_mut().for_each(|node| node.draining = false);
        let starts = decide(&before, "fifo").bundles.into_iter().flat_map(|b| b.starts);
        let mut busy = snapshot;
        // Every third job stays pending.
        for start in starts.filter(|start| start.job.0 % 3 > 0) {
            let job = &mut busy.jobs[start.job.0 as usize - 1];
            job.tasks = start.placements.iter().map(Into::into).collect();
            job.since_ms = Some(90_000);
        }
        for policy in NAMES.into_iter().chain(["fifo:preempt=yes", "srtf:preempt=yes"]) {
            decide(&busy, policy);
        }
    }
}

fn boundary_value() -> impl Strategy<Value = u64> {
    prop::sample::select(vec![0, 1, 1000, u64::from(u32::MAX), MAX_TIME_MS, u64::MAX])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn boundary_values_are_rejected_or_planned(
        now_ms in boundary_value(),
        values in prop::array::uniform12(boundary_value()),
        job_index in 0usize..2,
    ) {
        let [
            expected_ms, time_limit_ms, priority, submitted_ms, since_ms, not_before_ms,
            ran_ms, restart_ms, restarts, workers, per_s, work_left,
        ] = values;
        let mut request = small_request();
        request.now_ms = now_ms;
        let job = &mut request.jobs[job_index];
        let spec = job.spec.as_mut().unwrap();
        spec.expected_ms = expected_ms;
        spec.time_limit_ms = time_limit_ms;
        spec.priority = priority as i32;
        job.submitted_ms = submitted_ms;
        job.since_ms = Some(since_ms);
        job.not_before_ms = not_before_ms;
        job.ran_ms = ran_ms;
        job.restart_ms = restart_ms;
        job.restarts = restarts as u32;
        job.speeds = vec![v1::KnownSpeed {
            workers: workers.max(1) as u32,
            per_s: per_s.max(1) as f64,
            ..v1::KnownSpeed::default()
        }];
        job.work_left = Some(work_left as f64);
        let query = PlanningRequest::try_from(request.clone()).unwrap();
        if query.validation_errors().is_empty() {
            for policy in NAMES.into_iter().chain(["fifo:preempt=yes", "srtf:preempt=yes"]) {
                decide(&request, policy);
            }
        }
    }
}
