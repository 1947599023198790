//! What batch jobs add to the other messages, and their own.

use std::sync::Arc;

use berth_proto::v1;
use berth_types::{
    Batch, BatchLaunch, Booking, Delivery, Epoch, HeldFor, HostUsage, JobId, JobSpec, Layout,
    QueueChange, Recipients, SecretValue, StepExit, StepRecord, Window,
};

pub(super) fn layout() -> Arc<Layout> {
    Arc::new(Layout {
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

pub(super) fn batch() -> Arc<Batch> {
    Arc::new(Batch {
        held_for: HeldFor::Caller,
        parcel: SecretValue::default(),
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
        components: vec![berth_types::ComponentNames {
            name: "trainer".into(),
            queue: "gpu".into(),
        }],
    })
}

pub(super) fn booking() -> Arc<Booking> {
    Arc::new(Booking {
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
    let over = StepRecord {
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
    vec![over, StepRecord::default()]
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

pub(super) fn deliveries() -> Vec<Delivery> {
    let all = [
        Recipients::Steps,
        Recipients::Script,
        Recipients::All,
        Recipients::Step(0),
    ];
    all.map(|to| Delivery {
        job: JobId(1),
        epoch: Epoch(2),
        serial: 3,
        signal: 10,
        to,
    })
    .into()
}

pub(super) fn stop_notes() -> Vec<berth_types::StopNote> {
    use berth_types::StopCause::{Cancelled, NodeFailure, Preempted, Requeued, TimeLimit};
    let all = [Cancelled, TimeLimit, Requeued, Preempted, NodeFailure];
    let (job, epoch) = (JobId(1), Epoch(2));
    all.map(|cause| berth_types::StopNote { job, epoch, cause })
        .into()
}

pub(super) fn requested() -> berth_types::Requested {
    berth_types::Requested {
        queue: "lab".into(),
        default_time: true,
        qos_priority: -3,
        signal: Some(berth_types::LimitSignal {
            signal: 10,
            before_ms: 5,
        }),
        groups: vec![berth_types::RequestedGroup {
            nodes: vec!["n1".into()],
            ..Default::default()
        }],
    }
}

#[test]
fn a_revision_arrives_without_what_only_a_leader_says() {
    use berth_types::{Conditions, Dependency, Revision, When};
    let (job, when) = (JobId(1), When::Started);
    let asked = Revision {
        other_queues: vec!["shared".into()],
        after: Some(Conditions {
            jobs: vec![Dependency { job, when }],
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
    let sent = Revision {
        admitted: Some(Default::default()),
        ..asked.clone()
    };
    let arrived = Revision::try_from(berth_proto::v1::Revision::from(&sent));
    assert_eq!(arrived.expect("sound"), asked);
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
fn a_reservation_comes_back_whole() {
    let window = Window {
        name: "course".into(),
        from_ms: 1,
        until_ms: 2,
        nodes: vec!["n1".into()],
        users: vec!["ada".into()],
        accounts: vec!["vision".into()],
        maintenance: true,
        repeat_ms: 3,
    };
    assert_eq!(Window::from(v1::Reservation::from(window.clone())), window);
}

pub(super) fn array_view() -> berth_types::ArrayView {
    berth_types::ArrayView {
        pending: 1,
        running: 2,
        completed: 3,
        failed: 4,
        cancelled: 5,
        timed_out: 6,
        limit: 7,
        jobs: 8,
        skipped: "3-4".parse().expect("indices"),
    }
}
