//! Every operation on every kind of work, pending and running: it has its effect, or is refused and changes nothing.

use std::sync::Arc;

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_api::{Request, Response};
use berth_replica::Input;
use berth_state::Job;
use berth_types::pods::{Kubelet, PodNews, PodRef, PodReport, PodStep, Pods};
use berth_types::{
    Amendment, ArraySpec, Batch, HeldFor, Indices, JobChange, JobFilter, JobId, JobSpec, JobState,
    Readiness, Recipients, Revision, SecretValue, ServiceSpec, Window,
};

use crate::cluster::{Cluster, exit, gang, key, node, running};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/jobs/changing.md");
pub(crate) const KINDS: [&str; 7] = [
    "job",
    "array",
    "script",
    "script array",
    "allocation",
    "service",
    "pods",
];
pub(crate) const HOUR_MS: u64 = 3_600_000;

pub(crate) fn spec(kind: &str) -> JobSpec {
    let mut spec = gang(1);
    if kind.ends_with("array") {
        let indices = Indices::of_numbers(0..2);
        spec.array = Some(Box::new(ArraySpec {
            indices,
            ..ArraySpec::default()
        }));
    }
    match kind {
        "script" | "script array" => {
            spec.batch = Some(Arc::new(Batch {
                parcel: SecretValue(vec![7]),
                ..Batch::default()
            }))
        }
        "allocation" => {
            spec.batch = Some(Arc::new(Batch {
                held_for: HeldFor::Caller,
                ..Batch::default()
            }))
        }
        "service" => {
            spec.service = Some(Arc::new(ServiceSpec {
                min_replicas: 1,
                max_replicas: 1,
                ..ServiceSpec::default()
            }))
        }
        "pods" => {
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
            spec = JobSpec {
                name: spec.name,
                groups: spec.groups,
                ..pods.into_job()
            };
        }
        _ => {}
    }
    spec.tasks.allocation = spec.batch.is_some();
    spec
}

impl Cluster {
    /// Two nodes that take every kind.
    pub(crate) fn for_all_kinds() -> Self {
        let mut cluster = Self::new(1);
        for (session, name) in [(1, "n1"), (2, "n2")] {
            let mut node = node(name);
            node.admission.abilities.scripts = true;
            node.admission.abilities.services = true;
            cluster.connect_as(session, node, 7, Vec::new());
        }
        let kubelet = Kubelet {
            cluster: "c".into(),
            millicpu: 8_000,
            mem_bytes: u64::MAX,
            selectors: vec![7],
            ..Kubelet::default()
        };
        let report = PodReport {
            kubelets: vec![("n1".into(), Some(kubelet))],
            ..PodReport::default()
        };
        cluster.must(Request::ReportPods(report.into()));
        cluster
    }

    pub(crate) fn must(&mut self, request: Request) {
        let answer = self.ask(self.leader(), request);
        assert!(matches!(answer, Response::Done(_)), "{answer:?}");
    }

    /// For so many half seconds, agents start and stop what they are told to.
    pub(crate) fn obey(&mut self, rounds: u32) {
        for _ in 0..rounds {
            for session in [1, 2] {
                let mut events = Vec::new();
                for told in self.told(session) {
                    for task in told.launch {
                        events.push(TaskEvent::State(task.key, running()));
                        events.push(TaskEvent::Readiness(task.key, Readiness::Ready(Vec::new())));
                    }
                    events.extend(
                        told.stop.iter().map(|stop| {
                            TaskEvent::State(key(stop.job, stop.through.0, 0), exit(143))
                        }),
                    );
                }
                let report = AgentReport {
                    full_inventory: false,
                    events,
                };
                self.inputs
                    .push_back((self.leader(), Input::AgentReport { session, report }));
            }
            self.run(500);
        }
    }
}

