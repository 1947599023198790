//! Tests that every message decodes to the value that was encoded.

mod agents;
mod batch;
mod environment;
mod pods;
mod policy;
mod service;
mod start;
mod usage;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use berth_agent_protocol::{
    AgentReport, ArrayElementInfo, CheckpointInterval, Directive, GroupPorts, LaunchTask,
    PreemptionNotice, RankBlock, TaskEvent, TaskGroupInfo, Tombstone,
};
use berth_api::{MasterView, NodeCounts, Request, StatusView, WhyView};
use berth_proto::{DecodeError, v1};
use berth_types::{
    AccessRole, ArrayElement, ArraySpec, Attempt, AttemptEnd, AttemptPhase, BatchShares,
    BatchSizeReport, CanaryScope, CertIdentity, CheckpointCopyOrder, CheckpointCopyStore,
    CheckpointHolder, CheckpointLocations, CheckpointRecord, CheckpointSpec, ClusterEvent,
    DependencyKind, Epoch, FinalOutcome, GpuBinding, GpuCondition, GpuDigest, GpuEvent, GpuInfo,
    GpuShare, GradientCompression, GroupSpec, HealthCheck, HealthLogEntry, HealthStage, HealthView,
    HostLoad, HostReport, IsolationKind, JobDependency, JobFilter, JobId, JobProgress, JobSpec,
    JobState, JobView, LauncherSpec, LostNodePolicy, MasterId, MasterInfo, NO_LIMIT, NodeHook,
    NodeId, NodeSpec, NodeState, NodeView, ParameterAxis, PastAttempt, PolicyArtifact,
    PolicyChange, PolicyExplanation, PolicyFeature, PolicyMode, PolicyStage, PolicyStats,
    PolicyView, QueueChange, QueueQuota, QueueView, Rank, RestartSpec, RoleSpec, ServiceProbe,
    StartRules, StepTimes, TaskExit, TaskInventory, TaskIsolation, TaskKey, TaskPhase,
    TaskPlacement, TaskProgress, TaskRecord, TaskRules, TimeLimitSignal, TopologyScope,
    UnmetDependencyAction, WorkerResources,
};
use prost::Message;

const TASK_KEY: TaskKey = TaskKey {
    job: JobId(1),
    epoch: Epoch(2),
    rank: Rank(3),
};

/// Encodes `value` as the wire message `W`, and checks that it decodes unchanged.
fn assert_round_trip<W, D>(value: &D)
where
    W: Message + Default + for<'a> From<&'a D>,
    D: TryFrom<W, Error = DecodeError> + Debug + PartialEq,
{
    let bytes = W::from(value).encode_to_vec();
    let wire = W::decode(bytes.as_slice()).expect("valid protobuf");
    assert_eq!(D::try_from(wire).as_ref(), Ok(value));
}

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect()
}

fn element() -> ArrayElement {
    ArrayElement {
        array: JobId(7),
        index: 3,
    }
}

fn dependencies() -> Vec<JobDependency> {
    let conditions = DependencyKind::ALL.into_iter().zip(1..);
    conditions
        .map(|((_, when), job)| JobDependency {
            job: JobId(job),
            when,
        })
        .collect()
}

fn group() -> GroupSpec {
    GroupSpec {
        name: "workers".into(),
        command: vec!["python3".into(), "train.py".into(), "ü".into()],
        min_workers: 2,
        max_workers: 4,
        gang: false,
        resources: WorkerResources {
            milligpu: 500,
            millicpu: 1,
            mem_bytes: u64::MAX,
            gpu_types: vec!["a100".into()],
            gpu_mem_bytes: 1 << 40,
            ports: 2,
            cpus_by_gpus: false,
            slice_milligpu: 250,
            per_node: 0,
            counted: [("fpga".to_owned(), 2)].into_iter().collect(),
        },
        node_labels: map(&[("zone", "a")]),
        nodes: vec!["n1".into()],
        exclude_nodes: vec!["n2".into(), "n3".into()],
        within: Some(TopologyScope::Rack),
        needs: Default::default(),
        layout: Some(batch::layout()),
        sizes: vec![2, 4],
        role: Some(
            RoleSpec {
                launcher: Some(LauncherSpec::default()),
                env: map(&[("STAGE", "1")]),
                own_world: Some(false),
                after: vec!["server".into()],
                ready: Some(ServiceProbe::Port),
                live: Some(ServiceProbe::Http("/health".into())),
                start_timeout_ms: Some(1),
            }
            .into(),
        ),
    }
}

