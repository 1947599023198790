//! Service fixtures, and round trips of the messages between gateways and the leader.

use berth_api::gateway::{BucketStats, CONCURRENCY_BUCKETS, RequestCounts};
use berth_api::{GatewayReport, Request, Response};
use berth_proto::v1;
use berth_types::gateway::{KeyUsage, ReplicaEndpoint, ServiceRoute, TokenCounts};
use berth_types::service::ServiceTraffic;
use berth_types::{
    AccessKey, Epoch, GatewayRoutes, JobId, ProbeOrder, ReplicaState, ReplicaView, ServiceName,
    ServiceProbe, ServiceSpec, ServiceView, TaskKey,
};

pub(super) fn spec() -> ServiceSpec {
    ServiceSpec {
        min_replicas: 0,
        max_replicas: 8,
        ready: ServiceProbe::Http("/health".into()),
        live: Some(ServiceProbe::Grpc(String::new())),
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
        desired: 2,
        last_restart_cause: "replica 4: task 0 exited 1".into(),
        replicas: ReplicaState::ALL.map(replica).into(),
        last_replica: Some(JobId(2)),
        models: vec!["org/model".into()],
        urls: vec!["http://127.0.0.1:1/services/ada/chat".into()],
        traffic: Some(ServiceTraffic {
            span_ms: 1,
            requests: 2,
            missed: 3,
            held: 4,
        }),
    }
}

pub(super) fn check_orders(key: TaskKey) -> Vec<ProbeOrder> {
    let order = |ready| ProbeOrder {
        key,
        port: 65_535,
        ready,
        live: Some(ServiceProbe::Port),
        was_ready: true,
    };
    let command = ServiceProbe::Command(vec!["test".into(), "-e".into()]);
    vec![order(ServiceProbe::Port), order(command)]
}

fn service_name() -> ServiceName {
    ServiceName {
        user: "ada".into(),
        name: "chat".into(),
    }
}

#[test]
fn gateway_report_round_trips() {
    let endpoint = ReplicaEndpoint {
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
    let bucket = BucketStats {
        requests: 1,
        late: 2,
        busy_us: 3,
    };
    let report = GatewayReport {
        gateway: u64::MAX,
        serial: 2,
        url: "https://models".into(),
        holds: vec![endpoint],
        counts: vec![RequestCounts {
            service: service_name(),
            requests: 4,
            missed: 5,
            held: 6,
            answered: vec![bucket; CONCURRENCY_BUCKETS.len()],
            light: 7,
            waited_ms: 8,
        }],
        is_last: true,
        usage: vec![KeyUsage {
            service: service_name(),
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
    let decoded = Request::try_from(v1::GatewayReport::from(&report));
    assert_eq!(decoded, Ok(Request::Route(report.into())));
}

#[test]
fn routes_hide_restricted_keys_from_older_gateways() {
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
    let routes = GatewayRoutes {
        routes: vec![ServiceRoute {
            service: service_name(),
            models: vec!["m".into()],
            within_ms: 1,
            hold_ms: 2,
            waited_ms: 4,
            endpoints: vec![ReplicaEndpoint {
                models: vec!["adapter".into()],
                ..ReplicaEndpoint::default()
            }],
            max_concurrency: Some(3),
        }],
        keys: vec![key, scoped, expiring],
    };
    let wire = v1::Routes::try_from(Response::Routes(routes.clone())).unwrap();
    assert_eq!((wire.keys.len(), wire.restricted_keys.len()), (1, 2));
    assert_eq!(GatewayRoutes::from(wire), routes);
}
