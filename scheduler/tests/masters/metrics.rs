//! Metrics and targets of masters: who reads them, and what they say.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::agent::{FakeAgent, node};
use crate::support::tls::Secured;
use crate::support::{DEADLINE, ok, one_master, spec, submit, until, within};
use berth_proto::v1;
use berth_proto::v1::security_client::SecurityClient;
use berth_tls::new_metrics_token;
use berth_types::{NodeSpec, Role};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::http::Request;
use tonic::transport::Channel;

/// Status and text of a page.
async fn read(mut channel: Channel, path: &str, token: &str) -> (u16, String) {
    let mut request = Request::get(path);
    if !token.is_empty() {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let request = request.body(Body::empty()).unwrap();
    std::future::poll_fn(|cx| GrpcService::poll_ready(&mut channel, cx))
        .await
        .unwrap();
    let answer = GrpcService::call(&mut channel, request).await.unwrap();
    let status = answer.status().as_u16();
    let body = axum::body::Body::new(answer.into_body());
    let bytes = axum::body::to_bytes(body, 1 << 20).await.unwrap();
    (status, String::from_utf8(bytes.to_vec()).unwrap())
}

/// What this host's programs get in the clear.
fn ask(address: &str, request: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let head = "HTTP/1.1\r\nhost: m1\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    write!(stream, "{request} {head}").unwrap();
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer);
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn who_may_see_the_cluster_reads_its_metrics() {
    let cluster = within(Secured::start(1)).await;
    let address = cluster.masters[0].address.clone();
    let page = async |role, name: &str| {
        let channel = cluster.channel(&cluster.issue(role, name), 0);
        within(read(channel, "/metrics", "")).await
    };
    for role in [Role::Viewer, Role::Submitter, Role::Admin] {
        let (status, text) = page(role, "ada").await;
        assert_eq!(status, 200, "{text}");
        assert!(text.contains("\nberth_leader 1\n"), "{text}");
    }
    let (status, why) = page(Role::Node, "n1").await;
    assert_eq!(status, 403);
    assert!(why.contains("node n1 may not read this"), "{why}");

    let anonymous = async || {
        let found = berth_tls::anonymous(&address, cluster.authority.fingerprint());
        within(found).await.unwrap()
    };
    for path in ["/metrics", "/targets"] {
        let (status, why) = within(read(anonymous().await, path, "")).await;
        assert_eq!(status, 401, "{why}");
    }
    let tls_dir = cluster.dir.path().join("authority");
    let token = new_metrics_token(&tls_dir, "prometheus").unwrap();
    let (status, _) = within(read(anonymous().await, "/metrics", &token)).await;
    assert_eq!(status, 200);
    // It reads pages and calls nothing.
    let call = "/berth.v1.Nodes/List";
    let (_, why) = within(read(anonymous().await, call, &token)).await;
    assert_eq!(why, "");
    assert!(ask(&address, "GET /metrics").contains("write https://"));

    let admin = cluster.channel(&cluster.issue(Role::Admin, "root"), 0);
    let request = v1::RevokeRequest {
        role: v1::Role::Viewer.into(),
        name: "ada".into(),
    };
    within(ok(SecurityClient::new(admin).revoke(request))).await;
    let (status, why) = page(Role::Viewer, "ada").await;
    assert_eq!(status, 401);
    assert!(why.contains("is revoked"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn this_host_reads_pages_over_http_1_and_calls_nothing() {
    let (_dir, master) = within(one_master()).await;
    let answers = tokio::task::spawn_blocking(move || {
        let requests = ["GET /metrics", "GET /targets", "POST /berth.v1.Jobs/Submit"];
        requests.map(|request| ask(&master.address, request))
    });
    let [metrics, targets, call] = answers.await.unwrap();
    assert!(metrics.contains("\nberth_nodes{"), "{metrics}");
    assert!(targets.contains("\"__scheme__\":\"http\""), "{targets}");
    assert!(call.starts_with("HTTP/1.1 505"), "{call}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_master_names_all_that_serves_metrics() {
    let cluster = within(Secured::start(3)).await;
    let odd = "rack \"7\"\\\n";
    let spec_of = |name: &str, metrics: &str| NodeSpec {
        metrics: metrics.into(),
        rack: odd.into(),
        labels: [("fabric.zone".to_owned(), "a".to_owned())].into(),
        ..node(name, 2)
    };
    // Only the leader keeps an agent; the others send it away.
    let mut agents = Vec::new();
    for (name, metrics) in [("n1", "10.9.0.1:9400"), ("n2", "")] {
        let own = cluster.issue(Role::Node, name);
        for master in 0..3 {
            let spec = spec_of(name, metrics);
            let agent = FakeAgent::connect(cluster.channel(&own, master), &spec);
            let agent = within(agent).await.expect("a stream");
            agents.push(tokio::spawn(agent.obey()));
        }
    }
    let viewer = cluster.issue(Role::Viewer, "prometheus");
    for master in 0..3 {
        let nodes = async || {
            let channel = cluster.channel(&viewer, master);
            match read(channel, "/targets?role=node", "").await {
                (200, text) if text != "[]" => Ok(text),
                other => Err(format!("{other:?}")),
            }
        };
        let (text, _) = until("a node is a target", DEADLINE, nodes).await.unwrap();
        let known: Value = serde_json::from_str(&text).unwrap();
        let expected = json!([{
            "targets": ["10.9.0.1:9400"],
            "labels": {
                "__scheme__": "https",
                "__meta_berth_role": "node",
                "__meta_berth_label_fabric_zone": "a",
                "node": "n1",
                "rack": odd,
                "gpu_model": "a100",
            },
        }]);
        assert_eq!(known, expected);
        let all = within(read(cluster.channel(&viewer, master), "/targets", "")).await;
        let known: Value = serde_json::from_str(&all.1).unwrap();
        assert_eq!(known.as_array().unwrap().len(), 4, "{known}");
        assert_eq!(known[2]["labels"]["master"], "3");
        assert_eq!(known[2]["targets"][0], cluster.masters[2].address);
        let wrong = within(read(
            cluster.channel(&viewer, master),
            "/targets?role=x",
            "",
        ))
        .await;
        assert_eq!(wrong.0, 400);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn texts_of_users_stay_texts() {
    let (_dir, master) = within(one_master()).await;
    let odd = "a\"b\\c";
    let agent = FakeAgent::connect(master.channel(), &node("n\"1", 2)).await;
    let _agent = agent.expect("registered");
    let job = berth_types::JobSpec {
        user: odd.into(),
        ..spec("x", 1_000)
    };
    within(submit(&mut master.jobs(), 1, &job)).await;
    let settled = async || {
        let (_, text) = read(master.channel(), "/metrics", "").await;
        match text.contains("berth_gpu_time_seconds{") && text.contains("berth_node_state{") {
            true => Ok(text),
            false => Err(text),
        }
    };
    let (text, _) = until("both series", DEADLINE, settled).await.unwrap();
    assert!(text.contains(r#"user="a\"b\\c""#), "{text}");
    assert!(
        text.contains(r#"berth_node_state{node="n\"1",state="ready"} 1.0"#),
        "{text}"
    );
}
