use std::net::SocketAddr;

use axum::routing::get;
use berth_types::Identity;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::*;
use crate::authority::NODE_NAME;
use crate::dial::{private, provider, roots};
use crate::{Authority, Dialler, Signed, lifetime_ms, new_metrics_token, save_identity};

/// Nothing here takes this long; a test that does has found something.
const DEADLINE: Duration = Duration::from_secs(20);

/// A node that serves a page.
struct Node {
    authority: Authority,
    dir: tempfile::TempDir,
    acceptor: NodeAcceptor,
    address: SocketAddr,
}

impl Node {
    async fn start() -> Self {
        let authority = Authority::generate(now_ms()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let own = issue(&authority, Role::Node, "n1");
        save_identity(dir.path(), &authority, &own).unwrap();
        let acceptor = NodeAcceptor::new(Dialler::from_dir(dir.path()).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let readers = Readers::of_node(&acceptor, Some(dir.path()), Role::MAY_SEE);
        let pages = readers.guard(Router::new().route("/metrics", get(async || "up 1\n")));
        let door = acceptor.clone();
        tokio::spawn(async move { serve_pages(listener, Some(&door), pages).await });
        Self {
            authority,
            dir,
            acceptor,
            address,
        }
    }

    /// The first line of an answer, and the last.
    async fn read(&self, own: Option<&Signed>, token: &str) -> (String, String) {
        let stream = TcpStream::connect(self.address).await.unwrap();
        let client = TlsConnector::from(client(&self.authority, own));
        let name = ServerName::try_from(NODE_NAME).unwrap();
        ask(client.connect(name, stream).await.unwrap(), token).await
    }
}

fn issue(authority: &Authority, role: Role, name: &str) -> Signed {
    let identity = Identity::new(role, name).unwrap();
    let signed = authority.issue(&identity, now_ms(), lifetime_ms(role));
    signed.unwrap()
}

/// As a scraper that speaks HTTP/1.1.
fn client(authority: &Authority, own: Option<&Signed>) -> Arc<ClientConfig> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots(&authority.certificates).unwrap());
    let mut config = match own {
        Some(own) => config
            .with_client_auth_cert(vec![own.certificate.clone()], private(own))
            .unwrap(),
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config)
}