fn restart() -> RestartSpec {
    RestartSpec {
        max_restarts: 0,
        backoff_ms: 0,
        on_lost_node: LostNodePolicy::Fence,
        hang_timeout_ms: Some(1_000),
        cure_slow: Some(false),
        after_time_limit: Some(true),
        standby: Some(false),
        requeue: Some(false),
        change_gpu_type: true,
    }
}

fn checkpoint_spec() -> CheckpointSpec {
    CheckpointSpec {
        dir: "/ckpt".into(),
        keep: 1,
        every_ms: Some(60_000),
        grace_ms: Some(0),
        copies: Some(2),
        watch: Some(start::watch()),
        resume: Vec::new(),
        inherits: Some(start::inheritance()),
    }
}

fn spec() -> JobSpec {
    JobSpec {
        name: "digits".into(),
        user: "ada".into(),
        queue: "night".into(),
        priority: -7,
        groups: vec![group()],
        env: map(&[("A", ""), ("B", "1")]),
        work_dir: "/work".into(),
        checkpoint: checkpoint_spec(),
        restart: restart(),
        time_limit_ms: 1,
        expected_ms: 2,
        grace_ms: 0,
        start_now: true,
        labels: map(&[("team", "vision")]).into(),
        speculation: Some(true),
        launcher: Some(start::launcher()),
        origin: Some(start::origin()),
        dashboard: Some(6006),
        service: Some(service::spec().into()),
        setup: Some(environment::with_all_fields()),
        array: Some(Box::new(ArraySpec {
            indices: "0-9:3,20".parse().expect("valid indices"),
            limit: 2,
            axes: vec![ParameterAxis {
                names: vec!["lr".into()],
                rows: vec![vec!["0.1".into()], vec![String::new()]],
            }],
            max_failures: 0,
            part_of: None,
        })),
        starts: StartRules {
            after: dependencies(),
            unmet: UnmetDependencyAction::Hold,
            one_at_a_time: true,
            one_of: true,
            delay_ms: 60_000,
            begin_ms: 3,
            held: true,
            workflow: "night".into(),
        },
        ends_with: Some("workers".into()),
        tasks: TaskRules {
            allocation: true,
            gpu_binding: GpuBinding::Node,
            without_slurm: true,
            signal: Some(TimeLimitSignal {
                signal: 10,
                before_ms: 4,
            }),
        },
        share_gpus: Some(false),
        notify: None,
        borrow: Some(true),
        preemptible: Some(false),
        authorization: None,
        requested: Some(Arc::new(batch::requested())),
        gradient_compression: Some(GradientCompression::PowerSgd),
        batch: Some(batch::batch()),
        accounting: Some(batch::accounting()),
        pods: Some(pods::pods().into()),
    }
}

fn checkpoint() -> CheckpointRecord {
    CheckpointRecord {
        epoch: Epoch(2),
        step: 300,
        path: "/ckpt/2/300".into(),
        bytes: 1 << 33,
        manifest_sha256: "ab".repeat(32),
        save_ms: 12,
    }
}

fn attempt_ends() -> Vec<AttemptEnd> {
    vec![
        AttemptEnd::Completed,
        AttemptEnd::Failed {
            rank: Rank(1),
            code: -1,
            reason: "no such file".into(),
        },
        AttemptEnd::NodeLost { node: NodeId(0) },
        AttemptEnd::GpuFault {
            node: NodeId(3),
            gpu: 7,
            reason: "XID 79".into(),
        },
        AttemptEnd::NotStarted {
            reason: String::new(),
        },
        AttemptEnd::Evicted {
            reason: "a larger gang".into(),
        },
        AttemptEnd::Cancelled,
        AttemptEnd::TimedOut,
        AttemptEnd::Hung {
            reason: "no step for 9 s".into(),
        },
    ]
}

