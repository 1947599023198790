//! How a master accepts connections: in the clear on one host, or with TLS and a certificate from whoever dials.
//!
//! Who has no certificate may still connect: joining needs that. What it may call is the master's to say. A connection
//! ends when the certificate on it ends or is revoked.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::task::{Context, Poll};
use std::time::Duration;

use berth_types::{Identity, Role};
use rustls::ServerConfig;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Sleep, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use crate::dial::{private, provider, roots};
use crate::{Authority, DAEMON_MS, Dialler, Leaf, NodeAcceptor, Signed, TlsError, now_ms};

/// A handshake may take so long.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// Handshakes at once: each costs a signature and a check of one.
const HANDSHAKES: usize = 256;
/// Who joins is done by then.
const ANONYMOUS_MS: u64 = 30_000;
/// Accepted connections that wait for the server.
const BACKLOG: usize = 64;
/// After the system refused a connection (too many open files).
const PAUSE: Duration = Duration::from_millis(50);
/// Every TLS connection begins with this byte.
const TLS: u8 = 0x16;
/// Longest request that such a client may send before it is answered.
const REQUEST: usize = 16_384;
/// For a browser or a scraper that says `http://` to a port that speaks TLS.
const SPEAKS_TLS: &str = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
    this port speaks TLS: write https://, and show a certificate or a token (see docs/operate/monitoring.md of Berth)\n";

/// The other end of a connection; in the extensions of every request.
#[derive(Clone, Debug)]
pub struct Remote {
    /// Who it is.
    pub peer: Peer,
    /// Where it is; `None` on a Unix socket.
    pub address: Option<SocketAddr>,
    /// At a master without TLS: its user id, if the kernel tells it.
    pub uid: Option<u32>,
}

/// Who is at the other end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// Somebody on this host: there is no TLS.
    Local,
    /// Somebody without a certificate.
    Anonymous,
    /// Whom a certificate names.
    Certified(Arc<Leaf>),
}

/// A master's side of TLS.
#[derive(Debug)]
pub struct Acceptor {
    authority: Authority,
    master: Identity,
    config: RwLock<Arc<ServerConfig>>,
    dialler: Dialler,
    registry: Arc<Registry>,
}

impl Acceptor {
    /// For master `id`, which signs its own certificate.
    ///
    /// # Errors
    /// If there is no randomness, or the authority cannot be used.
    pub fn new(authority: Authority, id: u64) -> Result<Self, TlsError> {
        let master = Identity::new(Role::Master, id.to_string()).map_err(TlsError::Certificate)?;
        let signed = authority.issue(&master, now_ms(), DAEMON_MS)?;
        Ok(Self {
            config: RwLock::new(server_config(&authority, &signed)?),
            dialler: Dialler::held(&authority, &signed)?,
            authority,
            master,
            registry: Arc::default(),
        })
    }

    /// What signs and seals.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// The way to other masters.
    pub fn dialler(&self) -> &Dialler {
        &self.dialler
    }

    /// Replaces its own certificate at two thirds of its life, and ends connections whose certificates have ended.
    ///
    /// # Errors
    /// If a new one is due and cannot be made.
    pub fn tick(&self, now_ms: u64) -> Result<(), TlsError> {
        self.registry.sweep(now_ms);
        if self
            .dialler
            .leaf()
            .is_some_and(|own| own.renew_at_ms() > now_ms)
        {
            return Ok(());
        }
        let signed = self.authority.issue(&self.master, now_ms, DAEMON_MS)?;
        let config = server_config(&self.authority, &signed)?;
        *self.config.write().unwrap_or_else(PoisonError::into_inner) = config;
        self.dialler.hold(&self.authority, &signed)?;
        tracing::info!("this master has a new certificate");
        Ok(())
    }

    /// Certificates of these identities are void up to these numbers; connections with them end.
    pub fn set_revoked(&self, revoked: BTreeMap<Identity, u64>) {
        self.registry.set_revoked(revoked);
    }

    /// True if the certificate is void.
    pub fn is_revoked(&self, leaf: &Leaf) -> bool {
        self.registry.is_revoked(leaf)
    }

