//! How everybody dials a master: in the clear on one host, or with a certificate.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use berth_proto::channel;
use berth_types::Role;
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint, Error};

use crate::authority::MASTER_NAME;
use crate::nodes::Served;
use crate::{Authority, Leaf, Signed, TlsError, files};

/// Dials masters. Cheap to clone; clones share the certificate, also a new one.
#[derive(Clone, Debug, Default)]
pub struct Dialler {
    pub(crate) trust: Option<Arc<Trust>>,
    /// Without TLS: under which account a master must run.
    pub(crate) believes: Option<Believed>,
}

/// Whom an agent without certificates takes for a master.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Believed {
    /// Whoever has a smaller user id than this.
    System(u32),
    /// Root and this user id. The same goes for other nodes.
    Own(u32),
}

#[derive(Debug)]
pub(crate) struct Trust {
    /// Where the files are; masters have none.
    dir: Option<PathBuf>,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    config: Arc<ClientConfig>,
    /// For who dials this node.
    served: Option<Served>,
    leaf: Leaf,
    /// Of the files when they were read.
    stamps: [Option<(SystemTime, u64)>; 2],
}

impl Dialler {
    /// Without TLS: for masters on this host.
    pub fn plain() -> Self {
        Self::default()
    }

    /// Without TLS, for an agent that starts tasks as anybody: any user can listen on a master's port while it is down, so only root
    /// and system accounts are believed.
    pub fn plain_to_system(min_uid: u32) -> Self {
        Self {
            trust: None,
            believes: Some(Believed::System(min_uid)),
        }
    }

    /// Without TLS, for an agent of a cluster that belongs to one account: masters and nodes of others are not believed.
    pub fn plain_to_own(uid: u32) -> Self {
        Self {
            trust: None,
            believes: Some(Believed::Own(uid)),
        }
    }

    /// With the authorities and the certificate of a directory, read again whenever they are replaced.
    ///
    /// # Errors
    /// If something is missing there or makes no sense.
    pub fn from_dir(dir: &Path) -> Result<Self, TlsError> {
        let loaded = Mutex::new(load(dir)?);
        let dir = Some(dir.to_owned());
        let trust = Some(Arc::new(Trust { dir, loaded }));
        Ok(Self {
            trust,
            ..Self::default()
        })
    }

    /// As a master.
    pub(crate) fn held(authority: &Authority, signed: &Signed) -> Result<Self, TlsError> {
        let loaded = Mutex::new(hold(authority, signed)?);
        let trust = Some(Arc::new(Trust { dir: None, loaded }));
        Ok(Self {
            trust,
            ..Self::default()
        })
    }

    /// A master has a new certificate.
    pub(crate) fn hold(&self, authority: &Authority, signed: &Signed) -> Result<(), TlsError> {
        if let Some(trust) = &self.trust {
            *trust.lock() = hold(authority, signed)?;
        }
        Ok(())
    }

    /// True if it speaks TLS.
    pub fn is_tls(&self) -> bool {
        self.trust.is_some()
    }

    /// The certificate that it shows now.
    pub fn leaf(&self) -> Option<Leaf> {
        let trust = self.trust.as_ref()?;
        trust.reload();
        Some(trust.lock().leaf.clone())
    }

    /// Where its certificate lies.
    pub(crate) fn dir(&self) -> Option<&Path> {
        self.trust.as_ref()?.dir.as_deref()
    }

    /// A channel that dials on first use, and again whenever the connection is lost. Must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    /// If `address` is no `host:port`.
    pub fn lazy(&self, address: &str) -> Result<Channel, Error> {
        let endpoint = channel::endpoint(address)?;
        Ok(match &self.trust {
            None if let Some(believed) = self.believes => {
                endpoint.connect_with_connector_lazy(plain_connector(believed))
            }
            None => endpoint.connect_lazy(),
            Some(trust) => endpoint.connect_with_connector_lazy(connector(trust)),
        })
    }

    /// A bare connection, for a caller that speaks HTTP/2 itself.
    ///
    /// # Errors
    /// If `address` is no `host:port`, or no trusted master answers there.
    pub async fn stream(
        &self,
        address: &str,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
        trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
        impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

        let uri: Uri = address.parse().map_err(io::Error::other)?;
        let stream: Box<dyn Stream> = match (&self.trust, self.believes) {
            (Some(trust), _) => Box::new(
                encrypted(uri, trust.config(), MASTER_NAME)
                    .await?
                    .into_inner(),
            ),
            (None, Some(believed)) => Box::new(to_believed(uri, believed).await?.into_inner()),
            (None, None) => Box::new(dial(&uri).await?),
        };
        Ok(stream)
    }

    /// Dials now.
    ///
    /// # Errors
    /// If `address` is no `host:port`, or nobody there answers in time.
    pub fn connect<'a>(
        &'a self,
        address: &'a str,
        within: Duration,
    ) -> BoxFuture<'a, Result<Channel, Error>> {
        Box::pin(async move {
            let endpoint = channel::endpoint(address)?.connect_timeout(within);
            match &self.trust {
                None if let Some(believed) = self.believes => {
                    endpoint
                        .connect_with_connector(plain_connector(believed))
                        .await
                }
                None => endpoint.connect().await,
                Some(trust) => endpoint.connect_with_connector(connector(trust)).await,
            }
        })
    }
}