fn attempt(phase: AttemptPhase) -> Attempt {
    let task = |rank, phase| TaskRecord {
        placement: TaskPlacement {
            rank: Rank(rank),
            group: u16::MAX,
            node: NodeId(9),
            gpus: vec![GpuShare {
                gpu: 7,
                milligpu: 1000,
            }],
            slice_milligpu: 250,
        },
        phase,
    };
    Attempt {
        epoch: Epoch(3),
        phase,
        tasks: vec![
            task(0, TaskPhase::Assigned),
            task(1, TaskPhase::Running { since_ms: 5 }),
            task(2, TaskPhase::Ended { code: -1, at_ms: 6 }),
        ],
        master_port: 65_535,
        started_ms: 4,
        resumed_step: Some(0),
        placed_because: "one node".into(),
        ports: vec![1, 65_535],
        usage: Some(Box::new(usage::measured())),
        shared_with: Some(JobId(9)),
        generation: Some(agents::generation()),
    }
}

fn job(state: JobState) -> JobView {
    JobView {
        id: JobId(u64::MAX),
        spec: Arc::new(spec()),
        state,
        parameters: map(&[("lr", "0.1")]),
        reason: "Resources".into(),
        reason_text: "waits".into(),
        submitted_ms: 1,
        started_ms: Some(0),
        ended_ms: None,
        outcome: None,
        attempt: Some(attempt(AttemptPhase::Running)),
        past: vec![],
        restarts: 1,
        checkpoints: vec![checkpoint()],
        checkpoint_locations: vec![CheckpointLocations {
            epoch: Epoch(2),
            step: 3,
            written_on: Some(NodeId(0)),
            copied_to: vec![NodeId(1), NodeId(9)],
        }],
        progress: Some(JobProgress {
            step: 1,
            samples: 2,
            loss_micros: Some(-3),
            step_us: Some(0),
            at_ms: 4,
        }),
        node_names: [(NodeId(9), "n9".to_owned())].into(),
        restart_cost_ms: Some(0),
        checkpoints_first: true,
        array: Some(batch::array_view()),
        element: Some(element()),
        waits_for: dependencies(),
        service: Some(service::view().into()),
        replica_of: Some(JobId(3)),
        metrics: [(
            "loss".to_owned(),
            berth_types::metric_series::MetricValue::new(0.5),
        )]
        .into(),
        expected: None,
        borrowed_milligpu: 2_000,
        position: Some(3),
        unblocked_ms: 4,
        steps: batch::steps(),
        cancelled_by: "ada".into(),
    }
}

#[test]
fn job_spec_round_trips() {
    assert_round_trip::<v1::JobSpec, _>(&spec());
    for on_lost_node in [
        LostNodePolicy::Restart,
        LostNodePolicy::Fence,
        LostNodePolicy::Wait,
    ] {
        let restart = RestartSpec {
            on_lost_node,
            ..RestartSpec::default()
        };
        assert_round_trip::<v1::JobSpec, _>(&JobSpec { restart, ..spec() });
    }
}

#[test]
fn absent_field_decodes_to_default() {
    let wire = v1::JobSpec {
        groups: vec![v1::GroupSpec {
            min_workers: 3,
            ..v1::GroupSpec::default()
        }],
        ..v1::JobSpec::default()
    };
    let spec = JobSpec::try_from(wire).unwrap();
    assert_eq!(
        JobSpec {
            groups: vec![],
            ..spec.clone()
        },
        JobSpec::default()
    );
    assert_eq!(spec.groups[0].max_workers, 3);
    assert!(spec.groups[0].gang);
}

#[test]
fn job_round_trips_in_every_state() {
    use JobState::*;
    for state in [
        Pending, Starting, Running, Stopping, Fencing, Completed, Failed, Cancelled, TimedOut,
    ] {
        assert_round_trip::<v1::Job, _>(&job(state));
    }
    let outcomes = [
        FinalOutcome::Completed,
        FinalOutcome::Failed { code: 137 },
        FinalOutcome::Failed { code: -1 },
        FinalOutcome::Cancelled,
        FinalOutcome::TimedOut,
        FinalOutcome::NodeLost,
        FinalOutcome::Rejected,
    ];
    for outcome in outcomes {
        assert_round_trip::<v1::Job, _>(&JobView {
            outcome: Some(outcome),
            attempt: None,
            progress: None,
            ..job(Failed)
        });
    }
}

