//! How nodes speak with each other: both sides show a node's certificate, and who dials checks the other's name.
//!
//! Nodes hear of revocations from the leader, so later than masters. What one gives to another must not depend on the
//! certificate alone.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::channel;
use berth_types::{Identity, Role};
use futures_util::future::BoxFuture;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientCertVerifierBuilder, NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Error};

use crate::accept::{Bounds, Connection, Door, Registry, begins_with_tls, through, tls_only};
use crate::authority::NODE_NAME;
use crate::dial::{Believed, dial_with, encrypted, provider};
use crate::{Dialler, Incoming, Leaf, TlsError};

/// A node's side of connections that other nodes open.
#[derive(Clone, Debug)]
pub struct NodeAcceptor {
    own: Dialler,
    registry: Arc<Registry>,
    /// Lets people in, too.
    people: bool,
}

impl NodeAcceptor {
    /// With this node's certificate; in the clear if it has none.
    pub fn new(own: Dialler) -> Self {
        let registry = Arc::default();
        Self {
            own,
            registry,
            people: false,
        }
    }

    /// Lets in whoever has a certificate of the cluster. What they may do must depend on more than that.
    pub fn for_people(self) -> Self {
        let people = true;
        Self { people, ..self }
    }

    /// Accepts connections until the stream is dropped. Must be called within a tokio runtime.
    pub fn incoming(&self, listener: TcpListener) -> Incoming {
        let door = match self.own.is_tls() {
            true => Door::Node(self.clone()),
            false if let Some(Believed::Own(uid)) = self.own.believes => Door::Own(uid),
            false => Door::Open,
        };
        through(listener, door, None)
    }

    /// Accepts connections of whoever reads this node's metrics: with a certificate or without one, and in the clear from this host.
    pub(crate) fn readers(&self, listener: TcpListener, bounds: Bounds) -> Incoming {
        let door = match self.own.is_tls() {
            true => Door::Reader(self.clone()),
            false => Door::Open,
        };
        through(listener, door, Some(bounds))
    }

    /// Certificates of these identities are void up to these numbers, and connections with them end. What was void stays so.
    pub fn revoke(&self, identities: BTreeMap<Identity, u64>) {
        self.registry.revoke(identities.into_iter());
    }

    pub(crate) fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    pub(crate) async fn admit_reader(&self, stream: TcpStream) -> io::Result<Connection> {
        let from = stream.peer_addr()?.ip().to_canonical();
        if from.is_loopback() && !begins_with_tls(&stream).await? {
            return Ok(Connection::plain(stream));
        }
        let stream = tls_only(stream).await?;
        let (stream, leaf) = self.own.admit_reader(stream).await?;
        Ok(Connection::held(stream, leaf, &self.registry))
    }

    /// Lets another node in, or a person.
    pub(crate) async fn shake_hands(&self, stream: TcpStream) -> io::Result<Connection> {
        let (stream, leaf) = self.own.admit(stream).await?;
        if !self.people {
            must_be_node(&leaf)?;
        }
        if self.registry.is_revoked(&leaf) {
            let what = format!("the certificate of {} is revoked", leaf.identity);
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, what));
        }
        Ok(Connection::held(stream, Some(leaf), &self.registry))
    }
}

impl Dialler {
    /// Dials the agent of another node now.
    ///
    /// # Errors
    /// If `address` is no `host:port`, nobody there answers in time, or it is not this node.
    pub fn connect_node<'a>(
        &'a self,
        node: &'a str,
        address: &'a str,
        within: Duration,
    ) -> BoxFuture<'a, Result<Channel, Error>> {
        Box::pin(async move {
            let endpoint = channel::endpoint(address)?.connect_timeout(within);
            let Some(trust) = self.trust.clone() else {
                return endpoint.connect().await;
            };
            let node: Arc<str> = Arc::from(node);
            let connector = dial_with(move |uri: Uri| {
                let (config, node) = (trust.config(), Arc::clone(&node));
                async move {
                    let stream = encrypted(uri, config, NODE_NAME).await?;
                    let (_, session) = stream.inner().get_ref();
                    let leaf = first_leaf(session.peer_certificates())?;
                    must_be_node(&leaf)?;
                    if *leaf.identity.name != *node {
                        let what = format!("{} answers, not node {node}", leaf.identity);
                        return Err(io::Error::new(io::ErrorKind::PermissionDenied, what));
                    }
                    Ok(stream)
                }
            });
            endpoint.connect_with_connector(connector).await
        })
    }

    /// Takes a connection of whoever has a certificate.
    async fn admit(&self, stream: TcpStream) -> io::Result<(TlsStream<TcpStream>, Leaf)> {
        let config = self.served()?.nodes;
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let (_, session) = stream.get_ref();
        let leaf = first_leaf(session.peer_certificates())?;
        Ok((stream, leaf))
    }

    /// Takes a connection of somebody who may have no certificate.
    async fn admit_reader(
        &self,
        stream: TcpStream,
    ) -> io::Result<(TlsStream<TcpStream>, Option<Leaf>)> {
        let config = self.served()?.readers;
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let (_, session) = stream.get_ref();
        let shown = session.peer_certificates();
        let leaf = shown.map(|shown| first_leaf(Some(shown))).transpose()?;
        Ok((stream, leaf))
    }

    fn served(&self) -> io::Result<Served> {
        let served = self.trust.as_ref().and_then(|trust| trust.served());
        served.ok_or_else(|| io::Error::other("this is no node's certificate"))
    }
}

fn first_leaf(certificates: Option<&[CertificateDer<'static>]>) -> io::Result<Leaf> {
    let first = certificates.and_then(<[_]>::first);
    let first = first.ok_or_else(|| io::Error::other("no certificate"))?;
    let leaf = Leaf::read(first).map_err(io::Error::other)?;
    match leaf.job {
        None => Ok(leaf),
        Some(_) => Err(io::Error::other("a job's certificate is for masters alone")),
    }
}

fn must_be_node(leaf: &Leaf) -> io::Result<()> {
    if leaf.identity.role == Role::Node {
        return Ok(());
    }
    let what = format!("{} is no node", leaf.identity);
    Err(io::Error::new(io::ErrorKind::PermissionDenied, what))
}

/// How a node lets others in.
#[derive(Clone, Debug)]
pub(crate) struct Served {
    /// Other nodes, by their certificates.
    nodes: Arc<ServerConfig>,
    /// Whoever reads metrics; the pages ask who it is.
    readers: Arc<ServerConfig>,
}

impl Served {
    pub(crate) fn new(
        roots: RootCertStore,
        certificate: &CertificateDer<'static>,
        key: &PrivateKeyDer<'static>,
    ) -> Result<Self, TlsError> {
        let roots = Arc::new(roots);
        let verifier = || WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
        let config = |verifier: ClientCertVerifierBuilder, protocols: &[&[u8]]| {
            let verifier = verifier.build();
            let verifier = verifier.map_err(|e| TlsError::Certificate(e.to_string()))?;
            let mut config = ServerConfig::builder_with_provider(provider())
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_client_cert_verifier(verifier)
                .with_single_cert(vec![certificate.clone()], key.clone_key())?;
            config.alpn_protocols = protocols.iter().map(|p| p.to_vec()).collect();
            // A resumed session would bring its certificate along unchecked.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok::<_, TlsError>(Arc::new(config))
        };
        Ok(Self {
            nodes: config(verifier(), &[b"h2"])?,
            readers: config(verifier().allow_unauthenticated(), &[b"h2", b"http/1.1"])?,
        })
    }
}
