//! Services, and what gateways and the leader tell each other.

use berth_api::gateway::{Answered, CROWDS, Counts};
use berth_api::{GatewayReport, Request, Response};
use berth_proto::v1;
use berth_types::gateway::{Endpoint, KeyUsage, Route, TokenCounts};
use berth_types::service::Traffic;
use berth_types::{
    AccessKey, Check, CheckOrder, Epoch, JobId, ReplicaState, ReplicaView, Routes, ServiceName,
    ServiceSpec, ServiceView, TaskKey,
};

pub(super) fn spec() -> ServiceSpec {
    ServiceSpec {
        min_replicas: 0,
        max_replicas: 8,
        ready: Check::Http("/health".into()),
        live: Some(Check::Grpc(String::new())),
        start_timeout_ms: 1,
        drain_ms: 0,
        share_ppm: 999_000,
        within_ms: 2,
        in_place: true,
        max_concurrency: Some(3),
        files_digest: Some(u64::MAX),
    }
}

pub(super) fn view() -> ServiceView {
    let replica = |state| ReplicaView {
        job: JobId(4),
        state,
        address: "[::1]:8000".into(),
        node: "n1".into(),
        text: "GET /health: 503".into(),
        open: 7,
    };
    ServiceView {
        wanted: 2,
        last_restart_cause: "replica 4: task 0 exited 1".into(),
        replicas: ReplicaState::ALL.map(replica).into(),
        last_replica: Some(JobId(2)),
        models: vec!["org/model".into()],
        urls: vec!["http://127.0.0.1:1/services/ada/chat".into()],
        traffic: Some(Traffic {
            span_ms: 1,
            requests: 2,
            missed: 3,
            held: 4,
        }),
    }
}

pub(super) fn orders(key: TaskKey) -> Vec<CheckOrder> {
    let order = |ready| CheckOrder {
        key,
        port: 65_535,
        ready,
        live: Some(Check::Port),
        was_ready: true,
    };
    [
        Check::Port,
        Check::Command(vec!["test".into(), "-e".into()]),
    ]
    .map(order)
    .into()
}

#[test]
fn reports() {
    let service = ServiceName {
        user: "ada".into(),
        name: "chat".into(),
    };
    let endpoint = Endpoint {
        job: JobId(1),
        epoch: Epoch(2),
        address: "n1:80".into(),
        open: 3,
        models: vec!["adapter".into()],
        succeeded: 4,
        failed: 5,
        ejections: 6,
        is_canary: true,
    };
    let answered = vec![
        Answered {
            requests: 1,
            late: 2,
            busy_us: 3
        };
        CROWDS.len()
    ];
    let report = GatewayReport {
        gateway: u64::MAX,
        serial: 2,
        url: "https://models".into(),
        holds: vec![endpoint.clone()],
        counts: vec![Counts {
            service: service.clone(),
            requests: 4,
            missed: 5,
            held: 6,
            answered,
            light: 7,
            waited_ms: 8,
        }],
        is_last: true,
        usage: vec![KeyUsage {
            service: service.clone(),
            key: "laptop".into(),
            tokens: TokenCounts {
                requests: 4,
                counted: 3,
                input: 2,
                output: 1,
            },
        }],
        usage_serial: 1,
    };
    let read = Request::try_from(v1::GatewayReport::from(&report));
    assert_eq!(read, Ok(Request::Route(report.into())));
}

#[test]
fn routes_keep_restricted_keys_from_older_gateways() {
    let key = AccessKey {
        user: "ada".into(),
        name: "laptop".into(),
        sha256: "ab".repeat(32),
        created_ms: 1,
        used_ms: Some(2),
        ..AccessKey::default()
    };
    let scoped = AccessKey {
        services: vec!["chat".into()],
        ..key.clone()
    };
    let expiring = AccessKey {
        expires_ms: Some(3),
        ..key.clone()
    };
    let routes = Routes {
        routes: vec![Route {
            service: ServiceName {
                user: "ada".into(),
                name: "chat".into(),
            },
            models: vec!["m".into()],
            within_ms: 1,
            hold_ms: 2,
            waited_ms: 4,
            endpoints: vec![Endpoint {
                models: vec!["adapter".into()],
                ..Endpoint::default()
            }],
            max_concurrency: Some(3),
        }],
        keys: vec![key, scoped, expiring],
    };
    let wire = v1::Routes::try_from(Response::Routes(routes.clone())).unwrap();
    assert_eq!((wire.keys.len(), wire.restricted_keys.len()), (1, 2));
    assert_eq!(Routes::from(wire), routes);
}
