//! Tests the gateway between scripted clients and replicas on raw TCP connections.
#![allow(clippy::unwrap_used)] // helpers of tests fail as tests do

mod inference;
mod restart;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_gateway::{Gateway, GatewayConfig, hash_key};
use berth_types::gateway::{ReplicaEndpoint, ServiceRoute};
use berth_types::{AccessKey, Epoch, GatewayRoutes, JobId, ServiceName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);
const CHAT: &str = "GET /services/ada/chat/x";
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok";

struct RawPeer(TcpStream);

impl RawPeer {
    async fn send(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
    }

    /// Reads up to and including `delimiter`, or to the end of the stream.
    async fn read_until(&mut self, delimiter: &str) -> String {
        let mut received = Vec::new();
        while !received.ends_with(delimiter.as_bytes()) {
            let Ok(byte) = timeout(TIMEOUT, self.0.read_u8()).await.unwrap() else {
                break;
            };
            received.push(byte);
        }
        String::from_utf8(received).unwrap()
    }

    async fn read_rest(mut self) -> String {
        self.read_until("\0").await
    }
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Accepts a connection and reads its request head.
async fn accept_request(replica: &TcpListener) -> (RawPeer, String) {
    let mut peer = RawPeer(timeout(TIMEOUT, replica.accept()).await.unwrap().unwrap().0);
    let head = peer.read_until("\r\n\r\n").await;
    (peer, head)
}

/// Like `accept_request`, but skips the gateway's own `/v1/models` requests.
async fn accept_proxied_request(replica: &TcpListener) -> (RawPeer, String) {
    loop {
        let (peer, head) = accept_request(replica).await;
        if !head.starts_with("GET /v1/models ") {
            return (peer, head);
        }
    }
}

fn route(name: &str, replicas: &[SocketAddr]) -> ServiceRoute {
    let (user, name) = name.split_once('/').unwrap();
    let endpoint = |address: &SocketAddr| ReplicaEndpoint {
        job: JobId(address.port().into()),
        epoch: Epoch(1),
        address: address.to_string(),
        ..ReplicaEndpoint::default()
    };
    ServiceRoute {
        service: ServiceName {
            user: user.into(),
            name: name.into(),
        },
        models: vec![format!("org/{name}-7b")],
        within_ms: 60_000,
        hold_ms: 60_000,
        endpoints: replicas.iter().map(endpoint).collect(),
        ..ServiceRoute::default()
    }
}

struct TestGateway(Arc<Gateway>, SocketAddr);

impl TestGateway {
    async fn start(keys: bool, routes: Vec<ServiceRoute>) -> Self {
        let (listener, listen) = listen().await;
        let gateway = Self(
            Gateway::new(GatewayConfig {
                listen,
                tls: None,
                require_keys: keys,
            }),
            listen,
        );
        gateway.set_routes(routes);
        tokio::spawn(Arc::clone(&gateway.0).serve(listener.into(), std::future::pending()));
        gateway
    }

    fn set_routes(&self, routes: Vec<ServiceRoute>) {
        let key = AccessKey {
            user: "ada".into(),
            sha256: hash_key("secret"),
            ..AccessKey::default()
        };
        let scoped = AccessKey {
            name: "alice".into(),
            sha256: hash_key("scoped"),
            services: vec!["chat".into()],
            ..key.clone()
        };
        let expired = AccessKey {
            name: "old".into(),
            sha256: hash_key("expired"),
            expires_ms: Some(1),
            ..key.clone()
        };
        self.0.set_routes(GatewayRoutes {
            routes,
            keys: vec![key, scoped, expired],
        });
    }

    async fn send_raw(&self, text: &str) -> RawPeer {
        let mut peer = RawPeer(TcpStream::connect(self.1).await.unwrap());
        peer.send(text).await;
        peer
    }

    async fn request(&self, line: &str, headers: &str, body: &str) -> RawPeer {
        let length = body.len();
        self.send_raw(&format!("{line} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{headers}content-length: {length}\r\n\r\n{body}")).await
    }

