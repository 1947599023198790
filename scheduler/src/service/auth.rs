//! Before every call: who it is, whether [`access`](super::access) allows it, and a line in the audit log.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::Request;
use axum::http::{StatusCode, Version};
use axum::response::{IntoResponse, Response};
use axum::routing::Route;
use axum::routing::future::RouteFuture;
use berth_proto::{FOR_HEADER, to_status};
use berth_tls::{Acceptor, Leaf, Peer, Remote, now_ms};
use berth_types::{ApiError, ErrorKind, Identity, Role};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either};
use tonic::service::Routes;
use tower::Service;
use tower::layer::layer_fn;

use super::access::{check, denied};
use super::{impersonation, job_certificates};
use crate::audit::Audit;
use crate::shared::Shared;

/// Needs the certificate that it renews.
const RENEW: &str = "/berth.v1.Security/Renew";
/// Open to everybody who may see anything.
const GET_CALLER: &str = "/berth.v1.Views/GetCaller";

/// Who calls, unless it is an admin of this host, and whether they may.
type Admission = (Option<Arc<Leaf>>, Result<(), ApiError>);

struct Guard {
    acceptor: Option<Arc<Acceptor>>,
    admins: Vec<String>,
    users: Option<Vec<String>>,
    own_uid: u32,
    audit: Option<Audit>,
    shared: Shared,
}

/// Lets through what is allowed.
pub(crate) fn guarded(routes: Routes, shared: &Shared, audit: Option<Audit>) -> Routes {
    let guard = Arc::new(Guard {
        acceptor: shared.acceptor.clone(),
        admins: shared.people.admins.clone(),
        users: shared.people.users.clone(),
        own_uid: rustix::process::geteuid().as_raw(),
        audit,
        shared: shared.clone(),
    });
    let layer = layer_fn(move |route| Guarded {
        guard: Arc::clone(&guard),
        route,
    });
    Routes::from(routes.into_axum_router().layer(layer))
}

/// A route behind the guard.
#[derive(Clone)]
struct Guarded {
    guard: Arc<Guard>,
    route: Route,
}

impl Service<Request> for Guarded {
    type Response = Response;
    type Error = Infallible;
    type Future = Either<RouteFuture<Infallible>, BoxFuture<'static, Result<Response, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request>::poll_ready(&mut self.route, context)
    }

    /// Most calls need neither the name service nor a line in the log, and so no future of their own.
    fn call(&mut self, mut request: Request) -> Self::Future {
        let is_plain = self.guard.audit.is_none()
            && request.version() == Version::HTTP_2
            && !request.headers().contains_key(FOR_HEADER);
        let remote = request.extensions().get::<Remote>().filter(|_| is_plain);
        match remote.and_then(|remote| self.guard.admit_known(remote, request.uri().path())) {
            Some((caller, Ok(()))) => {
                if let Some(leaf) = caller {
                    request.extensions_mut().insert(leaf);
                }
                Either::Left(self.route.call(request))
            }
            _ => {
                let Self { guard, route } = self.clone();
                Either::Right(guard.serve(request, route).map(Ok).boxed())
            }
        }
    }
}

