//! TLS for clients outside the cluster, with a certificate supplied by the operator.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

/// A TLS acceptor that reloads its files when the certificate file changes, so that renewal needs no restart.
pub struct PublicAcceptor {
    chain: PathBuf,
    key: PathBuf,
    loaded: Mutex<(Option<SystemTime>, TlsAcceptor)>,
}

fn modified_time(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path)
        .and_then(|file| file.modified())
        .ok()
}

fn load(chain: &Path, key: &Path) -> Result<TlsAcceptor, String> {
    let certificates =
        CertificateDer::pem_file_iter(chain).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let certificates = certificates.map_err(|error| format!("{}: {error}", chain.display()))?;
    let secret =
        PrivateKeyDer::from_pem_file(key).map_err(|error| format!("{}: {error}", key.display()))?;
    let builder =
        ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = builder.with_safe_default_protocol_versions();
    let config = config.and_then(|builder| {
        builder
            .with_no_client_auth()
            .with_single_cert(certificates, secret)
    });
    let mut config =
        config.map_err(|error| format!("{} and {}: {error}", chain.display(), key.display()))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

impl PublicAcceptor {
    /// Loads a PEM certificate chain and its key. An error names the offending file.
    pub fn open(chain: &Path, key: &Path) -> Result<Self, String> {
        Ok(Self {
            loaded: Mutex::new((modified_time(chain), load(chain, key)?)),
            chain: chain.to_owned(),
            key: key.to_owned(),
        })
    }

    /// Performs the TLS handshake.
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<>> {
        let acceptor = {
            let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
            let modified = modified_time(&self.chain);
            // If only one of the two files has been replaced so far, loading fails and the old pair stays in use.
            if modified != loaded.0
                && let Ok(reloaded) = load(&self.chain, &self.key)
            {
                *loaded = (modified, reloaded);
            }
            loaded.1.clone()
        };
        acceptor.accept(stream).await
    }
}