impl Trust {
    fn lock(&self) -> MutexGuard<'_, Loaded> {
        // Replaced as a whole.
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the files again if they were replaced; keeps what it has if they make no sense.
    fn reload(&self) {
        let Some(dir) = &self.dir else { return };
        let stamps = files::stamps(dir);
        let mut loaded = self.lock();
        if loaded.stamps == stamps {
            return;
        }
        match load(dir) {
            Ok(fresh) => *loaded = fresh,
            Err(error) => {
                let cause = crate::error::root(&error);
                tracing::warn!(dir = %dir.display(), %error, cause, "the new certificate cannot be used; the old one stays");
                loaded.stamps = stamps;
            }
        }
    }

    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        self.reload();
        Arc::clone(&self.lock().config)
    }

    pub(crate) fn served(&self) -> Option<Served> {
        self.reload();
        self.lock().served.clone()
    }
}

fn load(dir: &Path) -> Result<Loaded, TlsError> {
    let stamps = files::stamps(dir);
    let authorities = files::read_authorities(dir)?;
    let (certificate, key) = files::read_identity(dir)?;
    let leaf = Leaf::read(&certificate)?;
    let roots = roots(&authorities)?;
    let served = match leaf.identity.role {
        Role::Node => Some(Served::new(roots.clone(), &certificate, &key)?),
        Role::Master
        | Role::Admin
        | Role::Submitter
        | Role::Viewer
        | Role::Gateway
        | Role::Page
        | Role::Bridge => None,
    };
    Ok(Loaded {
        config: client_config(roots, certificate, key)?,
        served,
        leaf,
        stamps,
    })
}

fn hold(authority: &Authority, signed: &Signed) -> Result<Loaded, TlsError> {
    let certificate = signed.certificate.clone();
    let leaf = Leaf::read(&certificate)?;
    let roots = roots(&authority.certificates)?;
    Ok(Loaded {
        config: client_config(roots, certificate, private(signed))?,
        served: None,
        leaf,
        stamps: [None, None],
    })
}

pub(crate) fn private(signed: &Signed) -> PrivateKeyDer<'static> {
    PrivatePkcs8KeyDer::from(signed.key.serialize_der()).into()
}

pub(crate) fn roots(authorities: &[CertificateDer<'static>]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone())?;
    }
    Ok(roots)
}

pub(crate) fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn client_config(
    roots: RootCertStore,
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate], key)?;
    Ok(finish(config))
}

/// What all clients have in common: HTTP/2, and a full handshake each time, so that a certificate is always looked at.
pub(crate) fn finish(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

pub(crate) type Encrypted = TokioIo<tokio_rustls::client::TlsStream<TcpStream>>;

/// One type for all ways to dial a stream `S`: tonic compiles its transport for each connector type.
pub(crate) struct Connector<S>(Box<dyn Fn(Uri) -> Dialling<S> + Send>);

type Dialling<S> = BoxFuture<'static, io::Result<S>>;

impl<S> tower::Service<Uri> for Connector<S> {
    type Response = S;
    type Error = io::Error;
    type Future = Dialling<S>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Dialling<S> {
        self.0(uri)
    }
}

pub(crate) fn dial_with<S, F>(dial: impl Fn(Uri) -> F + Send + 'static) -> Connector<S>
where
    F: Future<Output = io::Result<S>> + Send + 'static,
{
    Connector(Box::new(move |uri| Box::pin(dial(uri))))
}

fn connector(trust: &Arc<Trust>) -> Connector<Encrypted> {
    let trust = Arc::clone(trust);
    dial_with(move |uri| encrypted(uri, trust.config(), MASTER_NAME))
}

fn plain_connector(believed: Believed) -> Connector<TokioIo<TcpStream>> {
    dial_with(move |uri| to_believed(uri, believed))
}

async fn dial(uri: &Uri) -> io::Result<TcpStream> {
    let no_address = || io::Error::new(io::ErrorKind::InvalidInput, "no address");
    let address = uri.authority().ok_or_else(no_address)?.as_str();
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn to_believed(uri: Uri, believed: Believed) -> io::Result<TokioIo<TcpStream>> {
    let stream = dial(&uri).await?;
    // The other end has an owner once it is accepted, and a server of HTTP/2 that also speaks HTTP/1 says nothing before the client.
    for pause_ms in [1, 2, 5, 20, 100, 400, 1_000] {
        match berth_host::peer_uid(stream.local_addr()?, stream.peer_addr()?) {
            Some(uid) => {
                let whom = match believed {
                    Believed::System(below) if uid >= below => "a system account",
                    Believed::Own(own) if uid != own && uid != 0 => "the account of this agent",
                    Believed::System(_) | Believed::Own(_) => return Ok(TokioIo::new(stream)),
                };
                let why = format!(
                    "what listens there runs as uid {uid}: without certificates, a master must run as root or {whom}"
                );
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
            }
            None => tokio::time::sleep(Duration::from_millis(pause_ms)).await,
        }
    }
    Err(io::Error::other(
        "the kernel does not say who listens there",
    ))
}

pub(crate) async fn encrypted(
    uri: Uri,
    config: Arc<ClientConfig>,
    name: &'static str,
) -> io::Result<Encrypted> {
    let stream = dial(&uri).await?;
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    Ok(TokioIo::new(stream))
}

/// A channel over one TLS configuration.
pub(crate) async fn connect_with(
    endpoint: Endpoint,
    config: Arc<ClientConfig>,
) -> Result<Channel, Error> {
    let connector = dial_with(move |uri| encrypted(uri, Arc::clone(&config), MASTER_NAME));
    endpoint.connect_with_connector(connector).await
}