impl Guard {
    async fn serve(self: Arc<Self>, mut request: Request, mut route: Route) -> Response {
        // A page in a browser can make it say HTTP/1 to this host, and must not submit jobs.
        if request.version() != Version::HTTP_2 {
            let words = "calls need HTTP/2; pages here are /metrics and /targets\n";
            return (StatusCode::HTTP_VERSION_NOT_SUPPORTED, words).into_response();
        }
        let Some(remote) = request.extensions().get::<Remote>().cloned() else {
            return tonic::Status::internal("the connection is not known").into_http();
        };
        let uri = request.uri().clone();
        let person = request.headers().get(FOR_HEADER);
        let person = person.map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned());
        let (caller, allowed) = match person {
            Some(name) => self.admit_for(&remote, &name, uri.path()).await,
            None => self.admit(&remote, uri.path()).await,
        };
        if let Some(leaf) = &caller {
            request.extensions_mut().insert(Arc::clone(leaf));
        }
        let answer = async move {
            match allowed {
                Ok(()) => route.call(request).await.into_response(),
                Err(error) => to_status(&error).into_http(),
            }
        };
        match &self.audit {
            Some(audit) => {
                audit
                    .record(&remote, caller.as_deref(), uri.path(), answer)
                    .await
            }
            None => answer.await,
        }
    }

    /// `None` for an account of this host, which has to be looked up.
    fn admit_known(&self, remote: &Remote, path: &str) -> Option<Admission> {
        match &remote.peer {
            Peer::Anonymous => Some((None, check(path, None))),
            Peer::Certified(leaf) => {
                let allowed = match &self.acceptor {
                    Some(acceptor) if acceptor.is_revoked(leaf) => Err(revoked(leaf)),
                    _ if leaf.until_ms <= now_ms() => Err(ended(leaf)),
                    _ => check(path, Some(leaf)).and(job_certificates::check_call(leaf, path)),
                };
                Some((Some(Arc::clone(leaf)), allowed))
            }
            Peer::Local => {
                let is_own = remote.uid == Some(0) || remote.uid == Some(self.own_uid);
                (is_own || self.is_admin("*")).then_some((None, Ok(())))
            }
        }
    }

    async fn admit(&self, remote: &Remote, path: &str) -> Admission {
        if let Some(admission) = self.admit_known(remote, path) {
            return admission;
        }
        match self.local(remote.uid).await {
            Ok(Some(leaf)) => {
                let allowed = check(path, Some(&leaf).filter(|_| path != RENEW)).map_err(|mut error| {
                    error.hint += "; on this host, admins are root, the master's account, and `admins` of its configuration";
                    error
                });
                (Some(Arc::new(leaf)), allowed)
            }
            other => (None, other.map(drop)),
        }
    }

    async fn admit_for(&self, remote: &Remote, name: &str, path: &str) -> Admission {
        let (page, allowed) = self.admit(remote, GET_CALLER).await;
        if allowed.is_err() {
            return (page, allowed);
        }
        match impersonation::person(&self.shared, page.as_deref(), name, path).await {
            Ok(leaf) => (Some(Arc::clone(&leaf)), check(path, Some(&leaf))),
            Err(error) => (page, Err(error)),
        }
    }

    fn is_admin(&self, name: &str) -> bool {
        self.admins.iter().any(|admin| admin == name)
    }

    /// An account of this host is a submitter of its name, unless it is an admin.
    async fn local(&self, uid: Option<u32>) -> Result<Option<Leaf>, ApiError> {
        let unknown = |what: String| {
            denied(
                "UNKNOWN_CALLER",
                what,
                "call from an account of the master's host, or with a certificate",
            )
        };
        let uid =
            uid.ok_or_else(|| unknown("the kernel did not report the caller's uid".to_owned()))?;
        let Ok(Ok(Some(account))) =
            tokio::task::spawn_blocking(move || berth_accounts::by_uid(uid)).await
        else {
            return Err(unknown(format!("uid {uid} has no account here")));
        };
        let is_invited = self
            .users
            .as_ref()
            .is_none_or(|users| users.contains(&account.name));
        if !is_invited && !self.is_admin(&account.name) {
            let name = account.name;
            let hint = format!(
                "its owner lets you in with `berth down --keep-tasks; berth up --invite {name}`, or `users` of the master's configuration"
            );
            return Err(denied(
                "NOT_INVITED",
                format!("this cluster is not open to {name}"),
                hint,
            ));
        }
        let identity = Identity {
            role: Role::Submitter,
            name: account.name,
        };
        Ok((!self.is_admin(&identity.name)).then_some(Leaf {
            identity,
            serial: 0,
            from_ms: 0,
            until_ms: u64::MAX,
            job: None,
        }))
    }
}

fn revoked(leaf: &Leaf) -> ApiError {
    ApiError::new(
        ErrorKind::Unauthenticated,
        "CERTIFICATE_REVOKED",
        format!("the certificate of {} is revoked", leaf.identity),
        "join again with a new token from an admin",
    )
}

fn ended(leaf: &Leaf) -> ApiError {
    ApiError::new(
        ErrorKind::Unauthenticated,
        "CERTIFICATE_EXPIRED",
        format!(
            "the certificate of {} expired {} min ago by this master's clock",
            leaf.identity,
            now_ms().saturating_sub(leaf.until_ms) / 60_000
        ),
        "join again with a new token from an admin; if it cannot have expired, a clock is wrong: `berth masters` shows the masters' clocks",
    )
}
