//! What a leader makes of a gateway's reports: restarts, rollbacks, released replicas, and usage.

use std::sync::Arc;

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_api::gateway::{Answered, Counts};
use berth_api::{GatewayReport, Request, Response};
use berth_replica::Input;
use berth_types::gateway::{Endpoint, KeyUsage, TokenCounts};
use berth_types::{JobId, JobSpec, Readiness, ServiceName, ServiceSpec};

use crate::cluster::{Cluster, gang, key};

/// A cluster of four GPUs with one gateway.
struct Site {
    cluster: Cluster,
    serial: u64,
    endpoints: Vec<Endpoint>,
    /// The service whose requests wait.
    asked: Option<&'static str>,
    /// The durations in each report.
    answered: Option<Answered>,
    files_digest: Option<u64>,
}

fn name(name: &str) -> ServiceName {
    ServiceName {
        user: "ada".into(),
        name: name.into(),
    }
}

fn works(endpoint: &mut Endpoint) {
    endpoint.succeeded = 1;
}

fn fails(endpoint: &mut Endpoint) {
    (endpoint.failed, endpoint.ejections) = (1, 3);
}

impl Site {
    fn new() -> Self {
        Self {
            cluster: Cluster::for_all_kinds(),
            serial: 0,
            endpoints: Vec::new(),
            asked: None,
            answered: None,
            files_digest: None,
        }
    }

    fn submit(&mut self, name: &str, (min_replicas, max_replicas): (u32, u32), gpus: u32) -> JobId {
        let service = ServiceSpec {
            min_replicas,
            max_replicas,
            files_digest: self.files_digest,
            ..ServiceSpec::default()
        };
        let mut spec = JobSpec {
            name: name.into(),
            service: Some(Arc::new(service)),
            ..gang(1)
        };
        spec.groups[0].resources.milligpu = 1_000 * gpus;
        self.cluster.submit(self.cluster.leader(), spec)
    }

    fn report(&mut self, report: GatewayReport) {
        self.serial += 1;
        let report = GatewayReport {
            gateway: 1,
            serial: self.serial,
            ..report
        };
        let answer = self
            .cluster
            .ask(self.cluster.leader(), Request::Route(report.into()));
        let Response::Routes(routes) = answer else {
            panic!("{answer:?}")
        };
        self.endpoints = routes
            .routes
            .into_iter()
            .flat_map(|route| route.endpoints)
            .collect();
    }

    /// For so many seconds, the gateway reports what `see` says of each ready replica.
    fn pass(&mut self, seconds: u32, see: impl Fn(&mut Endpoint)) {
        for _ in 0..2 * seconds {
            let mut holds = self.endpoints.clone();
            holds.iter_mut().for_each(&see);
            let counts = Counts {
                service: name(self.asked.unwrap_or("chat")),
                requests: holds.iter().map(|one| one.succeeded + one.failed).sum(),
                held: self.asked.is_some().into(),
                answered: self.answered.into_iter().collect(),
                ..Counts::default()
            };
            self.report(GatewayReport {
                holds,
                counts: vec![counts],
                ..GatewayReport::default()
            });
            self.cluster.obey(1);
        }
    }

    /// Reports a probe's verdict on the first replica.
    fn probe(&mut self, readiness: Readiness) {
        for session in [1, 2] {
            let events = vec![TaskEvent::Readiness(key(JobId(2), 1, 0), readiness.clone())];
            let report = AgentReport {
                full_inventory: false,
                events,
            };
            let leader = self.cluster.leader();
            self.cluster
                .inputs
                .push_back((leader, Input::AgentReport { session, report }));
        }
        self.cluster.run(100);
    }

    /// Job and attempt of each ready replica.
    fn ready(&self) -> Vec<(u64, u32)> {
        self.endpoints
            .iter()
            .map(|one| (one.job.0, one.epoch.0))
            .collect()
    }
}

#[test]
fn a_replica_that_fails_alone_is_restarted_and_none_if_all_do() {
    let mut site = Site::new();
    let service = site.submit("chat", (3, 3), 1);
    site.pass(3, works);
    site.pass(20, fails);
    assert_eq!(site.ready(), [(2, 1), (3, 1), (4, 1)]);
    let replicas = site.cluster.job(service).service.unwrap().replicas;
    assert!(
        replicas[0].text.contains("has failed 40 of its"),
        "{replicas:?}"
    );
    site.pass(5, works);
    site.pass(10, |one| {
        if (one.job.0, one.epoch.0) == (3, 1) {
            fails(one)
        } else {
            works(one)
        }
    });
    assert_eq!(site.ready(), [(2, 1), (3, 2), (4, 1)]);
}

#[test]
fn a_service_that_has_stopped_answering_gets_one_new_replica() {
    for (count, expected) in [(1, &[(3, 1)][..]), (2, &[(3, 1), (4, 1)])] {
        let mut site = Site::new();
        site.submit("chat", (count, count), 1);
        site.pass(3, works);
        site.pass(30, |one| (one.failed, one.ejections) = (1, 6));
        assert_eq!(site.ready(), expected);
    }
}

#[test]
fn a_version_that_is_ready_and_fails_its_requests_is_rolled_back() {
    let mut site = Site::new();
    site.submit("chat", (1, 1), 1);
    site.pass(3, works);
    let broken = site.submit("chat", (1, 1), 1);
    site.pass(10, |one| {
        if one.job > broken {
            fails(one)
        } else {
            works(one)
        }
    });
    assert_eq!(site.ready(), [(2, 1)]);
    assert!(site.cluster.state().job(broken).is_none());

    // One that answers takes over, and so does one that gets no request.
    for is_asked in [true, false] {
        let next = site.submit("chat", (1, 1), 1);
        site.pass(if is_asked { 8 } else { 310 }, |one| {
            one.succeeded = u32::from(is_asked || one.job < next)
        });
        assert_eq!(site.ready(), [(next.0 + 1, 1)]);
    }
}