#[test]
fn attempt_round_trips_in_every_phase() {
    assert_round_trip::<v1::Attempt, _>(&attempt(AttemptPhase::Starting));
    for end in attempt_ends() {
        assert_round_trip::<v1::Attempt, _>(&attempt(AttemptPhase::Stopping(end.clone())));
        assert_round_trip::<v1::PastAttempt, _>(&PastAttempt {
            epoch: Epoch(1),
            started_ms: 2,
            ended_ms: 3,
            end,
            nodes: vec![NodeId(1), NodeId(1)],
            resumed_step: None,
            usage: Some(Box::new(usage::measured())),
            shared_with: Some(JobId(9)),
            gpus: Vec::new(),
            workers: 3,
        });
    }
}

fn node_spec() -> NodeSpec {
    NodeSpec {
        admission: environment::admission(),
        name: "n1".into(),
        address: "127.0.0.1".into(),
        labels: map(&[("gpu", "yes")]),
        rack: "r1".into(),
        millicpu: 64_000,
        mem_bytes: 1 << 40,
        gpus: vec![GpuInfo {
            uuid: "GPU-1".into(),
            model: "a100".into(),
            mem_bytes: 80 << 30,
            nvlink_group: 1,
            numa: u16::MAX,
        }],
        simulated_gpus: true,
        port_first: 65_000,
        port_count: 536,
        agent_version: "0.1.0".into(),
        metrics: "10.9.0.1:9400".into(),
        counted: [("fpga".to_owned(), 2)].into_iter().collect(),
    }
}

#[test]
fn node_round_trips_in_every_state() {
    assert_round_trip::<v1::NodeSpec, _>(&node_spec());
    for state in [NodeState::Ready, NodeState::Draining, NodeState::Lost] {
        assert_round_trip::<v1::Node, _>(&NodeView {
            id: NodeId(1),
            spec: Arc::new(node_spec()),
            state,
            reason: "kernel update".into(),
            since_ms: 1,
            used_milligpu: vec![500, 0],
            used_millicpu: 1,
            used_mem_bytes: 2,
            used_counted: [("fpga".to_owned(), 1)].into_iter().collect(),
            tasks: 3,
            jobs: vec![JobId(1), JobId(2)],
            connected: true,
            isolation: isolation(),
            health: vec![HealthView {
                gpu: Some(3),
                stage: HealthStage::Quarantined,
                score: 1_200,
                strikes: 2,
                until_ms: 9,
                by_hand: true,
                evidence: vec![HealthLogEntry {
                    at_ms: 7,
                    text: "XID 79".into(),
                }],
                history: vec![HealthLogEntry::default()],
            }],
            telemetry: vec![GpuDigest {
                gpu: 3,
                condition: GpuCondition::Lost,
                util_pct: Some(0),
                ..GpuDigest::default()
            }],
            reboot: "draining".into(),
        });
    }
}

fn isolation() -> TaskIsolation {
    TaskIsolation {
        kind: IsolationKind::Cgroup,
        enforced: vec!["cpu".into(), "memory".into()],
        note: "devices are not enforced".into(),
    }
}

#[test]
fn cluster_status_round_trips() {
    let master = MasterView {
        id: MasterId(2),
        info: MasterInfo {
            address: "127.0.0.1:7102".into(),
        },
        leader: true,
        voter: true,
        matched: 9,
        reachable: false,
        clock_ahead_ms: Some(-86_400_000),
        is_disk_full: true,
    };
    assert_round_trip::<v1::StatusResponse, _>(&StatusView {
        cluster_id: u64::MAX,
        cluster_version: 1,
        term: 2,
        applied: 3,
        masters: vec![master],
        jobs: [(JobState::Pending, 4), (JobState::TimedOut, 5)].into(),
        nodes: NodeCounts {
            ready: 1,
            quarantined: 4,
            draining: 2,
            lost: 3,
        },
        milligpu: (500, 8000),
        policy: "fifo".into(),
        rounds: (7, 8),
        time_ms: 9,
        alarm: "broken".into(),
    });
}

