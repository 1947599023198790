//! What becomes of a request: who calls, which service is meant, and how its body travels.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode, Uri};
use tokio::sync::OwnedSemaphorePermit;
use tower::ServiceExt;

use crate::browsers::{self, is_local};
use crate::model::Model;
use crate::pages::Caller;
use crate::proxy::{self, Relayed, Sent};
use crate::refusal::Refusal;
use crate::replica::lock;
use crate::server::Gateway;
use crate::service::Visit;
use crate::table::Table;

/// Largest body of a request.
const MOST_BODY_BYTES: usize = 128 << 20;
/// Bytes of all bodies that are in memory.
pub(crate) const ALL_BODIES_BYTES: usize = 1 << 30;
/// A body up to this size is read before it is passed on, so that a client's leaving is seen while it waits.
const SMALL_BYTES: u64 = 256 << 10;
/// Longest pause within a body that is read.
const BODY_PAUSE: Duration = Duration::from_secs(60);
const SERVICES: &str = "/services/";
/// `USER/NAME`, for clients that cannot put it before their paths, such as gRPC's.
const SERVICE_HEADER: &str = "berth-service";
const KEY_HEADERS: [&str; 3] = ["berth-key", "authorization", "x-api-key"];

pub(crate) type Answer = Response<Either<Relayed, Body>>;

/// A body in memory, and its room there.
type Whole = (Bytes, Option<OwnedSemaphorePermit>);

fn too_large() -> Refusal {
    let message = format!("a body has at most {} MiB", MOST_BODY_BYTES >> 20);
    Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message)
}

fn no_key() -> Refusal {
    let message = "send a key of a service's owner as `Authorization: Bearer KEY`; `berth key create NAME` makes one";
    Refusal::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message)
}

fn bad(code: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, code, message)
}

/// Where a WebSocket of OpenAI's API names its model.
fn in_query(uri: &Uri) -> Option<&str> {
    (uri.query()?.split('&')).find_map(|pair| pair.strip_prefix("model="))
}

