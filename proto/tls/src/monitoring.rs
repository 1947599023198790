//! Pages for whoever watches a cluster, such as its metrics: who may read them, and how much that may cost.
//!
//! A program on this host reads them as it is, on ports that are for this host. All others show a certificate of a role that may, or
//! a [metrics token](crate::new_metrics_token).

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use berth_types::Role;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::accept::{Bounds, Door, Registry, through};
use crate::metrics_tokens::MetricsTokens;
use crate::{Acceptor, Leaf, METRICS_TOKENS, NodeAcceptor, Peer, now_ms};

/// Connections at once. A Prometheus needs one; more wait until one ends.
const AT_ONCE: usize = 32;
/// A connection ends after this as soon as nothing is asked on it.
const AGE: Duration = Duration::from_secs(60);
/// And after this in any case: nobody reads so slowly.
const LONGEST: Duration = Duration::from_secs(90);
/// Pages asked for at once on one connection.
const STREAMS: u32 = 8;
/// What was made so lately is given to the next reader, too.
const FRESH: Duration = Duration::from_millis(250);

/// Who may read pages.
#[derive(Debug)]
pub struct Readers {
    roles: &'static [Role],
    /// Absent without TLS.
    registry: Option<Arc<Registry>>,
    tokens: MetricsTokens,
    /// Of this host, only root and this user id read.
    owner: Option<u32>,
}

type Refusal = (StatusCode, String);

impl Readers {
    /// Of a master: these roles, and who has a token of `tls_dir`.
    pub fn of_master(
        acceptor: Option<&Acceptor>,
        tls_dir: Option<&Path>,
        roles: &'static [Role],
    ) -> Self {
        Self {
            roles,
            registry: acceptor.map(|acceptor| Arc::clone(acceptor.registry())),
            tokens: MetricsTokens::of(tls_dir),
            owner: None,
        }
    }

    /// Of a node.
    pub fn of_node(
        acceptor: &NodeAcceptor,
        tls_dir: Option<&Path>,
        roles: &'static [Role],
    ) -> Self {
        Self {
            roles,
            registry: Some(Arc::clone(acceptor.registry())),
            tokens: MetricsTokens::of(tls_dir),
            owner: None,
        }
    }

    /// Of the accounts of this host, leaves only root and this one.
    pub fn only(self, owner: Option<u32>) -> Self {
        Self { owner, ..self }
    }

    /// Lets them read these pages, and tells everybody else why not.
    pub fn guard(self, pages: Router) -> Router {
        let readers = Arc::new(self);
        pages.layer(from_fn(move |request: Request, next: Next| {
            let remote = request.extensions().get::<crate::Remote>();
            let is_stranger = |remote: &&crate::Remote| {
                let is_other = |owner| ![Some(0), Some(owner)].contains(&remote.uid);
                matches!(remote.peer, Peer::Local) && readers.owner.is_some_and(is_other)
            };
            let peer = remote
                .filter(|remote| !is_stranger(remote))
                .map(|remote| &remote.peer);
            let checked = readers.check(peer, token(request.headers()));
            async move {
                match checked {
                    Ok(()) => next.run(request).await,
                    Err(refusal) => refuse(refusal),
                }
            }
        }))
    }

    fn check(&self, peer: Option<&Peer>, token: Option<&str>) -> Result<(), Refusal> {
        let by_certificate = match peer {
            Some(Peer::Local) => return Ok(()),
            Some(Peer::Certified(leaf)) => self.check_leaf(leaf),
            Some(Peer::Anonymous) | None => {
                let roles = self.names();
                let what = format!(
                    "show a certificate (of role {roles}) or a token from `berth token metrics`"
                );
                Err((StatusCode::UNAUTHORIZED, what))
            }
        };
        match token {
            Some(token) if by_certificate.is_err() => match self.tokens.know(token) {
                true => Ok(()),
                false => {
                    let what = format!(
                        "this token is not known here: {METRICS_TOKENS} must lie in `tls_dir` of every master and agent"
                    );
                    Err((StatusCode::UNAUTHORIZED, what))
                }
            },
            _ => by_certificate,
        }
    }

    fn check_leaf(&self, leaf: &Leaf) -> Result<(), Refusal> {
        let who = &leaf.identity;
        let registry = self.registry.as_ref();
        let ended = match registry.is_some_and(|registry| registry.is_revoked(leaf)) {
            true => Some("is revoked"),
            false if leaf.until_ms <= now_ms() => Some("has ended"),
            false => None,
        };
        if let Some(ended) = ended {
            let what = format!("the certificate of {who} {ended}: join again with a new token");
            return Err((StatusCode::UNAUTHORIZED, what));
        }
        if !self.roles.contains(&who.role) {
            let what = format!("{who} may not read this: it is for {}", self.names());
            return Err((StatusCode::FORBIDDEN, what));
        }
        Ok(())
    }

    fn names(&self) -> String {
        let names: Vec<&str> = self.roles.iter().map(|role| role.as_str()).collect();
        names.join(", ")
    }
}

/// The token that a request shows.
fn token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim();
    match value.split_once(' ') {
        Some((scheme, token)) => {
            let is_bearer = scheme.eq_ignore_ascii_case("bearer");
            is_bearer.then_some(token.trim())
        }
        // Prometheus leaves the scheme out when it asks for targets, unless its configuration has `type: Bearer`.
        None => Some(value),
    }
}

fn refuse((status, what): Refusal) -> Response {
    let mut response = (status, what + "\n").into_response();
    if status == StatusCode::UNAUTHORIZED {
        let bearer = header::HeaderValue::from_static("Bearer");
        let headers = response.headers_mut();
        headers.insert(header::WWW_AUTHENTICATE, bearer);
    }
    response
}

/// Serves pages until the server fails, on a port for nothing else: a node's as it lets readers in, or else one of this host alone.
/// However many there are and however slowly they read, it costs little.
///
/// # Errors
/// If the server fails.
pub async fn serve_pages(
    listener: TcpListener,
    node: Option<&NodeAcceptor>,
    pages: Router,
) -> Result<(), tonic::transport::Error> {
    let bounds = Bounds {
        at_once: AT_ONCE,
        each: LONGEST,
    };
    let incoming = match node {
        Some(node) => node.readers(listener, bounds),
        None => through(listener, Door::Open, Some(bounds)),
    };
    Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(STREAMS)
        .max_connection_age(AGE)
        .add_routes(Routes::from(pages))
        .serve_with_incoming(incoming)
        .await
}

/// A page that is made once for all who ask at about the same time.
#[derive(Debug, Default)]
pub struct Page(Mutex<Option<(Instant, Arc<str>)>>);

impl Page {
    /// Its text: that of a moment ago, or what `make` gives.
    ///
    /// # Errors
    /// What `make` says; the next reader has it made again.
    pub async fn get<E>(&self, make: impl Future<Output = Result<String, E>>) -> Result<String, E> {
        let mut last = self.0.lock().await;
        if let Some((made, text)) = &*last
            && made.elapsed() < FRESH
        {
            return Ok(text.to_string());
        }
        let text = make.await?;
        *last = Some((Instant::now(), Arc::from(text.as_str())));
        Ok(text)
    }
}

#[cfg(test)]
mod tests;