async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin, token: &str) -> (String, String) {
    let token = match token {
        "" => String::new(),
        token => format!("authorization: Bearer {token}\r\n"),
    };
    let request = format!("GET /metrics HTTP/1.1\r\nhost: n1\r\nconnection: close\r\n{token}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // A server that closes without a word of TLS has said all the same.
    let read = timeout(DEADLINE, stream.read_to_end(&mut answer)).await;
    let _ = read.expect("an answer");
    let answer = String::from_utf8(answer).unwrap();
    let line = |line: Option<&str>| line.unwrap_or_default().to_owned();
    let mut lines = answer.lines();
    (line(lines.next()), line(lines.next_back()))
}

const FINE: &str = "HTTP/1.1 200 OK";

#[tokio::test]
async fn whoever_may_see_the_cluster_reads_pages_and_nobody_else() {
    let node = Node::start().await;
    let read = async |role, name| {
        node.read(Some(&issue(&node.authority, role, name)), "")
            .await
    };
    for role in [Role::Viewer, Role::Submitter, Role::Admin] {
        assert_eq!(read(role, "ada").await, (FINE.into(), "up 1".into()));
    }
    let (status, why) = read(Role::Node, "n2").await;
    assert!(status.contains("403"), "{status}");
    assert_eq!(
        why,
        "node n2 may not read this: it is for admin, submitter, viewer, page"
    );
    let (status, why) = node.read(None, "").await;
    assert!(
        status.contains("401") && why.contains("show a certificate"),
        "{status} {why}"
    );

    // Another cluster's certificate does not get as far as a page.
    let other = Authority::generate(now_ms()).unwrap();
    let stranger = issue(&other, Role::Admin, "eve");
    let (status, _) = node.read(Some(&stranger), "").await;
    assert_eq!(status, "");
}

#[tokio::test]
async fn a_token_reads_pages_until_it_is_deleted() {
    let node = Node::start().await;
    let token = new_metrics_token(node.dir.path(), "prometheus").unwrap();
    assert_eq!(node.read(None, &token).await.0, FINE);
    // Also beside a certificate that does not help.
    let n2 = issue(&node.authority, Role::Node, "n2");
    assert_eq!(node.read(Some(&n2), &token).await.0, FINE);
    let (status, why) = node.read(None, "berthm1.guess").await;
    assert!(
        status.contains("401") && why.contains("not known here"),
        "{status} {why}"
    );
    std::fs::write(node.dir.path().join(METRICS_TOKENS), "").unwrap();
    assert!(node.read(None, &token).await.0.contains("401"));
}

#[tokio::test]
async fn who_is_revoked_reads_nothing_more() {
    let node = Node::start().await;
    let [ada, bob] = ["ada", "bob"].map(|name| issue(&node.authority, Role::Viewer, name));
    assert_eq!(node.read(Some(&ada), "").await.0, FINE);
    let revoked = Identity::new(Role::Viewer, "ada").unwrap();
    node.acceptor.revoke([(revoked, 0)].into());
    let (status, why) = node.read(Some(&ada), "").await;
    assert!(status.contains("401"), "{status}");
    assert!(
        why.contains("the certificate of viewer ada is revoked"),
        "{why}"
    );
    assert_eq!(node.read(Some(&bob), "").await.0, FINE);
}

#[tokio::test]
async fn plain_http_is_for_this_host_and_is_told_so_elsewhere() {
    let node = Node::start().await;
    let stream = TcpStream::connect(node.address).await.unwrap();
    assert_eq!(ask(stream, "").await, (FINE.into(), "up 1".into()));

    // A master's port speaks TLS with everybody.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = Acceptor::new(node.authority, 1).unwrap();
    let _connections = crate::incoming(listener, Some(Arc::new(acceptor)));
    let mut stream = TcpStream::connect(address).await.unwrap();
    // Some clients write line by line: an answer before the last one would break the connection.
    stream.set_nodelay(true).unwrap();
    let line = b"GET /targets HTTP/1.1\r\nx-next: ";
    stream.write_all(line).await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    let (status, why) = ask(stream, "").await;
    assert!(
        status.contains("400") && why.contains("write https://"),
        "{status} {why}"
    );
}

#[tokio::test]
async fn connections_that_say_nothing_leave_room_for_readers() {
    let node = Node::start().await;
    let mut idle = Vec::new();
    for _ in 0..AT_ONCE - 1 {
        idle.push(TcpStream::connect(node.address).await.unwrap());
    }
    let ada = issue(&node.authority, Role::Viewer, "ada");
    assert_eq!(node.read(Some(&ada), "").await.0, FINE);
    // With all places taken, the next one waits until one is given up: those say nothing, so the handshake's time ends them.
    idle.push(TcpStream::connect(node.address).await.unwrap());
    assert_eq!(node.read(Some(&ada), "").await.0, FINE);
}

#[tokio::test]
async fn a_page_is_made_once_for_all_who_ask_together() {
    let page = Page::default();
    let made = std::sync::atomic::AtomicU32::new(0);
    let make = async || {
        made.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        Ok::<_, ()>("text".to_owned())
    };
    for _ in 0..3 {
        assert_eq!(page.get(make()).await.unwrap(), "text");
    }
    assert_eq!(made.into_inner(), 1);
    assert!(Page::default().get(async { Err::<String, _>(7) }).await == Err(7));
}

#[test]
fn a_token_is_found_with_its_scheme_or_alone() {
    for (value, expected) in [
        ("Bearer t", Some("t")),
        ("bearer  t ", Some("t")),
        (" t", Some("t")),
        ("Basic dTpw", None),
    ] {
        let value = header::HeaderValue::from_static(value);
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value)]);
        assert_eq!(token(&headers), expected);
    }
    assert_eq!(token(&HeaderMap::new()), None);
}
