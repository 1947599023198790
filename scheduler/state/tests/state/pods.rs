//! Pods hold their places until a bridge has seen them end, and kubelets narrow what nodes offer.

use berth_state::command::CLUSTER_VERSION;
use berth_state::{Command, State, codec, query};
use berth_types::job_rules::{RELEASE_0_3, RELEASE_0_5, REQUESTS_SINCE};
use berth_types::pods::*;
use berth_types::{Epoch, JobId, JobSpec, JobState, NodeId, Rank, TaskKey};

use crate::environments::{NOW, after};
use crate::make;

const JOB: JobId = JobId(1);
const NODE: NodeId = NodeId(1);

pub(crate) fn commands() -> [(&'static str, Command); 9] {
    [
        ("SubmitJob.Pods", submit(1, |_| {})),
        (
            "RecordPods.Kubelet",
            kubelet(|own| own.taken_gpus = vec![2]),
        ),
        ("RecordPods.Stop", stop(StopKind::Evict, 1)),
        ("RecordPods.News", news(PodStep::Exited(3))),
        ("RecordPods.Takeover", takeover("u", "v")),
        (
            "SubmitJob.Slices",
            submit(1, |spec| spec.groups[0].resources.slice_milligpu = 250),
        ),
        (
            "RecordPods.Foreign",
            kubelet(|kubelet| kubelet.foreign.gpus = vec![2]),
        ),
        ("RecordPods.Resume", stop(StopKind::Resume, 1)),
        (
            "RecordPods.OwnerResult",
            report(|report| report.owner_results = [(JOB, OwnerResult::Unknown)].into()),
        ),
    ]
}

fn submit(key: u64, change: fn(&mut JobSpec)) -> Command {
    let members = vec![PodRef {
        name: "p".into(),
        uid: "u".into(),
        selector: 7,
        ..PodRef::default()
    }];
    let pods = Pods {
        cluster: "c".into(),
        namespace: "vision".into(),
        members,
        ..Pods::default()
    };
    let mut spec = JobSpec {
        name: "j".into(),
        groups: vec![make::group("pods", 1)],
        ..pods.into_job()
    };
    change(&mut spec);
    Command::SubmitJob {
        key: make::key(NOW, key),
        hash: 0,
        spec: spec.into(),
    }
}

fn report(fill: impl FnOnce(&mut PodReport)) -> Command {
    let mut report = Box::default();
    fill(&mut report);
    Command::RecordPods(report)
}

fn kubelet(change: fn(&mut Kubelet)) -> Command {
    let mut own = Kubelet {
        cluster: "c".into(),
        millicpu: 15_000,
        mem_bytes: u64::MAX,
        selectors: vec![7],
        ..Kubelet::default()
    };
    change(&mut own);
    report(|report| report.kubelets.push(("n1".into(), Some(own))))
}

fn stop(kind: StopKind, epoch: u32) -> Command {
    report(|report| {
        report.stops.push(PodStop {
            job: JOB,
            epoch: Epoch(epoch),
            kind,
            reason: "why".into(),
        })
    })
}

fn news(step: PodStep) -> Command {
    let key = TaskKey {
        job: JOB,
        epoch: Epoch(1),
        rank: Rank(0),
    };
    report(|report| {
        report.tasks.push(PodNews {
            uid: String::new(),
            key,
            step,
            at_ms: None,
            reason: String::new(),
        })
    })
}

fn register(incarnation: u64) -> Command {
    Command::RegisterNode {
        spec: make::node("n1", 4).into(),
        incarnation,
    }
}

fn lose() -> Command {
    Command::MarkNodeLost {
        node: NODE,
        reason: String::new(),
    }
}

/// Whether or not they are refused, the state is sound and can be stored.
fn then(commands: impl IntoIterator<Item = Command>) -> State {
    let mut state = after(CLUSTER_VERSION, [register(1), kubelet(|_| {})]);
    for command in commands {
        berth_state::apply::apply(&mut state, 0, &make::entry(NOW, vec![command]));
        assert_eq!(state.check(), Ok(()));
        assert_eq!(
            codec::decode_state(&codec::encode_state(&state)).expect("it reads"),
            state
        );
    }
    state
}

fn placed(commands: impl IntoIterator<Item = Command>) -> State {
    then(
        [submit(1, |_| {}), make::start(1, &[0])]
            .into_iter()
            .chain(commands),
    )
}

#[test]
fn nothing_of_it_enters_a_log_that_older_masters_read() {
    assert_eq!(
        commands().map(|(_, command)| command.since()),
        [
            RELEASE_0_3,
            RELEASE_0_3,
            RELEASE_0_3,
            RELEASE_0_3,
            REQUESTS_SINCE,
            RELEASE_0_5,
            RELEASE_0_5,
            RELEASE_0_5,
            RELEASE_0_5
        ]
    );
}

#[test]
fn a_place_is_free_only_once_its_pod_has_ended() {
    use JobState::{Fencing, Pending, Running, Starting, Stopping};
    let fence = |by_operator| Command::FenceNode {
        node: NODE,
        by_operator,
    };
    let cancel = || Command::CancelJob {
        job: JOB,
        user: String::new(),
    };
    for (commands, expected) in [
        (
            vec![news(PodStep::Runs), lose(), register(2)],
            Some(Running),
        ),
        (vec![lose(), fence(false), cancel()], Some(Fencing)),
        (vec![cancel(), lose()], Some(Fencing)),
        (vec![lose(), fence(true)], None),
        (vec![lose(), news(PodStep::Left)], None),
        (
            vec![stop(StopKind::Withdraw, 1), stop(StopKind::Evict, 0)],
            Some(Starting),
        ),
        (vec![stop(StopKind::Evict, 1)], Some(Stopping)),
        (vec![stop(StopKind::Evict, 1), news(PodStep::Left)], None),
        (
            vec![stop(StopKind::Retry, 1), news(PodStep::Left)],
            Some(Pending),
        ),
        (
            vec![takeover("u", "v"), stop(StopKind::Retry, 1)],
            Some(Starting),
        ),
        (vec![news(PodStep::Exited(75))], None),
    ] {
        let state = placed(commands.clone());
        assert_eq!(
            state.job(JOB).map(|job| job.state()),
            expected,
            "{commands:?}"
        );
    }
}

#[test]
fn a_pod_is_in_one_job_and_a_bridge_has_no_say_over_others() {
    assert_eq!(placed([submit(2, |_| {})]).next_job, 2);
    assert_eq!(placed([news(PodStep::Left), submit(2, |_| {})]).next_job, 3);
    assert!(
        then([submit(1, |job| job.user = "root".into())])
            .jobs
            .is_empty()
    );
    let plain = [
        submit(1, |job| job.pods = None),
        make::start(1, &[0]),
        stop(StopKind::Evict, 1),
        news(PodStep::Left),
    ];
    assert_eq!(then(plain).jobs[&JOB].state(), JobState::Starting);
}

#[test]
fn nothing_is_placed_against_a_kubelet() {
    for (node, job, starts) in [
        (
            kubelet(|own| own.picks_gpus = true),
            submit(1, |_| {}),
            true,
        ),
        (
            kubelet(|own| own.picks_gpus = true),
            submit(1, |job| job.pods = None),
            false,
        ),
        (
            kubelet(|own| own.selectors.clear()),
            submit(1, |_| {}),
            false,
        ),
        (
            kubelet(|own| own.taken_gpus = vec![0]),
            submit(1, |job| job.pods = None),
            false,
        ),
        (kubelet(|own| own.millicpu = 999), submit(1, |_| {}), false),
    ] {
        let state = then([node.clone(), job, make::start(1, &[0])]);
        assert_eq!(state.jobs[&JOB].attempt.is_some(), starts, "{node:?}");
    }
}

#[test]
fn an_offer_shrinks_as_tasks_end_and_comes_back_without_the_kubelet() {
    let steps = [
        kubelet(|own| own.millicpu = 300),
        register(1),
        news(PodStep::Exited(0)),
        report(|own| own.kubelets.push(("n1".into(), None))),
    ];
    let offers =
        [0, 1, 2, 3, 4].map(|count| placed(steps[..count].to_vec()).nodes[&NODE].spec.millicpu);
    assert_eq!(offers, [15_000, 1_000, 1_000, 300, 16_000]);
}

#[test]
fn a_bridge_is_told_what_has_changed() {
    let before = placed([]);
    assert_eq!(query::pod_work(&before, None).jobs[0].tasks[0].gpus, [0]);
    assert_eq!(
        query::pod_work(&before, Some(&before)),
        PodWork {
            knows_workloads: true,
            cluster_version: CLUSTER_VERSION,
            initial_version: CLUSTER_VERSION,
            ..PodWork::default()
        }
    );
    let work = query::pod_work(&placed([news(PodStep::Exited(0))]), Some(&before));
    assert_eq!(
        (work.ended, work.nodes[0].gpus[0].is_used),
        (vec![JOB], false)
    );
}

fn takeover(before: &str, uid: &str) -> Command {
    let key = TaskKey {
        job: JOB,
        epoch: Epoch(1),
        rank: Rank(0),
    };
    let pod = PodRef {
        name: uid.into(),
        uid: uid.into(),
        selector: 9,
        ..PodRef::default()
    };
    report(|report| {
        report.takeovers.push(PodTakeover {
            key,
            before: before.into(),
            pod,
        })
    })
}

#[test]
fn a_pod_that_takes_over_is_safe_from_stale_reports() {
    let end_of = |uid: &str| {
        let Command::RecordPods(mut report) = news(PodStep::Exited(1)) else {
            panic!("it is a report")
        };
        report.tasks[0].uid = uid.into();
        Command::RecordPods(report)
    };
    let state = placed([takeover("u", "v"), takeover("u", "w"), end_of("u")]);
    let task = query::pod_work(&state, None).jobs[0].tasks[0].clone();
    assert_eq!(
        (&*task.pod.uid, task.pod.selector, task.has_ended),
        ("v", 7, false)
    );
    assert!(placed([takeover("u", "v"), end_of("v")]).jobs.is_empty());
}

#[test]
fn a_cordon_and_the_topology_last_across_a_registration_until_they_are_gone() {
    let changed = || {
        kubelet(|own| {
            own.is_cordoned = true;
            own.topology.insert("nvlink".into(), "x".into());
        })
    };
    let state = then([changed(), register(2)]);
    let node = &state.nodes[&NODE];
    assert!(!node.is_schedulable() && node.spec.labels["nvlink"] == "x");
    assert_eq!(
        query::node_reason(&state, node, true),
        "cordoned in Kubernetes"
    );
    let state = then([changed(), kubelet(|_| {})]);
    let node = &state.nodes[&NODE];
    assert!(node.is_schedulable() && !node.spec.labels.contains_key("nvlink"));
}

#[test]
fn a_task_runs_only_while_its_pod_does() {
    let steps = [
        news(PodStep::Runs),
        takeover("u", "u"),
        takeover("u", "v"),
        news(PodStep::Runs),
    ];
    let runs = [1, 2, 3, 4]
        .map(|count| query::pod_work(&placed(steps[..count].to_vec()), None).jobs[0].tasks[0].runs);
    assert_eq!(runs, [true, false, false, true]);
}