/// A request, and whether it has had its effect on a job, element or replica that was there before.
type Operation = (&'static str, Request, fn(&Cluster, &Job) -> bool);

fn operations(job: JobId) -> [Operation; 9] {
    let change = |change| Request::ChangeJob {
        job,
        change,
        user: "ada".into(),
    };
    let priority = Amendment {
        priority: Some(-5),
        ..Amendment::default()
    };
    let queue = Revision {
        queue: Some("other".into()),
        ..Revision::default()
    };
    let scale = Request::Scale {
        job,
        group: None,
        min_workers: 2,
        max_workers: 2,
        user: "ada".into(),
    };
    let limit = JobChange::TimeLimit {
        limit_ms: HOUR_MS,
        by_admin: false,
    };
    [
        (
            "`berth cancel`",
            Request::Cancel {
                job,
                user: "ada".into(),
            },
            |_, job| job.is_being_cancelled(),
        ),
        ("`berth hold`", change(JobChange::Hold), is_held),
        (
            "`berth requeue`",
            change(JobChange::Requeue { hold: false }),
            is_requeued,
        ),
        (
            "`berth requeue --hold`",
            change(JobChange::Requeue { hold: true }),
            |cluster, job| job.hold.is_some() && is_requeued(cluster, job),
        ),
        ("`berth scale`", scale, is_scaled),
        ("`berth time-limit`", change(limit), has_limit),
        (
            "`berth update --priority`",
            change(JobChange::Amend(priority)),
            |_, job| job.spec.priority == -5,
        ),
        (
            "`berth update --queue`",
            change(JobChange::Revise(Box::new(queue))),
            is_moved,
        ),
        (
            "`scancel --signal`",
            change(JobChange::Signal(10, Recipients::Steps)),
            is_signalled,
        ),
    ]
}

/// The service of a replica, the array of an element that runs, or else the job itself.
fn owner<'a>(cluster: &'a Cluster, job: &'a Job) -> &'a Job {
    let parent = job
        .parent()
        .filter(|_| job.replica.is_some() || job.attempt.is_some());
    parent.map_or(job, |id| &cluster.state().jobs[&id])
}

fn is_held(cluster: &Cluster, job: &Job) -> bool {
    owner(cluster, job).hold.is_some()
}

fn is_moved(cluster: &Cluster, job: &Job) -> bool {
    owner(cluster, job).spec.queue == "other"
}

fn has_limit(cluster: &Cluster, job: &Job) -> bool {
    let limited = if job.replica.is_some() {
        owner(cluster, job)
    } else {
        job
    };
    limited.spec.time_limit_ms == HOUR_MS
}

fn is_requeued(_: &Cluster, job: &Job) -> bool {
    matches!(job.state(), JobState::Pending | JobState::Stopping)
        || job
            .replica
            .as_ref()
            .is_some_and(|replica| replica.is_outdated)
}

fn is_scaled(cluster: &Cluster, job: &Job) -> bool {
    match &owner(cluster, job).service {
        Some(service) => service.replicas.len() == 2,
        None => cluster.state().next_spec(job).min_workers() == 2,
    }
}

fn is_signalled(cluster: &Cluster, job: &Job) -> bool {
    let mut sent = cluster
        .directives
        .values()
        .flatten()
        .flat_map(|told| &told.deliveries);
    sent.any(|delivery| delivery.job == job.id && delivery.signal == 10)
}

/// Lists, single jobs and the queue's counts show what the state has.
fn assert_views_agree(cluster: &mut Cluster, cell: &str) {
    let filter = JobFilter {
        elements: true,
        limit: 100,
        ..JobFilter::default()
    };
    let Response::Jobs { jobs, .. } = cluster.ask(cluster.leader(), Request::ListJobs(filter))
    else {
        panic!("{cell}: no list")
    };
    assert_eq!(jobs.len(), cluster.state().jobs.len(), "{cell}");
    for listed in jobs {
        let single = cluster.job(listed.id);
        let job = &cluster.state().jobs[&listed.id];
        assert_eq!(
            (&listed.spec, listed.state, &listed.reason),
            (&single.spec, single.state, &single.reason),
            "{cell}"
        );
        assert_eq!(
            (listed.state, listed.spec.priority, &listed.spec.queue),
            (job.state(), job.spec.priority, &job.spec.queue),
            "{cell}"
        );
    }
    let Response::Queues(queues) = cluster.ask(cluster.leader(), Request::ListQueues) else {
        panic!("{cell}: no queues")
    };
    let jobs = || cluster.state().jobs.values();
    assert_eq!(
        queues[0].pending,
        jobs().filter(|job| job.is_pending()).count() as u64,
        "{cell}"
    );
    assert_eq!(
        queues[0].used_milligpu,
        jobs()
            .map(|job| berth_state::held_milligpu(job))
            .sum::<u64>(),
        "{cell}"
    );
}

/// True if the operation is accepted.
fn try_cell(kind: &str, state: JobState, (name, request, has_effect): &Operation) -> bool {
    let cell = format!("{name} of a {state:?} {kind}");
    let mut cluster = Cluster::for_all_kinds();
    cluster.ponders = state == JobState::Pending;
    let id = cluster.submit(cluster.leader(), spec(kind));
    if kind == "pods" && state == JobState::Running {
        let news = PodNews {
            uid: String::new(),
            key: key(id, 1, 0),
            step: PodStep::Runs,
            at_ms: None,
            reason: String::new(),
        };
        cluster.must(Request::ReportPods(
            PodReport {
                tasks: vec![news],
                ..PodReport::default()
            }
            .into(),
        ));
    }
    cluster.obey(2);
    cluster.ponders = true;
    let before = cluster.state().jobs.clone();
    let leaves = Vec::from_iter(
        before
            .values()
            .filter(|job| job.array.is_none() && job.service.is_none()),
    );
    assert!(
        !leaves.is_empty() && leaves.iter().all(|job| job.state() == state),
        "{cell}: {leaves:?}"
    );

    let answer = cluster.ask(cluster.leader(), request.clone());
    assert_eq!(cluster.state().check(), Ok(()), "{cell}");
    if let Response::Error(error) = answer {
        assert!(
            !error.hint.is_empty() && cluster.state().jobs == before,
            "{cell}: {error:?}"
        );
        return false;
    }
    assert_views_agree(&mut cluster, &cell);
    for leaf in leaves {
        let after = cluster.state().job(leaf.id);
        let is_cancel = matches!(request, Request::Cancel { .. });
        assert!(
            after.map_or(is_cancel, |job| has_effect(&cluster, job)),
            "{cell} has no effect: {after:?}"
        );
    }
    true
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the table is kept in the manual")]
fn every_operation_has_its_effect_or_is_refused_as_the_manual_says() {
    let mut table = format!(
        "| operation | {} |\n|{}\n",
        KINDS.join(" | "),
        " --- |".repeat(KINDS.len() + 1)
    );
    for operation in operations(JobId(1)) {
        let cells = KINDS.map(|kind| {
            match [JobState::Pending, JobState::Running]
                .map(|state| try_cell(kind, state, &operation))
            {
                [true, true] => "yes",
                [true, false] => "if pending",
                [false, true] => "if running",
                [false, false] => "no",
            }
        });
        table += &format!("| {} | {} |\n", operation.0, cells.join(" | "));
    }
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (prose, written) = page.split_once("-->\n").unwrap();
    if std::env::var_os("BERTH_UPDATE_GOLDEN").is_some() {
        return std::fs::write(PAGE, format!("{prose}-->\n{table}")).unwrap();
    }
    assert_eq!(written, table, "BERTH_UPDATE_GOLDEN=1 rewrites the page");
}

/// The nodes of the replicas that get requests.
fn serving(cluster: &Cluster) -> Vec<u64> {
    let replicas = cluster.state().jobs.values().filter(|job| job.serves());
    replicas.map(|job| job.door().unwrap().0.0.into()).collect()
}

/// A service that starts eleven minutes before a minute of maintenance of these nodes.
fn before_maintenance(nodes: &[&str]) -> Cluster {
    let mut cluster = Cluster::for_all_kinds();
    let from_ms = cluster.now_ms + 660_000;
    let nodes = nodes.iter().map(ToString::to_string).collect();
    let window = Window {
        name: "firmware".into(),
        from_ms,
        until_ms: from_ms + 60_000,
        nodes,
        ..Window::default()
    };
    cluster.must(Request::SetWindow(window.into()));
    cluster.submit(cluster.leader(), spec("service"));
    cluster.obey(4);
    assert_eq!(serving(&cluster), [1]);
    cluster
}

#[test]
fn a_service_moves_off_a_reserved_node_without_a_gap() {
    let mut cluster = before_maintenance(&["n1"]);
    for _ in 0..140 {
        cluster.obey(1);
        assert!(!serving(&cluster).is_empty());
    }
    assert_eq!(serving(&cluster), [2]);
}

#[test]
fn a_service_is_down_only_while_all_nodes_are_reserved() {
    let mut cluster = before_maintenance(&[]);
    for (seconds, replicas) in [(650, 1), (20, 0), (60, 1)] {
        cluster.obey(2 * seconds);
        assert_eq!(serving(&cluster).len(), replicas, "{seconds} s later");
    }
}
