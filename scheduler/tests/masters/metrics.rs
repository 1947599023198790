//! Tests of the `/metrics` and `/targets` endpoints: access control and contents.

use std::io::{Read, Write};
use std::net::TcpStream;

use berth_proto::v1;
use berth_proto::v1::security_client::SecurityClient;
use berth_tls::new_metrics_token;
use berth_types::{AccessRole, JobSpec, NodeSpec};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::http::Request;
use tonic::transport::Channel;

use crate::support::agent::{FakeAgent, node};
use crate::support::tls::TlsCluster;
use crate::support::{DEADLINE, ok, one_master, spec, submit, until, with_deadline};

/// Returns the status code and body. An empty `token` sends no authorisation header.
pub(crate) async fn http_get(mut channel: Channel, path: &str, token: &str) -> (u16, String) {
    let mut request = Request::get(path);
    if !token.is_empty() {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let request = request.body(Body::empty()).unwrap();
    let ready = std::future::poll_fn(|cx| GrpcService::poll_ready(&mut channel, cx));
    with_deadline(ready).await.unwrap();
    let call = GrpcService::call(&mut channel, request);
    let response = with_deadline(call).await.unwrap();
    let status = response.status().as_u16();
    let body = axum::body::to_bytes(axum::body::Body::new(response.into_body()), 1 << 20);
    let bytes = with_deadline(body).await.unwrap();
    (status, String::from_utf8(bytes.to_vec()).unwrap())
}

/// Sends an HTTP/1.1 request without TLS, and returns the raw response.
fn plain_http(address: &str, request: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let head = "HTTP/1.1\r\nhost: m1\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    write!(stream, "{request} {head}").unwrap();
    let mut response = String::new();
    let _ = stream.read_to_string(&mut response);
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_require_a_viewer_role_or_a_token() {
    let cluster = TlsCluster::start(1).await;
    let address = cluster.masters[0].address.clone();
    let scrape = async |role, name: &str| {
        let channel = cluster.connect_as(role, name);
        http_get(channel, "/metrics", "").await
    };
    // With a certificate, the role decides.
    for role in [AccessRole::Viewer, AccessRole::Submitter, AccessRole::Admin] {
        let (status, text) = scrape(role, "ada").await;
        assert_eq!(status, 200, "{text}");
        assert!(text.contains("\nberth_leader 1\n"), "{text}");
    }
    let (status, body) = scrape(AccessRole::Node, "n1").await;
    assert_eq!(status, 403);
    assert!(body.contains("node n1 may not read this"), "{body}");

    // Without a certificate, a metrics token is needed.
    let anonymous = async || {
        let connecting = berth_tls::connect_pinned(&address, cluster.authority.fingerprint());
        with_deadline(connecting).await.unwrap()
    };
    for path in ["/metrics", "/targets"] {
        let (status, body) = http_get(anonymous().await, path, "").await;
        assert_eq!(status, 401, "{body}");
    }
    let tls_dir = cluster.dir.path().join("authority");
    let token = new_metrics_token(&tls_dir, "prometheus").unwrap();
    let (status, _) = http_get(anonymous().await, "/metrics", &token).await;
    assert_eq!(status, 200);
    // A metrics token gives no access to gRPC methods.
    let call = "/berth.v1.Nodes/List";
    let (_, body) = http_get(anonymous().await, call, &token).await;
    assert_eq!(body, "");
    // Plain HTTP gets only a hint.
    assert!(plain_http(&address, "GET /metrics").contains("write https://"));

    // A revoked certificate no longer works.
    let admin = cluster.connect_as(AccessRole::Admin, "root");
    let request = v1::RevokeRequest {
        role: v1::Role::Viewer.into(),
        name: "ada".into(),
    };
    ok(SecurityClient::new(admin).revoke(request)).await;
    let (status, body) = scrape(AccessRole::Viewer, "ada").await;
    assert_eq!(status, 401);
    assert!(body.contains("is revoked"), "{body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn local_http_1_serves_metrics_but_no_grpc_calls() {
    let (_dir, master) = one_master().await;
    let responses = tokio::task::spawn_blocking(move || {
        let requests = ["GET /metrics", "GET /targets", "POST /berth.v1.Jobs/Submit"];
        requests.map(|request| plain_http(&master.address, request))
    });
    let [metrics, targets, call] = responses.await.unwrap();
    assert!(metrics.contains("\nberth_nodes{"), "{metrics}");
    assert!(targets.contains("\"__scheme__\":\"http\""), "{targets}");
    assert!(call.starts_with("HTTP/1.1 505"), "{call}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_master_lists_all_scrape_targets() {
    let cluster = TlsCluster::start(3).await;
    let needs_escaping = "rack \"7\"\\\n";
    let spec_of = |name: &str, metrics: &str| NodeSpec {
        metrics: metrics.into(),
        rack: needs_escaping.into(),
        labels: [("fabric.zone".to_owned(), "a".to_owned())].into(),
        ..node(name, 2)
    };
    // Connect to every master, since only the leader accepts an agent.
    let mut agents = Vec::new();
    // n2 serves no metrics, so it is not a target.
    for (name, metrics) in [("n1", "10.9.0.1:9400"), ("n2", "")] {
        let dialler = cluster.issue(AccessRole::Node, name);
        for master in 0..3 {
            let spec = spec_of(name, metrics);
            let agent = FakeAgent::connect(cluster.channel(&dialler, master), &spec).await;
            agents.push(tokio::spawn(agent.run()));
        }
    }

    let viewer = cluster.issue(AccessRole::Viewer, "prometheus");
    for master in 0..3 {
        let get = |path: &'static str| http_get(cluster.channel(&viewer, master), path, "");
        let nodes = async || match get("/targets?role=node").await {
            (200, text) if text != "[]" => Ok(text),
            other => Err(format!("{other:?}")),
        };
        let (text, _) = until("a node is a target", DEADLINE, nodes).await.unwrap();
        let targets: Value = serde_json::from_str(&text).unwrap();
        let expected = json!([{
            "targets": ["10.9.0.1:9400"],
            "labels": {
                "__scheme__": "https",
                "__meta_berth_role": "node",
                "__meta_berth_label_fabric_zone": "a",
                "node": "n1",
                "rack": needs_escaping,
                "gpu_model": "a100",
            },
        }]);
        assert_eq!(targets, expected);

        // Without a filter, the three masters are listed before the node.
        let (_, text) = get("/targets").await;
        let targets: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(targets.as_array().unwrap().len(), 4, "{targets}");
        assert_eq!(targets[2]["labels"]["master"], "3");
        assert_eq!(targets[2]["targets"][0], cluster.masters[2].address);
        let (status, _) = get("/targets?role=x").await;
        assert_eq!(status, 400);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn label_values_are_escaped() {
    let (_dir, master) = one_master().await;
    let needs_escaping = "a\"b\\c";
    let _agent = FakeAgent::connect(master.channel(), &node("n\"1", 2)).await;
    let job = JobSpec {
        user: needs_escaping.into(),
        ..spec("x", 1_000)
    };
    submit(&mut master.jobs(), 1, &job).await;
    let has_series = async || {
        let (_, text) = http_get(master.channel(), "/metrics", "").await;
        if text.contains("berth_gpu_time_seconds{") && text.contains("berth_node_state{") {
            Ok(text)
        } else {
            Err(text)
        }
    };
    let (text, _) = until("both series", DEADLINE, has_series).await.unwrap();
    assert!(text.contains(r#"user="a\"b\\c""#), "{text}");
    assert!(
        text.contains(r#"berth_node_state{node="n\"1",state="ready"} 1.0"#),
        "{text}"
    );
}