#[test]
fn events_and_pending_reasons_round_trip() {
    let event = ClusterEvent {
        seq: 1,
        at_ms: 2,
        kind: "job.submitted".into(),
        job: Some(JobId(0)),
        node: None,
        text: "ada submitted digits".into(),
    };
    assert_round_trip::<v1::Event, _>(&event);
    assert_round_trip::<v1::Event, _>(&ClusterEvent {
        job: None,
        node: Some(NodeId(3)),
        ..event
    });
    let explanation = WhyView {
        job: JobId(1),
        state: JobState::Pending,
        reason: "Priority".into(),
        text: "behind 3 jobs".into(),
        unblock: "job 2 ends".into(),
        ahead: Some(0),
        evidence: vec!["a".into(), "b".into()],
        ranking: "by its size".into(),
        expected: Some(usage::EXPECTED_START),
    };
    let decoded = WhyView::try_from(v1::WhyResponse::from(explanation.clone()));
    assert_eq!(decoded, Ok(explanation));
}

fn launch(key: TaskKey) -> LaunchTask {
    LaunchTask {
        setup: Some(environment::with_all_fields()),
        secrets: environment::secrets(),
        submitted_ms: 5,
        origin: Some(start::origin()),
        watch: Some(start::watch()),
        key,
        job_name: "digits".into(),
        user: "ada".into(),
        command: ["true".into()].into(),
        env: map(&[("A", "1")]).into(),
        work_dir: "/w".into(),
        gpus: vec![GpuShare {
            gpu: 0,
            milligpu: 250,
        }],
        millicpu: 4,
        mem_bytes: 5,
        world_size: 6,
        local_rank: 7,
        local_world_size: 8,
        node_rank: 9,
        node_names: ["n1".into(), "n2".into()].into(),
        master_addr: "127.0.0.1".into(),
        master_port: 29_500,
        checkpoint_dir: "/c".into(),
        checkpoint_keep: 3,
        resume_from: [checkpoint()].into(),
        restart_count: 1,
        lost_node: LostNodePolicy::Wait,
        grace_ms: 10,
        holders: [holder()].into(),
        addresses: ["10.0.0.1".into(), "10.0.0.2".into()].into(),
        rank_blocks: [RankBlock {
            node_rank: 1,
            tasks: 6,
        }]
        .into(),
        group: TaskGroupInfo {
            name: "workers".into(),
            first_rank: 1,
            size: 5,
            independent: true,
            rank_offset: 1,
            serves: true,
            attempt_tasks: 6,
        },
        node_gpus: [3, 0].into(),
        rules: spec().tasks,
        time_limit_ms: 11,
        ports: vec![30_000, 30_001],
        peers: vec![GroupPorts {
            group: "worker".into(),
            ports: vec![4000, 0],
        }]
        .into(),
        element: Some(ArrayElementInfo {
            element: element(),
            count: 5,
            min_index: 0,
            max_index: 20,
        }),
        usable_millicpu: 0,
        queue: String::new(),
        gradient_compression: Some(GradientCompression::PowerSgd),
        joins: true,
        batch: Some(batch::launch()),
    }
}

fn holder() -> CheckpointHolder {
    CheckpointHolder {
        epoch: Epoch(2),
        step: 3,
        node: "n1".into(),
        address: "127.0.0.1:7601".into(),
    }
}