    fn config(&self) -> Arc<ServerConfig> {
        let config = self.config.read().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&config)
    }

    pub(crate) fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    async fn shake_hands(&self, stream: TcpStream) -> io::Result<Connection> {
        let stream = tls_only(stream).await?;
        let stream = TlsAcceptor::from(self.config()).accept(stream).await?;
        let (_, session) = stream.get_ref();
        let leaf = match session.peer_certificates().and_then(<[_]>::first) {
            None => None,
            Some(der) => Some(Leaf::read(der).map_err(io::Error::other)?),
        };
        Ok(Connection::held(stream, leaf, &self.registry))
    }
}

fn server_config(authority: &Authority, signed: &Signed) -> Result<Arc<ServerConfig>, TlsError> {
    let roots = Arc::new(roots(&authority.certificates)?);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .allow_unauthenticated()
        .build()
        .map_err(|e| TlsError::Certificate(e.to_string()))?;
    // Who joins knows the authority by its fingerprint alone, so it is sent along.
    let chain = vec![
        signed.certificate.clone(),
        authority.certificates[0].clone(),
    ];
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, private(signed))?;
    // gRPC, and whoever reads metrics.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // A resumed session would bring its certificate along unchecked.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

fn is_revoked(revoked: &BTreeMap<Identity, u64>, leaf: &Leaf) -> bool {
    let through = revoked.get(&leaf.identity);
    through.is_some_and(|through| leaf.serial <= *through)
}

/// Open connections, so that they can be ended.
#[derive(Debug, Default)]
pub(crate) struct Registry(Mutex<Open>);

#[derive(Debug, Default)]
struct Open {
    revoked: BTreeMap<Identity, u64>,
    connections: BTreeMap<u64, OpenConnection>,
    last: u64,
}

#[derive(Debug)]
struct OpenConnection {
    leaf: Option<Arc<Leaf>>,
    until_ms: u64,
    /// Dropped to end it.
    _end: oneshot::Sender<()>,
}

/// Leaves the registry when dropped.
#[derive(Debug)]
struct Entry {
    registry: Arc<Registry>,
    id: u64,
}

impl Registry {
    fn lock(&self) -> MutexGuard<'_, Open> {
        // Every change is complete in itself.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One that is revoked may stay until it has been told so: it may not call anything.
    fn open(self: &Arc<Self>, leaf: Option<Arc<Leaf>>) -> (Entry, oneshot::Receiver<()>) {
        let soon = now_ms().saturating_add(ANONYMOUS_MS);
        let (end, ended) = oneshot::channel();
        let mut open = self.lock();
        open.last += 1;
        let id = open.last;
        let good = leaf
            .as_ref()
            .filter(|leaf| !is_revoked(&open.revoked, leaf));
        let connection = OpenConnection {
            until_ms: good.map_or(soon, |leaf| leaf.until_ms),
            leaf,
            _end: end,
        };
        open.connections.insert(id, connection);
        let registry = Arc::clone(self);
        (Entry { registry, id }, ended)
    }

    pub(crate) fn is_revoked(&self, leaf: &Leaf) -> bool {
        is_revoked(&self.lock().revoked, leaf)
    }

    /// The same as before, and these.
    pub(crate) fn revoke(&self, more: impl Iterator<Item = (Identity, u64)>) {
        let mut revoked = self.lock().revoked.clone();
        for (identity, through) in more {
            let known = revoked.entry(identity).or_default();
            *known = through.max(*known);
        }
        self.set_revoked(revoked);
    }

    fn sweep(&self, now_ms: u64) {
        self.lock().connections.retain(|_, c| c.until_ms > now_ms);
    }

    fn set_revoked(&self, revoked: BTreeMap<Identity, u64>) {
        let mut open = self.lock();
        let void = |c: &OpenConnection| {
            c.leaf
                .as_ref()
                .is_some_and(|leaf| is_revoked(&revoked, leaf))
        };
        open.connections.retain(|_, c| !void(c));
        open.revoked = revoked;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.registry.lock().connections.remove(&self.id);
    }
}

