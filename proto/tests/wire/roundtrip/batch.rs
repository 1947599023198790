//! Fixtures and round trips for batch jobs.

use std::sync::Arc;

use berth_proto::v1;
use berth_types::{
    AllocationKind, ArrayView, BatchLaunch, BatchSpec, ComponentNames, DependencyKind,
    DependencyUpdate, Epoch, HostUsage, JobAccounting, JobDependency, JobId, JobSpec,
    NodeReservation, OriginalRequest, PendingJobUpdate, QueueChange, RequestedGroup, SecretValue,
    SignalDelivery, SignalTarget, SlurmLayout, StepExit, StepRecord, StopNotice, TimeLimitSignal,
};

pub(super) fn layout() -> Arc<SlurmLayout> {
    Arc::new(SlurmLayout {
        nodes: 1,
        max_nodes: 2,
        tasks: 3,
        tasks_per_node: 4,
        tasks_per_gpu: 5,
        cpus_per_task: 6,
        cpus_per_gpu: 7,
        cpus_per_node: 8,
        gpus: 9,
        gpus_per_node: 10,
        gpus_per_task: 11,
        mem_per_node_bytes: 12,
        mem_per_cpu_bytes: 13,
        mem_per_gpu_bytes: 14,
        whole_nodes: true,
        all_memory: false,
        overcommit: true,
        features: vec!["a100&nvme".into()],
    })
}

pub(super) fn batch() -> Arc<BatchSpec> {
    Arc::new(BatchSpec {
        held_for: AllocationKind::Caller,
        payload: SecretValue::default(),
        input: "in-%a".into(),
        deadline_ms: 9,
        min_time_ms: 8,
        exact_gpus: true,
        options: vec![berth_types::slurm_job::RecordedOption {
            component: 1,
            name: "gpu-bind".into(),
            value: "closest".into(),
        }],
        export: "HOME".into(),
        signals_script: true,
        submit_host: "login".into(),
        submit_line: "salloc -N1".into(),
        components: vec![ComponentNames {
            name: "trainer".into(),
            queue: "gpu".into(),
        }],
    })
}

pub(super) fn accounting() -> Arc<JobAccounting> {
    Arc::new(JobAccounting {
        account: "vision".into(),
        qos: "high".into(),
        comment: "again".into(),
        wckey: "submitit".into(),
        reservation: "course".into(),
        other_queues: vec!["spare".into()],
    })
}

pub(super) fn steps() -> Vec<StepRecord> {
    let usage = Some(HostUsage {
        cpu_ms: 1,
        mem_peak_bytes: 2,
    });
    let finished = StepRecord {
        time_limit_ms: 7,
        mem_bytes: 6,
        key: "abcdefghi".into(),
        number: 3,
        epoch: Epoch(4),
        name: "train".into(),
        workers: vec![0, 2],
        tasks: 5,
        cpus: 6,
        gpus: 7,
        started_ms: 8,
        ended_ms: Some(9),
        exit: Some(StepExit {
            code: 10,
            signal: 11,
            timed_out: true,
            usage,
        }),
    };
    vec![finished, StepRecord::default()]
}

pub(super) fn launch() -> Arc<BatchLaunch> {
    let spec = JobSpec {
        batch: Some(batch()),
        ..JobSpec::default()
    };
    Arc::new(BatchLaunch {
        spec: Arc::new(spec),
        sizes: vec![2, 1],
        array_step: 3,
    })
}

pub(super) fn deliveries() -> Vec<SignalDelivery> {
    let recipients = [
        SignalTarget::Steps,
        SignalTarget::Script,
        SignalTarget::All,
        SignalTarget::Step(0),
    ];
    recipients
        .map(|to| SignalDelivery {
            job: JobId(1),
            epoch: Epoch(2),
            serial: 3,
            signal: 10,
            to,
        })
        .into()
}

pub(super) fn stop_notes() -> Vec<StopNotice> {
    use berth_types::StopCause::{Cancelled, NodeFailure, Preempted, Requeued, TimeLimit};
    let causes = [Cancelled, TimeLimit, Requeued, Preempted, NodeFailure];
    causes
        .map(|cause| StopNotice {
            job: JobId(1),
            epoch: Epoch(2),
            cause,
        })
        .into()
}

pub(super) fn requested() -> OriginalRequest {
    OriginalRequest {
        queue: "lab".into(),
        default_time: true,
        qos_priority: -3,
        signal: Some(TimeLimitSignal {
            signal: 10,
            before_ms: 5,
        }),
        groups: vec![RequestedGroup {
            nodes: vec!["n1".into()],
            ..Default::default()
        }],
    }
}

#[test]
fn revision_drops_leader_only_fields() {
    let expected = PendingJobUpdate {
        other_queues: vec!["shared".into()],
        after: Some(DependencyUpdate {
            jobs: vec![JobDependency {
                job: JobId(1),
                when: DependencyKind::Started,
            }],
            one_of: true,
            delay_ms: 5,
        }),
        begin_ms: Some(0),
        queue: Some("gpu".into()),
        account: Some("vision".into()),
        qos: Some(String::new()),
        exclude_nodes: Some(Vec::new()),
        admitted: None,
        unix_groups: None,
    };
    let sent = PendingJobUpdate {
        admitted: Some(Default::default()),
        ..expected.clone()
    };
    let decoded = PendingJobUpdate::try_from(v1::Revision::from(&sent));
    assert_eq!(decoded.unwrap(), expected);
}

pub(super) fn partition() -> QueueChange {
    QueueChange {
        nodes: Some(vec!["n1".into()]),
        node_labels: Some([("pool".into(), "gpu".into())].into()),
        is_default: Some(false),
        default_time_ms: Some(1),
        mem_per_cpu_bytes: Some(2),
        accounts: Some(Vec::new()),
        qos: Some(vec!["high".into()]),
        user_limit_milligpu: Some(3),
        user_limit_jobs: Some(4),
        fair_share: Some(true),
        min_run_ms: Some(60_000),
        max_delay_ms: Some(0),
        ..QueueChange::default()
    }
}

#[test]
fn node_reservation_round_trips() {
    let reservation = NodeReservation {
        name: "course".into(),
        from_ms: 1,
        until_ms: 2,
        nodes: vec!["n1".into()],
        users: vec!["ada".into()],
        accounts: vec!["vision".into()],
        maintenance: true,
        repeat_ms: 3,
    };
    assert_eq!(
        NodeReservation::from(v1::Reservation::from(reservation.clone())),
        reservation
    );
}

pub(super) fn array_view() -> ArrayView {
    ArrayView {
        pending: 1,
        running: 2,
        completed: 3,
        failed: 4,
        cancelled: 5,
        timed_out: 6,
        limit: 7,
        jobs: 8,
        skipped: "3-4".parse().expect("valid indices"),
    }
}
