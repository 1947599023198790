//! Everything that goes onto the wire comes back the same.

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
    AgentReport, CheckpointInterval, Directive, ElementOfTask, GroupOfTask, LaunchTask, Notice,
    PeersOfGroup, Seats, TaskEvent, Tombstone,
};
use berth_api::{MasterView, NodeCounts, Request, StatusView, WhyView};
use berth_proto::{DecodeError, v1};
use berth_types::{
    ArraySpec, Attempt, AttemptEnd, AttemptPhase, Axis, BatchReport, Canary, CheckpointHolder,
    CheckpointPlaces, CheckpointRecord, CheckpointSpec, CopyOrder, CopyStore, Dependency, Element,
    Epoch, Event, GpuBinding, GpuCondition, GpuDigest, GpuEvent, GpuInfo, GpuShare, GroupSpec,
    HealthCheck, HealthNote, HealthStage, HealthView, Hook, HostLoad, HostReport, Identity,
    Isolation, IsolationKind, JobFilter, JobId, JobSpec, JobState, JobView, LimitSignal,
    LostNodeRule, MasterId, MasterInfo, NO_LIMIT, NodeId, NodeSpec, NodeState, NodeView, Outcome,
    PastAttempt, PolicyArtifact, PolicyChange, PolicyExplanation, PolicyFeature, PolicyMode,
    PolicyStage, PolicyTally, PolicyView, Progress, QueueChange, QueueRules, QueueView, Rank,
    Resources, RestartSpec, Role, Shares, StartRules, StepTimes, TaskExit, TaskInventory, TaskKey,
    TaskPhase, TaskPlacement, TaskProgress, TaskRecord, TaskRules, Unmet, When, Within,
};
use prost::Message;

/// Encodes to bytes and back.
fn through<W, D>(value: &D) -> Result<D, DecodeError>
where
    W: Message + Default + for<'a> From<&'a D>,
    D: TryFrom<W, Error = DecodeError>,
{
    let bytes = W::from(value).encode_to_vec();
    D::try_from(W::decode(bytes.as_slice()).expect("just encoded"))
}

fn survives<W, D>(value: &D)
where
    W: Message + Default + for<'a> From<&'a D>,
    D: TryFrom<W, Error = DecodeError> + Debug + PartialEq,
{
    assert_eq!(through::<W, D>(value).as_ref(), Ok(value));
}

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect()
}

fn element() -> Element {
    Element {
        array: JobId(7),
        index: 3,
    }
}