#[test]
fn progress_report_round_trips() {
    let key = TASK_KEY;
    let progress = TaskProgress::default();
    let events = vec![
        TaskEvent::Progress { key, progress },
        TaskEvent::Progress {
            key,
            progress: TaskProgress {
                step: 1,
                samples: 2,
                loss_micros: Some(-1),
                step_us: None,
                times: Some(StepTimes {
                    total_us: 5,
                    compute_us: 4,
                    input_us: 3,
                    network_us: 2,
                    samples: 1,
                }),
                pause_ms: Some(6),
                balances: true,
                batch: Some(BatchSizeReport {
                    local: 64,
                    accumulated: 1,
                    initial_global: 512,
                    max_global: 4_096,
                    max_local: 256,
                    noise_scale: 9_000,
                }),
            },
        },
        TaskEvent::HostLoad(HostLoad {
            steal: 1,
            cpu: 2,
            memory: 3,
            io: 4,
        }),
        TaskEvent::CopyStore(CheckpointCopyStore {
            address: "127.0.0.1:7601".into(),
            copies: vec![checkpoint().key(JobId(8))],
        }),
        TaskEvent::CopyFailed {
            checkpoint: checkpoint().key(JobId(8)),
            reason: "no room".into(),
        },
    ];
    assert_round_trip::<v1::AgentReport, _>(&AgentReport {
        full_inventory: false,
        events,
    });
}

#[test]
fn agent_report_events_round_trip() {
    let key = TASK_KEY;
    let exit = TaskExit {
        code: 137,
        at_ms: 1,
        reason: "out of memory".into(),
        node_fault: true,
        usage: Some(usage::HOST_USAGE),
    };
    let events = vec![
        TaskEvent::State(key, TaskInventory::Preparing),
        TaskEvent::State(key, TaskInventory::Running { since_ms: 4 }),
        TaskEvent::State(key, TaskInventory::Ended(exit)),
        TaskEvent::CheckpointVerified {
            job: JobId(1),
            record: checkpoint(),
            trains_on: true,
        },
        TaskEvent::CheckpointDamaged {
            job: JobId(1),
            epoch: Epoch(1),
            step: 2,
            reason: "short file".into(),
        },
        TaskEvent::Host(HostReport {
            isolation: isolation(),
            unhealthy_reason: Some("no InfiniBand".into()),
            can_reboot: true,
            is_checking: true,
            is_shutting_down: true,
            ports_down: "mlx5_0:1".into(),
        }),
        TaskEvent::Host(HostReport::default()),
        TaskEvent::HookFailed {
            key,
            hook: NodeHook::Prolog,
            reason: "exit code 1".into(),
        },
        TaskEvent::Gpu(GpuEvent::Xid {
            gpu: 3,
            xid: 79,
            at_ms: 5,
        }),
        TaskEvent::Gpu(GpuEvent::Digests(vec![GpuDigest {
            gpu: 1,
            condition: GpuCondition::ResetRequired,
            ecc_uncorrected: Some(0),
            recovery_action: Some(1),
            ..GpuDigest::default()
        }])),
        TaskEvent::Gpu(GpuEvent::Checked {
            check: HealthCheck {
                gpu: None,
                number: 9,
            },
            passed: true,
            text: "sound".into(),
        }),
    ];
    assert_round_trip::<v1::AgentReport, _>(&AgentReport {
        full_inventory: true,
        events,
    });
}

#[test]
fn list_and_submit_requests_round_trip() {
    let filter = JobFilter {
        states: vec![JobState::Running, JobState::Failed],
        user: Some("ada".into()),
        queue: Some(String::new()),
        name_prefix: Some("dig".into()),
        id_prefix: Some("12".into()),
        finished: true,
        page_token: Some(0),
        limit: 7,
        array: Some(JobId(3)),
        workflow: Some("night".into()),
        in_queue_order: false,
        elements: true,
        steps: true,
        ended_since_ms: 5,
        briefs: true,
    };
    let wire = v1::ListJobsRequest::from(&filter);
    assert_eq!(Request::try_from(wire), Ok(Request::ListJobs(filter)));
    // A UUIDv7: version 7 in bits 76 to 79, variant 2 in the top bits of the lower half.
    let key = (0x0192_0000_0000_u128 << 80) | (0x7_u128 << 76) | (0b10_u128 << 62) | 42;
    let wire = v1::SubmitRequest::new(key, &spec());
    assert_eq!(
        Request::try_from(wire),
        Ok(Request::Submit {
            key,
            spec: Arc::new(spec())
        })
    );
}
