//! Round trips of the messages between Kubernetes bridges and the leader.

use berth_api::{Request, Response};
use berth_proto::v1;
use berth_types::pods::*;
use berth_types::{Epoch, JobId, TaskKey};

pub(super) fn pods() -> JobPods {
    JobPods {
        cluster: "c".into(),
        namespace: "vision".into(),
        members: vec![PodRef {
            name: "p".into(),
            uid: "u".into(),
            selector: u64::MAX,
            role: "launcher".into(),
            is_vacant: true,
            is_late: false,
        }],
        never_preempts: true,
        completes_gang: false,
        workload: "w".into(),
        is_protected: true,
        ..JobPods::default()
    }
}

fn kubelet() -> Option<KubeletStatus> {
    Some(KubeletStatus {
        cluster: "c".into(),
        millicpu: 1,
        mem_bytes: 2,
        picks_gpus: true,
        taken_gpus: vec![3],
        foreign: ForeignUsage {
            gpus: vec![3],
            millicpu: 5,
            mem_bytes: 6,
        },
        selectors: vec![4],
        is_cordoned: true,
        rejection: "r".into(),
        topology: [("rack".into(), "a".into())].into(),
    })
}

#[test]
fn bridge_requests_round_trip() {
    use OwnerResult::*;
    let stops = [
        PodStopKind::Withdraw,
        PodStopKind::Retry,
        PodStopKind::Evict,
        PodStopKind::Resume,
    ];
    let transitions = [
        PodTransition::Runs,
        PodTransition::Exited(0),
        PodTransition::Exited(-1),
        PodTransition::Left,
        PodTransition::Dismissed,
        PodTransition::Aborted,
    ];
    let report = PodReport {
        takeovers: vec![PodTakeover {
            key: TaskKey::default(),
            before: "b".into(),
            pod: pods().members.remove(0),
        }],
        protected: [(JobId(3), true)].into(),
        owner_results: (1..)
            .map(JobId)
            .zip([Pending, Succeeded, Failed, Aborted, Unknown])
            .collect(),
        kubelets: vec![("n1".into(), kubelet()), ("n2".into(), None)],
        stops: stops
            .map(|kind| PodStop {
                job: JobId(1),
                epoch: Epoch(2),
                kind,
                reason: "why".into(),
            })
            .into(),
        tasks: transitions
            .map(|step| PodUpdate {
                key: TaskKey::default(),
                step,
                at_ms: Some(5),
                reason: "how".into(),
                uid: "u".into(),
            })
            .into(),
    };
    assert_eq!(
        Request::try_from(v1::PodReport::from(&report)),
        Ok(Request::ReportPods(report.into()))
    );

    let query = PodQuery {
        changed_after: 7,
        reasons_from: Some(JobId(0)),
    };
    assert_eq!(
        Request::try_from(v1::PodQuery::from(query)),
        Ok(Request::ListPods(query))
    );
}

#[test]
fn bridge_response_round_trips() {
    let task = PodTask {
        pod: pods().members.remove(0),
        millicpu: 1,
        mem_bytes: 2,
        node: "n1".into(),
        gpus: vec![3],
        runs: true,
        has_ended: false,
        slice_milligpu: 4,
    };
    let gpu = PodGpu {
        uuid: "g".into(),
        is_used: true,
        is_out: false,
    };
    let sync = PodSync {
        version: 1,
        is_whole: true,
        knows_workloads: true,
        cluster_version: 18,
        initial_version: 17,
        jobs: vec![PodJob {
            id: JobId(2),
            epoch: Epoch(3),
            cluster: "c".into(),
            namespace: "vision".into(),
            tasks: vec![task],
            stop: Some(String::new()),
            is_disrupted: true,
            is_evicted: false,
            owner_result: Some(OwnerResult::Failed),
            may_resume: true,
            workload: "w".into(),
            is_protected: true,
        }],
        ended: vec![JobId(4)],
        nodes: vec![PodNode {
            name: "n1".into(),
            gpus: vec![gpu],
            declares_gpus: true,
            has_plain_jobs: false,
            is_lost: true,
            is_closed: true,
            kubelet: kubelet(),
        }],
        reasons: vec![(JobId(5), "Resources".into(), "full".into())],
        more_reasons: Some(JobId(6)),
    };
    let wire = v1::PodWork::try_from(Response::Pods(sync.clone().into())).unwrap();
    assert_eq!(wire.try_into(), Ok(sync));
}