/// The user, the service, and what is left of the path and query.
fn split(target: &str) -> Option<(&str, &str, &str)> {
    let (user, rest) = target.strip_prefix(SERVICES)?.split_once('/')?;
    let (name, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    Some((user, name, rest))
}

impl Gateway {
    pub(crate) async fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        client: HeaderValue,
    ) -> Answer {
        let origin = request.headers().get(ORIGIN).filter(|origin| {
            // A page of another site gets as far as the key that it sends.
            self.options.asks_for_keys() || is_local(origin)
        });
        let origin = origin.cloned();
        let mut answer = match origin.as_ref().and_then(|_| browsers::preflight(&request)) {
            Some(allowed) => allowed.map(Either::Right),
            None => (self.pass(request, client).await)
                .unwrap_or_else(|refusal| refusal.response().map(Either::Right)),
        };
        if let Some(origin) = origin {
            browsers::allow(answer.headers_mut(), origin);
        }
        answer
    }

    async fn pass(
        &self,
        request: Request<Incoming>,
        client: HeaderValue,
    ) -> Result<Answer, Refusal> {
        let (came, (mut head, body)) = (Instant::now(), request.into_parts());
        if !lock(&self.table).is_known {
            let message = "this gateway has not heard from the masters yet";
            return Err(Refusal::unavailable("no_leader", message));
        }
        if head.uri.path() == crate::pages::HEALTH && !head.headers.contains_key(SERVICE_HEADER) {
            return Ok(Box::pin(self.page(None, head)).await);
        }
        let caller = self.caller(&mut head, came).await?;
        if body.size_hint().lower() > MOST_BODY_BYTES as u64 {
            return Err(too_large());
        }
        let (uri, named) = (head.uri.clone(), head.headers.remove(SERVICE_HEADER));
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        let named = named
            .as_ref()
            .map(|named| named.to_str().ok().and_then(|named| named.split_once('/')));
        let (user, name, rest) = match (split(target), named) {
            (Some(in_path), _) => in_path,
            (None, Some(Some((user, name)))) => (user, name, target),
            (None, Some(None)) => {
                return Err(bad(
                    "service_not_found",
                    format!("`{SERVICE_HEADER}` is USER/NAME"),
                ));
            }
            (None, None)
                if target.starts_with("/v1/")
                    && !(head.method.is_safe() && target.starts_with("/v1/models")) =>
            {
                return Box::pin(self.by_model(caller.as_deref(), (head, body), client, came))
                    .await;
            }
            (None, None) => return Ok(Box::pin(self.page(caller, head)).await),
        };
        let service = self
            .look_up(came, |table| table.named(caller.as_deref(), user, name))
            .await?;
        let (body, _room): (Sent, _) = match body.size_hint().exact() {
            Some(0) => (Either::Left(Full::default()), None),
            Some(bytes) if bytes <= SMALL_BYTES => {
                let (bytes, room) = self.read(body).await?;
                (Either::Left(Full::new(bytes)), room)
            }
            _ => (Either::Right(Limited::new(body, MOST_BODY_BYTES)), None),
        };
        let prefix = &target[..target.len() - rest.len()];
        let rest = if rest.starts_with('/') {
            rest.parse()
        } else {
            format!("/{rest}").parse::<Uri>()
        };
        head.uri = rest.map_err(|error| bad("bad_path", error.to_string()))?;
        self.tell_origin(&mut head, client, prefix);
        proxy::forward(
            Visit::new(service, came),
            Request::from_parts(head, body),
            prefix,
        )
        .await
    }

    async fn page(&self, caller: Option<Arc<str>>, mut head: Parts) -> Answer {
        head.extensions.insert(Caller(caller));
        let request = Request::from_parts(head, Body::empty());
        let Ok(page) = self.pages.clone().oneshot(request).await;
        page.map(Either::Right)
    }

    async fn by_model(
        &self,
        caller: Option<&str>,
        (mut head, body): (Parts, Incoming),
        client: HeaderValue,
        came: Instant,
    ) -> Result<Answer, Refusal> {
        let (mut body, _room) = self.read(body).await?;
        let has_parts = (head.headers.get(CONTENT_TYPE))
            .is_some_and(|kind| kind.as_bytes().starts_with(b"multipart/"));
        let bytes = body.clone();
        let read = move || Model::of(&bytes, has_parts);
        let model = match body.len() as u64 <= SMALL_BYTES {
            true => read(),
            false => tokio::task::spawn_blocking(read)
                .await
                .map_err(|error| error.to_string())
                .flatten(),
        };
        let model = model.map_err(|why| bad("invalid_body", why))?;
        let name = (model.as_ref().map(|model| &*model.name)).or_else(|| in_query(&head.uri));
        let (service, own_name) = self
            .look_up(came, |table| table.serving(caller, name))
            .await?;
        if let Some((model, name)) = model.zip(own_name) {
            body = model.renamed(&body, &name);
            head.headers.remove(CONTENT_LENGTH);
        }
        head.uri = head
            .uri
            .path_and_query()
            .cloned()
            .map(Uri::from)
            .unwrap_or_default();
        self.tell_origin(&mut head, client, "");
        proxy::forward(
            Visit::new(service, came),
            Request::from_parts(head, Either::Left(Full::new(body))),
            "",
        )
        .await
    }

    /// The owner of the request's key, which goes no further. `None` where no key is asked for.
    async fn caller(&self, head: &mut Parts, came: Instant) -> Result<Option<Arc<str>>, Refusal> {
        if let Some(host) = head
            .uri
            .authority()
            .and_then(|host| HeaderValue::from_str(host.as_str()).ok())
        {
            head.headers.insert(HOST, host);
        }
        if !self.options.asks_for_keys() {
            // A page in a browser can call this machine, also under a name of its own.
            let is_foreign = |name| head.headers.get(name).is_some_and(|value| !is_local(value));
            if is_foreign(HOST) || is_foreign(ORIGIN) {
                let message = "without keys, this gateway serves only requests addressed to localhost; behind a proxy, start it with --keys";
                return Err(Refusal::new(StatusCode::FORBIDDEN, "not_local", message));
            }
            return Ok(None);
        }
        if !KEY_HEADERS
            .iter()
            .any(|name| head.headers.contains_key(*name))
        {
            return Err(no_key());
        }
        let owner = |table: &Table| {
            let of = |name| {
                let text = head.headers.get(name)?.to_str().ok()?;
                Some((name, table.owner(text.rsplit(' ').next()?)?))
            };
            KEY_HEADERS.into_iter().find_map(of).ok_or_else(no_key)
        };
        let (name, owner) = self.look_up(came, owner).await?;
        head.headers.remove(name);
        Ok(Some(owner))
    }

    /// What a client says of these itself is not believed.
    fn tell_origin(&self, head: &mut Parts, client: HeaderValue, prefix: &str) {
        let scheme = HeaderValue::from_static(if self.options.tls.is_some() {
            "https"
        } else {
            "http"
        });
        head.headers.insert(proxy::FORWARDED_FOR, client);
        head.headers.insert(proxy::FORWARDED_PROTO, scheme);
        match HeaderValue::from_str(prefix)
            .ok()
            .filter(|prefix| !prefix.is_empty())
        {
            Some(prefix) => head.headers.insert(proxy::FORWARDED_PREFIX, prefix),
            None => head.headers.remove(proxy::FORWARDED_PREFIX),
        };
    }

    async fn read(&self, mut body: Incoming) -> Result<Whole, Refusal> {
        let (mut all, mut room) = (BytesMut::new(), None::<OwnedSemaphorePermit>);
        while !body.is_end_stream() {
            let frame = tokio::time::timeout(BODY_PAUSE, body.frame()).await;
            let frame = frame.map_err(|_| {
                Refusal::new(
                    StatusCode::REQUEST_TIMEOUT,
                    "body_too_slow",
                    "timed out reading the request body",
                )
            })?;
            let Some(frame) = frame
                .transpose()
                .map_err(|error| bad("invalid_body", error.to_string()))?
            else {
                break;
            };
            let data = frame.into_data().unwrap_or_default();
            if all.len() + data.len() > MOST_BODY_BYTES {
                return Err(too_large());
            }
            let more = Arc::clone(&self.bodies).try_acquire_many_owned(data.len() as u32);
            let more = more.map_err(|_| {
                Refusal::unavailable(
                    "too_many_bodies",
                    "the gateway holds too many large requests",
                )
            })?;
            match &mut room {
                Some(room) => room.merge(more),
                None => room = Some(more),
            }
            all.extend_from_slice(&data);
        }
        Ok((all.freeze(), room))
    }
}