/// An accepted connection.
#[derive(Debug)]
pub struct Connection {
    io: Io,
    remote: Remote,
    ended: Option<oneshot::Receiver<()>>,
    _entry: Option<Entry>,
    /// Only for readers of metrics: how long it may last, and its place among them.
    until: Option<Pin<Box<Sleep>>>,
    _place: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
enum Io {
    Plain(TcpStream),
    Unix(UnixStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Accepted connections.
pub type Incoming = ReceiverStream<io::Result<Connection>>;

/// Accepts connections until the stream is dropped: with TLS if there is an acceptor, and in the clear otherwise. Must be
/// called within a tokio runtime.
pub fn incoming(listener: TcpListener, acceptor: Option<Arc<Acceptor>>) -> Incoming {
    through(listener, acceptor.map_or(Door::Local, Door::Master), None)
}

/// How many connections there may be, and how long each may last.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(crate) at_once: usize,
    pub(crate) each: Duration,
}

/// Who is let in, and how.
#[derive(Clone, Debug)]
pub(crate) enum Door {
    /// Everybody on this host.
    Open,
    /// The same, known by their user ids.
    Local,
    /// Root and this user id, on this host.
    Own(u32),
    /// Whom the authority knows, and who wants to join.
    Master(Arc<Acceptor>),
    /// Other nodes.
    Node(NodeAcceptor),
    /// Whoever reads a node's metrics.
    Reader(NodeAcceptor),
}

impl Door {
    async fn shake_hands(&self, stream: TcpStream) -> io::Result<Connection> {
        match self {
            Door::Open => Ok(Connection::plain(stream)),
            Door::Own(own) => match berth_host::peer_uid(stream.local_addr()?, stream.peer_addr()?)
            {
                Some(uid) if uid == 0 || uid == *own => Ok(Connection::plain(stream)),
                _ => Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    "another account",
                )),
            },
            Door::Local => {
                let theirs = stream.peer_addr()?;
                let uid = berth_host::peer_uid(stream.local_addr()?, theirs);
                Ok(Connection::local(Io::Plain(stream), Some(theirs), uid))
            }
            Door::Master(acceptor) => acceptor.shake_hands(stream).await,
            Door::Node(acceptor) => acceptor.shake_hands(stream).await,
            Door::Reader(acceptor) => acceptor.admit_reader(stream).await,
        }
    }
}

/// True if the other side begins as TLS does.
pub(crate) async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    let read = stream.peek(&mut first).await?;
    Ok(read == 1 && first[0] == TLS)
}

/// Tells who sends plain HTTP/1 what to write instead. All else that is no TLS fails in the handshake.
pub(crate) async fn tls_only(mut stream: TcpStream) -> io::Result<TcpStream> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    if !matches!(first, [b'G' | b'H']) {
        return Ok(stream);
    }
    // What is left unread would break the connection before the answer is there.
    let mut request = Vec::with_capacity(REQUEST);
    while request.len() < REQUEST && !request.ends_with(b"\r\n\r\n") {
        if stream.read_buf(&mut request).await? == 0 {
            break;
        }
    }
    stream.write_all(SPEAKS_TLS.as_bytes()).await?;
    stream.shutdown().await?;
    Err(io::Error::new(io::ErrorKind::InvalidData, "plain HTTP"))
}

pub(crate) fn through(listener: TcpListener, door: Door, bounds: Option<Bounds>) -> Incoming {
    let (accepted, connections) = mpsc::channel(BACKLOG);
    tokio::spawn(async move {
        tokio::select! {
            () = accepted.closed() => {}
            () = accept(listener, door, bounds, accepted.clone()) => {}
        }
    });
    ReceiverStream::new(connections)
}

async fn accept(
    listener: TcpListener,
    door: Door,
    bounds: Option<Bounds>,
    accepted: mpsc::Sender<io::Result<Connection>>,
) {
    let handshakes = bounds.map_or(HANDSHAKES, |bounds| bounds.at_once);
    let handshakes = Arc::new(Semaphore::new(handshakes));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                sleep(PAUSE).await;
                continue;
            }
        };
        if stream.set_nodelay(true).is_err() {
            // It is gone already.
            continue;
        }
        let Ok(permit) = Arc::clone(&handshakes).acquire_owned().await else {
            return;
        };
        let mut permit = Some(permit);
        let (accepted, door) = (accepted.clone(), door.clone());
        tokio::spawn(async move {
            let from = stream.peer_addr().ok();
            match timeout(HANDSHAKE, door.shake_hands(stream)).await {
                Ok(Ok(mut connection)) => {
                    if let Some(bounds) = bounds {
                        connection.until = Some(Box::pin(sleep(bounds.each)));
                        connection._place = permit.take();
                    }
                    // The server may be gone.
                    let _ = accepted.send(Ok(connection)).await;
                }
                Ok(Err(error)) => tracing::info!(?from, %error, "a TLS handshake failed"),
                Err(_) => tracing::info!(?from, "a TLS handshake took too long"),
            }
            drop(permit);
        });
    }
}