    async fn wait_for_report(&self, condition: impl Fn(&berth_api::GatewayReport) -> bool) {
        berth_testkit::wait::until_true("the report", || condition(&self.0.report())).await;
    }
}

#[tokio::test]
async fn stream_is_relayed_immediately_outlives_route_and_ends_with_client() {
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(false, vec![route("ada/chat", &[address])]).await;
    let mut client = gateway
        .request(
            "GET /services/ada/chat/a%2Fb?c=d",
            "x-forwarded-for: 10.0.0.1\r\n",
            "",
        )
        .await;
    let (mut server, head) = accept_request(&replica).await;
    assert!(
        head.starts_with("GET /a%2Fb?c=d ") && head.contains("x-forwarded-for: 127.0.0.1\r\n"),
        "{head}"
    );
    gateway.set_routes(Vec::new());
    server
        .send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nfirst\r\n")
        .await;
    assert!(client.read_until("first").await.starts_with("HTTP/1.1 200"));
    assert_eq!(gateway.0.report().holds[0].open, 1);
    drop(client);
    assert_eq!(server.read_rest().await, "");
    gateway
        .wait_for_report(|report| report.holds.is_empty())
        .await;
}

#[tokio::test]
async fn client_disconnect_before_first_byte_reaches_replica() {
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(false, vec![route("ada/chat", &[address])]).await;
    let client = gateway.request("POST /v1/completions", "", "{}").await;
    let (server, _) = accept_request(&replica).await;
    drop(client);
    assert_eq!(server.read_rest().await, "{}");
    gateway
        .wait_for_report(|report| report.holds[0].open == 0)
        .await;
}

#[tokio::test]
async fn replica_with_fewest_in_flight_requests_is_chosen() {
    let (busy, address_a) = listen().await;
    let (free, address_b) = listen().await;
    let gateway = TestGateway::start(false, vec![route("ada/chat", &[address_a])]).await;
    let _long = (
        gateway.request(CHAT, "", "").await,
        accept_request(&busy).await,
    );
    gateway.set_routes(vec![route("ada/chat", &[address_a, address_b])]);
    for _ in 0..4 {
        let client = gateway.request(CHAT, "", "").await;
        accept_request(&free).await.0.send(OK).await;
        assert!(client.read_rest().await.ends_with("ok"));
    }
}

#[tokio::test]
async fn queued_requests_are_reported_and_time_out() {
    let gateway = TestGateway::start(false, vec![route("ada/chat", &[])]).await;
    let stays = gateway.request(CHAT, "", "").await;
    let leaves = gateway.request(CHAT, "", "").await;
    gateway
        .wait_for_report(|report| report.counts.iter().any(|counts| counts.held == 2))
        .await;
    drop(leaves);
    gateway
        .wait_for_report(|report| report.counts[0].held == 1)
        .await;
    let (replica, address) = listen().await;
    gateway.set_routes(vec![route("ada/chat", &[address])]);
    accept_request(&replica).await.0.send(OK).await;
    assert!(stays.read_rest().await.ends_with("ok"));

    gateway.set_routes(vec![ServiceRoute {
        hold_ms: 1,
        ..route("ada/chat", &[])
    }]);
    let refused = gateway.request(CHAT, "", "").await.read_rest().await;
    assert!(
        refused.starts_with("HTTP/1.1 503")
            && refused.contains("retry-after")
            && refused.contains("berth why chat"),
        "{refused}"
    );
}

#[tokio::test]
async fn request_is_retried_only_if_it_cannot_have_started() {
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(
        false,
        vec![route("ada/chat", &[closed.local_addr().unwrap(), address])],
    )
    .await;
    for _ in 0..3 {
        let client = gateway.request("POST /v1/completions", "", "{}").await;
        let (mut server, _) = accept_request(&replica).await;
        assert_eq!(server.read_until("}").await, "{}");
        server.send(OK).await;
        assert!(client.read_rest().await.ends_with("ok"));
    }
    let client = gateway.request(CHAT, "", "").await;
    drop(accept_request(&replica).await);
    assert!(client.read_rest().await.starts_with("HTTP/1.1 502"));
}

#[tokio::test]
async fn truncated_response_does_not_look_complete() {
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(false, vec![route("ada/chat", &[address])]).await;
    let mut client = gateway.request(CHAT, "", "").await;
    let (mut server, _) = accept_request(&replica).await;
    server
        .send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n")
        .await;
    client.read_until("half").await;
    drop(server);
    assert!(!client.read_rest().await.contains('0'));
    gateway
        .wait_for_report(|report| report.counts.iter().any(|counts| counts.missed == 1))
        .await;
}

#[tokio::test]
async fn model_selects_service_and_is_renamed_for_its_server() {
    let (_chat, address_a) = listen().await;
    let (code, address_b) = listen().await;
    let gateway = TestGateway::start(
        false,
        vec![
            route("ada/chat", &[address_a]),
            route("bob/code", &[address_b]),
        ],
    )
    .await;
    for model in ["code", "bob/code", "org/code-7b"] {
        let _client = gateway
            .request(
                "POST /v1/chat/completions",
                "",
                &format!(r#"{{"model":"{model}"}}"#),
            )
            .await;
        assert_eq!(
            accept_request(&code).await.0.read_until("}").await,
            r#"{"model":"org/code-7b"}"#
        );
    }
    let unknown = gateway
        .request("POST /v1/embeddings", "", r#"{"model":"x"}"#)
        .await
        .read_rest()
        .await;
    assert!(
        unknown.starts_with("HTTP/1.1 404") && unknown.contains("ada/chat, bob/code"),
        "{unknown}"
    );
    let models = gateway
        .request("GET /v1/models", "", "")
        .await
        .read_rest()
        .await;
    assert!(
        ["\"chat\"", "\"org/code-7b\""]
            .iter()
            .all(|id| models.contains(id)),
        "{models}"
    );
    assert!(
        gateway
            .request("GET /targets", "", "")
            .await
            .read_rest()
            .await
            .contains(&address_b.to_string())
    );
    let metrics = gateway
        .request("GET /metrics", "", "")
        .await
        .read_rest()
        .await;
    assert!(
        metrics.contains(r#"berth_gateway_ready_replicas{user="bob",service="code"} 1"#),
        "{metrics}"
    );
}

#[tokio::test]
async fn key_grants_only_owner_services_and_is_not_forwarded() {
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(
        true,
        vec![route("ada/chat", &[address]), route("bob/code", &[address])],
    )
    .await;
    let key = "authorization: Bearer secret\r\n";
    for (line, headers, status) in [
        (CHAT, "", "401"),
        (CHAT, "authorization: Bearer wrong\r\n", "401"),
        ("GET /metrics", "", "401"),
        ("GET /services/bob/code/x", key, "404"),
        ("GET /v1/models", key, "200"),
        ("GET /health", "", "200"),
        ("GET /health", "berth-service: bob/code\r\n", "401"),
        ("HEAD /v1/models", key, "200"),
        ("GET /v1/realtime?model=code", key, "404"),
    ] {
        let response = gateway.request(line, headers, "").await.read_rest().await;
        assert!(
            response[9..].starts_with(status) && !response.contains("code-7b"),
            "{line}: {response}"
        );
    }
    let twice = format!("{key}x-api-key: secret\r\n");
    let _client = gateway.request(CHAT, &twice, "").await;
    assert!(!accept_proxied_request(&replica).await.1.contains("secret"));
}

#[tokio::test]
async fn restricted_key_is_limited_by_scope_and_expiry() {
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(
        true,
        vec![route("ada/chat", &[address]), route("ada/code", &[address])],
    )
    .await;
    for (line, key, status) in [
        ("GET /services/ada/code/x", "scoped", "404"),
        ("GET /v1/realtime?model=org%2Fcode-7b", "scoped", "404"),
        ("GET /targets", "scoped", "403"),
        ("GET /metrics", "scoped", "403"),
        (CHAT, "expired", "401"),
    ] {
        let response = gateway
            .request(line, &format!("berth-key: {key}\r\n"), "")
            .await
            .read_rest()
            .await;
        assert!(
            response[9..].starts_with(status)
                && !response.contains("available: ada/chat, ada/code"),
            "{line}: {response}"
        );
    }
    let _client = gateway
        .request(
            CHAT,
            "berth-key: scoped\r\nauthorization: Bearer its-own\r\n",
            "",
        )
        .await;
    let head = accept_request(&replica).await.1;
    assert!(
        head.contains("its-own") && !head.contains("scoped"),
        "{head}"
    );
}

#[tokio::test]
async fn new_service_is_found_after_next_route_update() {
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(false, Vec::new()).await;
    let mut client = gateway.request("GET /services/ada/chat/x", "", "").await;
    let early = timeout(Duration::from_millis(50), client.0.read_u8()).await;
    assert!(early.is_err(), "it is refused by the old routes");
    gateway.0.report();
    gateway.set_routes(vec![route("ada/chat", &[address])]);
    assert!(accept_request(&replica).await.1.starts_with("GET /x "));
}

#[tokio::test]
async fn oversized_and_foreign_origin_requests_are_rejected() {
    let gateway = TestGateway::start(false, vec![route("ada/chat", &[])]).await;
    let long = format!("x: {}\r\n", "y".repeat(70_000));
    for (headers, status) in [
        ("host: localhost\r\ncontent-length: 200000000\r\n", "413"),
        (&long, "431"),
        ("host: example.org\r\n", "403"),
        ("host: localhost\r\norigin: https://example.org\r\n", "403"),
    ] {
        let response = gateway
            .send_raw(&format!("POST /v1/completions HTTP/1.1\r\n{headers}\r\n"))
            .await
            .read_until("\r\n")
            .await;
        assert!(response.contains(status), "{status}: {response}");
    }
}

#[tokio::test]
async fn websocket_counts_as_in_flight_until_closed() {
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(false, vec![route("ada/chat", &[address])]).await;
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";
    let mut client = gateway
        .send_raw(&format!("{CHAT} HTTP/1.1\r\nhost: localhost\r\n{upgrade}"))
        .await;
    let (mut server, _) = accept_request(&replica).await;
    server
        .send(&format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}"))
        .await;
    assert!(
        client
            .read_until("\r\n\r\n")
            .await
            .starts_with("HTTP/1.1 101")
    );
    client.send("ping").await;
    assert_eq!(
        (
            server.read_until("ping").await.as_str(),
            gateway.0.report().holds[0].open
        ),
        ("ping", 1)
    );
    drop((client, server));
    gateway
        .wait_for_report(|report| report.holds[0].open == 0)
        .await;
}

#[tokio::test]
async fn cross_origin_request_with_key_is_allowed_and_cookies_are_joined() {
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(true, vec![route("ada/chat", &[address])]).await;
    let origin = "origin: https://example.org\r\n";
    let allowed = "access-control-allow-origin: https://example.org";
    let preflight = format!("{origin}access-control-request-method: POST\r\n");
    let first = gateway
        .request("OPTIONS /v1/completions", &preflight, "")
        .await;
    let first = first.read_rest().await;
    assert!(
        first.contains(" 204 ") && first.contains(allowed),
        "{first}"
    );
    let headers = format!("{origin}berth-key: secret\r\ncookie: a=1\r\ncookie: b=2\r\n");
    let client = gateway.request(CHAT, &headers, "").await;
    let (mut server, head) = accept_request(&replica).await;
    assert!(head.contains("cookie: a=1; b=2\r\n"), "{head}");
    server.send(OK).await;
    assert!(client.read_rest().await.contains(allowed));
}

#[tokio::test]
async fn throttled_request_counts_as_late_at_its_concurrency() {
    let (replica, address) = listen().await;
    let gateway = TestGateway::start(false, vec![route("ada/chat", &[address])]).await;
    let _first = (
        gateway.request(CHAT, "", "").await,
        accept_request(&replica).await,
    );
    let second = gateway.request(CHAT, "", "").await;
    let full = OK.replace("200 OK", "429 Too Many Requests");
    accept_request(&replica).await.0.send(&full).await;
    second.read_rest().await;
    let is_late = |counts: &berth_api::gateway::RequestCounts| {
        counts.answered.get(1).is_some_and(|level| level.late == 1)
    };
    gateway
        .wait_for_report(|report| report.counts.iter().any(is_late))
        .await;
}