fn after() -> Vec<Dependency> {
    let after = When::ALL.into_iter().zip(1..);
    after
        .map(|((_, when), job)| Dependency {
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
        resources: Resources {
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
        within: Some(Within::Rack),
        needs: Default::default(),
        layout: Some(batch::layout()),
        sizes: vec![2, 4],
        role: Some(
            berth_types::RoleSpec {
                launcher: Some(berth_types::Launcher::default()),
                env: map(&[("STAGE", "1")]),
                own_world: Some(false),
                after: vec!["server".into()],
                ready: Some(berth_types::Check::Port),
                live: Some(berth_types::Check::Http("/health".into())),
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
        on_lost_node: LostNodeRule::Fence,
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
        setup: Some(environment::whole()),
        array: Some(Box::new(ArraySpec {
            indices: "0-9:3,20".parse().expect("they are indices"),
            limit: 2,
            axes: vec![Axis {
                names: vec!["lr".into()],
                rows: vec![vec!["0.1".into()], vec![String::new()]],
            }],
            max_failures: 0,
            part_of: None,
        })),
        starts: StartRules {
            after: after(),
            unmet: Unmet::Hold,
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
            signal: Some(LimitSignal {
                signal: 10,
                before_ms: 4,
            }),
        },
        share_gpus: Some(false),
        notify: None,
        borrow: Some(true),
        preemptible: Some(false),
        clearance: None,
        requested: Some(Arc::new(batch::requested())),
        gradient_compression: Some(berth_types::Compression::PowerSgd),
        batch: Some(batch::batch()),
        booking: Some(batch::booking()),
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

fn ends() -> Vec<AttemptEnd> {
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
        beside: Some(JobId(9)),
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
        places: vec![CheckpointPlaces {
            epoch: Epoch(2),
            step: 3,
            written_on: Some(NodeId(0)),
            copied_to: vec![NodeId(1), NodeId(9)],
        }],
        progress: Some(Progress {
            step: 1,
            samples: 2,
            loss_micros: Some(-3),
            step_us: Some(0),
            at_ms: 4,
        }),
        node_names: [(NodeId(9), "n9".to_owned())].into(),
        at_stake_ms: Some(0),
        saves_first: true,
        array: Some(batch::array_view()),
        element: Some(element()),
        waits_for: after(),
        service: Some(service::view().into()),
        replica_of: Some(JobId(3)),
        figures: [(
            "loss".to_owned(),
            berth_types::metric_series::Figure::new(0.5),
        )]
        .into(),
        expected: None,
        lent_milligpu: 2_000,
        position: Some(3),
        unblocked_ms: 4,
        steps: batch::steps(),
        cancelled_by: "ada".into(),
    }
}

#[test]
fn job_specs() {
    survives::<v1::JobSpec, _>(&spec());
    for on_lost_node in [
        LostNodeRule::Restart,
        LostNodeRule::Fence,
        LostNodeRule::Wait,
    ] {
        let restart = RestartSpec {
            on_lost_node,
            ..RestartSpec::default()
        };
        survives::<v1::JobSpec, _>(&JobSpec { restart, ..spec() });
    }
}

#[test]
fn an_absent_field_is_its_default() {
    let wire = v1::JobSpec {
        groups: vec![v1::GroupSpec {
            min_workers: 3,
            ..v1::GroupSpec::default()
        }],
        ..v1::JobSpec::default()
    };
    let spec = JobSpec::try_from(wire).expect("nothing is malformed");
    assert_eq!(
        JobSpec {
            groups: vec![],
            ..spec.clone()
        },
        JobSpec::default()
    );
    assert_eq!((spec.groups[0].max_workers, spec.groups[0].gang), (3, true));
}

#[test]
fn jobs_in_every_state() {
    use JobState::*;
    for state in [
        Pending, Starting, Running, Stopping, Fencing, Completed, Failed, Cancelled, TimedOut,
    ] {
        survives::<v1::Job, _>(&job(state));
    }
    let outcomes = [
        Outcome::Completed,
        Outcome::Failed { code: 137 },
        Outcome::Failed { code: -1 },
        Outcome::Cancelled,
        Outcome::TimedOut,
        Outcome::NodeLost,
        Outcome::Rejected,
    ];
    for outcome in outcomes {
        let (outcome, attempt, progress) = (Some(outcome), None, None);
        survives::<v1::Job, _>(&JobView {
            outcome,
            attempt,
            progress,
            ..job(Failed)
        });
    }
}

#[test]
fn attempts_in_every_phase_and_with_every_end() {
    survives::<v1::Attempt, _>(&attempt(AttemptPhase::Starting));
    for end in ends() {
        survives::<v1::Attempt, _>(&attempt(AttemptPhase::Stopping(end.clone())));
        survives::<v1::PastAttempt, _>(&PastAttempt {
            epoch: Epoch(1),
            started_ms: 2,
            ended_ms: 3,
            end,
            nodes: vec![NodeId(1), NodeId(1)],
            resumed_step: None,
            usage: Some(Box::new(usage::measured())),
            beside: Some(JobId(9)),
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
fn nodes_in_every_state() {
    survives::<v1::NodeSpec, _>(&node_spec());
    for state in [NodeState::Ready, NodeState::Draining, NodeState::Lost] {
        survives::<v1::Node, _>(&NodeView {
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
                evidence: vec![HealthNote {
                    at_ms: 7,
                    text: "XID 79".into(),
                }],
                history: vec![HealthNote::default()],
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

fn isolation() -> Isolation {
    Isolation {
        kind: IsolationKind::Cgroup,
        enforced: vec!["cpu".into(), "memory".into()],
        note: "devices are not enforced".into(),
    }
}

#[test]
fn status_and_members() {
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
    survives::<v1::StatusResponse, _>(&StatusView {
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
fn events_and_reasons() {
    let event = Event {
        seq: 1,
        at_ms: 2,
        kind: "job.submitted".into(),
        job: Some(JobId(0)),
        node: None,
        text: "ada submitted digits".into(),
    };
    survives::<v1::Event, _>(&event);
    survives::<v1::Event, _>(&Event {
        job: None,
        node: Some(NodeId(3)),
        ..event
    });
    let why = WhyView {
        job: JobId(1),
        state: JobState::Pending,
        reason: "Priority".into(),
        text: "behind 3 jobs".into(),
        unblock: "job 2 ends".into(),
        ahead: Some(0),
        evidence: vec!["a".into(), "b".into()],
        turn: "by its size".into(),
        expected: Some(usage::EXPECTED),
    };
    let back = WhyView::try_from(v1::WhyResponse::from(why.clone()));
    assert_eq!(back, Ok(why));
}

fn launch(key: TaskKey) -> LaunchTask {
    LaunchTask {
        setup: Some(environment::whole()),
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
        lost_node: LostNodeRule::Wait,
        grace_ms: 10,
        holders: [holder()].into(),
        addresses: ["10.0.0.1".into(), "10.0.0.2".into()].into(),
        seats: [Seats {
            node_rank: 1,
            tasks: 6,
        }]
        .into(),
        group: GroupOfTask {
            name: "workers".into(),
            first_rank: 1,
            size: 5,
            independent: true,
            outsiders: 1,
            serves: true,
            all: 6,
        },
        node_gpus: [3, 0].into(),
        rules: spec().tasks,
        time_limit_ms: 11,
        ports: vec![30_000, 30_001],
        peers: vec![PeersOfGroup {
            group: "worker".into(),
            ports: vec![4000, 0],
        }]
        .into(),
        element: Some(ElementOfTask {
            element: element(),
            count: 5,
            least: 0,
            most: 20,
        }),
        usable_millicpu: 0,
        queue: String::new(),
        gradient_compression: Some(berth_types::Compression::PowerSgd),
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
fn reports_of_pace() {
    let key = TaskKey {
        job: JobId(1),
        epoch: Epoch(2),
        rank: Rank(3),
    };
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
                batch: Some(BatchReport {
                    local: 64,
                    accumulated: 1,
                    first: 512,
                    most: 4_096,
                    local_most: 256,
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
        TaskEvent::CopyStore(CopyStore {
            address: "127.0.0.1:7601".into(),
            copies: vec![checkpoint().key(JobId(8))],
        }),
        TaskEvent::CopyFailed {
            checkpoint: checkpoint().key(JobId(8)),
            reason: "no room".into(),
        },
    ];
    survives::<v1::AgentReport, _>(&AgentReport {
        full_inventory: false,
        events,
    });
}

#[test]
fn reports_with_every_event() {
    let key = TaskKey {
        job: JobId(1),
        epoch: Epoch(2),
        rank: Rank(3),
    };
    let exit = TaskExit {
        code: 137,
        at_ms: 1,
        reason: "out of memory".into(),
        node_fault: true,
        usage: Some(usage::OF_HOST),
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
            unfit: Some("no InfiniBand".into()),
            can_reboot: true,
            is_checking: true,
            is_shutting_down: true,
            ports_down: "mlx5_0:1".into(),
        }),
        TaskEvent::Host(HostReport::default()),
        TaskEvent::HookFailed {
            key,
            hook: Hook::Prolog,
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
    survives::<v1::AgentReport, _>(&AgentReport {
        full_inventory: true,
        events,
    });
}

#[test]
fn filters_and_submissions() {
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
        in_turn: false,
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