impl Connection {
    /// One of a program on this host.
    pub(crate) fn plain(stream: TcpStream) -> Self {
        let address = stream.peer_addr().ok();
        Self::local(Io::Plain(stream), address, None)
    }

    /// One that has come over a Unix socket.
    pub fn unix(stream: UnixStream) -> Self {
        let uid = stream.peer_cred().ok().map(|peer| peer.uid());
        Self::local(Io::Unix(stream), None, uid)
    }

    fn local(io: Io, address: Option<SocketAddr>, uid: Option<u32>) -> Self {
        let peer = Peer::Local;
        Self {
            io,
            remote: Remote { peer, address, uid },
            ended: None,
            _entry: None,
            until: None,
            _place: None,
        }
    }

    /// Fails once the connection has had its time.
    fn check_time(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if let Some(until) = &mut self.until
            && until.as_mut().poll(cx).is_ready()
        {
            let over = "this connection has reached its maximum age";
            return Err(io::Error::new(io::ErrorKind::TimedOut, over));
        }
        Ok(())
    }

    /// One that ends when the certificate on it does.
    pub(crate) fn held(
        stream: TlsStream<TcpStream>,
        leaf: Option<Leaf>,
        registry: &Arc<Registry>,
    ) -> Self {
        let leaf = leaf.map(Arc::new);
        let (entry, ended) = registry.open(leaf.clone());
        Self {
            remote: Remote {
                peer: leaf.map_or(Peer::Anonymous, Peer::Certified),
                address: stream.get_ref().0.peer_addr().ok(),
                uid: None,
            },
            io: Io::Tls(Box::new(stream)),
            ended: Some(ended),
            _entry: Some(entry),
            until: None,
            _place: None,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Remote;

    fn connect_info(&self) -> Remote {
        self.remote.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(ended) = &mut self.ended
            && Pin::new(ended).poll(cx).is_ready()
        {
            self.ended = None;
            let over = "the certificate has ended or is revoked";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, over)));
        }
        self.check_time(cx)?;
        match &mut self.io {
            Io::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Io::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
            Io::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_time(cx)?;
        match &mut self.io {
            Io::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Io::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
            Io::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_time(cx)?;
        match &mut self.io {
            Io::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Io::Unix(stream) => Pin::new(stream).poll_flush(cx),
            Io::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.io {
            Io::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Io::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
            Io::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_time(cx)?;
        match &mut self.io {
            Io::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Io::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Io::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.io {
            Io::Plain(stream) => stream.is_write_vectored(),
            Io::Unix(stream) => stream.is_write_vectored(),
            Io::Tls(stream) => stream.is_write_vectored(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::why;

    const DAY_MS: u64 = 24 * 3_600_000;

    #[tokio::test]
    async fn a_wrong_clock_is_named() {
        let now = now_ms();
        let authority = Authority::generate(now).unwrap();
        let sign = |role, name: &str, at_ms| {
            let identity = Identity::new(role, name.to_owned()).unwrap();
            authority.issue(&identity, at_ms, DAY_MS).unwrap()
        };
        let dialler = Dialler::held(&authority, &sign(Role::Node, "n1", now)).unwrap();
        for (at_ms, says) in [
            (now + 3 * DAY_MS, "is not valid yet: set the clock"),
            (now - 3 * DAY_MS, "has expired: is the clock right?"),
        ] {
            let config = server_config(&authority, &sign(Role::Master, "1", at_ms)).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            tokio::spawn(async move {
                let (stream, _) = listener.accept().await.unwrap();
                // It is refused.
                drop(TlsAcceptor::from(config).accept(stream).await);
            });
            let error = dialler.connect(&address, HANDSHAKE).await.unwrap_err();
            assert!(why(&error).ends_with(says), "{}", why(&error));
        }
    }
}