#[test]
fn a_replica_that_is_too_busy_for_its_probe_finishes_its_request_first() {
    for revives in [true, false] {
        let mut site = Site::new();
        site.submit("chat", (1, 1), 2);
        // No successor finds a GPU.
        site.cluster.submit(site.cluster.leader(), gang(2));
        site.pass(6, |one| one.open = 1);
        let busy = site.endpoints.clone();
        site.probe(Readiness::Dead("no answer".into()));
        for _ in 0..60 {
            site.endpoints.clone_from(&busy);
            site.pass(1, |one| one.open = 1);
        }
        assert!(site.ready().is_empty() && site.cluster.job(JobId(2)).past.is_empty());
        if revives {
            site.probe(Readiness::Ready(Vec::new()));
        }
        site.pass(20, |_| ());
        assert_eq!(site.ready(), [(2, if revives { 1 } else { 2 })]);
    }
}

#[test]
fn only_an_idle_replica_above_its_minimum_gives_its_gpus_to_a_service_that_is_asked() {
    let mut site = Site::new();
    site.submit("kept", (1, 1), 2);
    let spare = site.submit("spare", (0, 1), 2);
    site.pass(2, |_| ());
    let asked = site.submit("asked", (0, 1), 1);
    site.pass(10, |_| ());
    assert_eq!(site.ready(), [(2, 1), (4, 1)], "nobody asks yet");
    site.pass(1, |one| one.open = u32::from(one.job > spare));
    site.asked = Some("asked");
    site.pass(10, |one| one.open = u32::from(one.job > spare));
    assert_eq!(site.ready(), [(2, 1), (4, 1)], "it is in use");
    site.pass(10, |_| ());
    assert_eq!(site.ready(), [(asked.0 + 1, 1), (2, 1)]);
    assert_eq!(site.cluster.job(spare).service.unwrap().wanted, 0);
}

#[test]
fn a_batch_of_usage_counts_once_however_often_it_comes() {
    let mut site = Site::new();
    let row = |times: u64| KeyUsage {
        service: name("chat"),
        key: "alice".into(),
        tokens: TokenCounts {
            requests: 3 * times,
            counted: 2 * times,
            input: 50 * times,
            output: 7 * times,
        },
    };
    for usage_serial in [1, 1, 2, 2, 2] {
        site.report(GatewayReport {
            usage: vec![row(1)],
            usage_serial,
            ..GatewayReport::default()
        });
    }
    site.cluster.obey(12);
    let answer = site.cluster.ask(
        site.cluster.leader(),
        Request::Report { last_ms: 3_600_000 },
    );
    let Response::Report(report) = answer else {
        panic!("{answer:?}")
    };
    assert_eq!(report.keys, [row(2)]);
}

#[test]
fn a_frozen_replica_gets_a_successor_while_its_request_is_open() {
    let mut site = Site::new();
    let service = site.submit("chat", (1, 1), 1);
    site.pass(6, |one| one.open = 1);
    let holds = vec![Endpoint {
        open: 1,
        ..site.endpoints[0].clone()
    }];
    site.probe(Readiness::Dead("no answer".into()));
    for _ in 0..40 {
        site.report(GatewayReport {
            holds: holds.clone(),
            ..GatewayReport::default()
        });
        site.cluster.obey(1);
    }
    assert_eq!(site.ready(), [(3, 1)]);
    assert!(
        site.cluster.job(JobId(2)).past.is_empty(),
        "it may still answer"
    );
    site.pass(10, |_| ());
    assert!(site.cluster.state().job(JobId(2)).is_none());
    assert_eq!(site.cluster.job(service).restarts, 1);
}

#[test]
fn an_update_on_a_full_cluster_takes_only_replicas_that_the_load_can_spare() {
    // Each old replica gets a request a second. The old and the new count, the duration of a request, and whether the update gets through.
    for (old, new, request_ms, completes) in [
        (4, 2, 10, true),
        (4, 2, 900, false),
        (4, 4, 10, false),
        (2, 4, 10, true),
    ] {
        let mut site = Site::new();
        site.answered = Some(Answered {
            requests: old,
            late: 0,
            busy_us: u64::from(old) * request_ms * 1_000,
        });
        site.submit("chat", (old, old), 1);
        site.pass(45, works);
        let update = site.submit("chat", (new, new), 1);
        for _ in 0..45 {
            site.pass(1, works);
            let (ready, least) = (site.ready(), if completes { 2 } else { old });
            assert!(ready.len() as u32 >= least, "{old} to {new}: {ready:?}");
        }
        let updated = site
            .ready()
            .iter()
            .filter(|(job, _)| *job > update.0)
            .count();
        assert_eq!(
            updated as u32,
            if completes { new } else { 0 },
            "{old} {new} {request_ms}"
        );
    }
}

#[test]
fn an_unchanged_spec_replaces_the_replicas_even_after_scaling() {
    let mut site = Site::new();
    site.files_digest = Some(7);
    site.submit("chat", (1, 1), 1);
    site.pass(3, works);
    let job = site.submit("chat", (2, 2), 1);
    site.cluster.must(Request::Scale {
        job,
        group: None,
        min_workers: 3,
        max_workers: 3,
        user: "ada".into(),
    });
    site.pass(3, works);
    assert_eq!(site.ready(), [(2, 1), (4, 1), (5, 1)]);
    site.submit("chat", (2, 2), 1);
    site.pass(15, works);
    assert_eq!(site.ready(), [(7, 1), (8, 1)]);
}
