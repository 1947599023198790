//! What becomes of a request: who calls, which service is meant, and how its body travels.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use berth_routing::Call;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode, Uri};
use tokio::sync::OwnedSemaphorePermit;
use tower::ServiceExt;

use crate::affinity;
use crate::cors::{self, is_local};
use crate::error::Refusal;
use crate::payload::Payload;
use crate::proxy::{self, Outgoing};
use crate::relay::Relayed;
use crate::replica::lock;
use crate::server::Gateway;
use crate::service::{Service, Visit};
use crate::table::Caller;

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
static SERVICE_HEADER: HeaderName = HeaderName::from_static("berth-service");

pub(crate) type Answer = Response<Either<Relayed, Body>>;

/// A body in memory, and its room there.
type Whole = (Bytes, Option<OwnedSemaphorePermit>);

/// A request whose service is known.
struct Addressed {
    service: Arc<Service>,
    head: Parts,
    payload: Payload,
    /// A body that is passed on as it comes, in place of the payload.
    stream: Option<Incoming>,
    room: Option<OwnedSemaphorePermit>,
}

fn too_large() -> Refusal {
    let message = format!("a body has at most {} MiB", MOST_BODY_BYTES >> 20);
    Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message)
}

fn bad(code: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, code, message)
}

/// Where a WebSocket of OpenAI's API names its model.
fn in_query(uri: &Uri) -> Option<String> {
    let mut pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.find_map(|(name, value)| (name == "model").then(|| value.into_owned()))
}

fn has_type(head: &Parts, kind: &str) -> bool {
    (head.headers.get(CONTENT_TYPE))
        .is_some_and(|given| given.as_bytes().starts_with(kind.as_bytes()))
}

async fn parse(head: &Parts, bytes: &Bytes) -> Result<Payload, String> {
    let has_parts = has_type(head, "multipart/");
    if bytes.len() as u64 <= SMALL_BYTES {
        return Payload::read(bytes, has_parts);
    }
    let bytes = bytes.clone();
    let parsed = tokio::task::spawn_blocking(move || Payload::read(&bytes, has_parts));
    parsed.await.map_err(|error| error.to_string())?
}

/// The user, the service, and what is left of the path and query.
fn split(target: &str) -> Option<(&str, &str, &str)> {
    let (user, rest) = target.strip_prefix(SERVICES)?.split_once('/')?;
    let (name, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    Some((user, name, rest))
}

impl Addressed {
    /// Hands it to the balancer of its service.
    fn admit(self, caller: Caller) -> (Visit, Box<Outgoing>) {
        let (service, head, payload) = (self.service, self.head, self.payload);
        let model = (payload.model.as_ref().map(|model| model.name.clone()))
            .or_else(|| in_query(&head.uri));
        let (lists_models, replicas) = {
            let state = lock(&service.state);
            let route = state.balancer.route();
            (!route.models.is_empty(), route.endpoints.len())
        };
        let (alias, model) = match model {
            Some(name) if service.is_called(&name) => (Some(name), None),
            other => (None, other),
        };
        let call = Call {
            kind: affinity::kind(&head),
            is_stream: payload.is_stream,
            prompt: match payload.is_chat || lists_models {
                true => payload.prompt(replicas != 1),
                false => Default::default(),
            },
            model,
            affinity: affinity::of(&head, &payload, &service.name),
        };
        let is_follow_up = self.stream.is_none() && affinity::is_follow_up(&head, &payload);
        let body = match self.stream {
            Some(body) => Either::Right(Limited::new(body, MOST_BODY_BYTES)),
            None => Either::Left(Full::new(payload.bytes.clone())),
        };
        let outgoing = Outgoing {
            named_replica: call.affinity.replica,
            request: Request::from_parts(head, body),
            payload,
            alias,
            is_follow_up,
        };
        (Visit::new(service, caller.0, call), Box::new(outgoing))
    }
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
        let mut answer = match origin.as_ref().and_then(|_| cors::preflight(&request)) {
            Some(allowed) => allowed.map(Either::Right),
            None => (self.pass(request, client).await)
                .unwrap_or_else(|refusal| refusal.response().map(Either::Right)),
        };
        if let Some(origin) = origin {
            cors::allow(answer.headers_mut(), origin);
        }
        answer
    }

    async fn pass(
        &self,
        request: Request<Incoming>,
        client: HeaderValue,
    ) -> Result<Answer, Refusal> {
        let (came, (mut head, body)) = (Instant::now(), request.into_parts());
        if let Some(host) = head.uri.authority() {
            (head.headers).extend(HeaderValue::from_str(host.as_str()).map(|host| (HOST, host)));
        }
        let named = head.headers.remove(&SERVICE_HEADER);
        if head.uri.path() == crate::endpoints::HEALTH && named.is_none() {
            self.check_health()?;
            return Ok(Box::pin(self.page(Caller(None), head)).await);
        }
        self.await_routes(came).await?;
        let caller = self.caller(&mut head.headers, came).await?;
        if body.size_hint().lower() > MOST_BODY_BYTES as u64 {
            return Err(too_large());
        }
        let uri = head.uri.clone();
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        let named = (named.as_ref())
            .map(|named| named.to_str().ok().and_then(|named| named.split_once('/')));
        let may_name_model = !head.method.is_safe()
            || target.starts_with("/v1/") && !target.starts_with("/v1/models");
        let in_path = match (split(target), named) {
            (Some(in_path), _) => Some(in_path),
            (None, Some(Some((user, name)))) => Some((user, name, target)),
            (None, Some(None)) => {
                return Err(bad(
                    "service_not_found",
                    format!("`{SERVICE_HEADER}` is USER/NAME"),
                ));
            }
            (None, None) if may_name_model => None,
            (None, None) => return Ok(Box::pin(self.page(caller, head)).await),
        };
        let (mut request, prefix) = match in_path {
            Some((user, name, rest)) => {
                let service = self.look_up(came, |table| table.named(&caller, user, name));
                let request = self.by_name(service.await?, (head, body), rest).await?;
                (request, &target[..target.len() - rest.len()])
            }
            None => (self.by_model(&caller, (head, body), came).await?, ""),
        };
        self.tell_origin(&mut request.head, client, prefix);
        let _room = request.room.take();
        let (visit, outgoing) = request.admit(caller);
        proxy::forward(visit, outgoing, prefix).await
    }

    async fn page(&self, caller: Caller, mut head: Parts) -> Answer {
        head.extensions.insert(caller);
        let request = Request::from_parts(head, Body::empty());
        let Ok(page) = self.pages.clone().oneshot(request).await;
        page.map(Either::Right)
    }

    /// A request that names its service in its path or a header. `rest` is what the replica gets of the path and query.
    async fn by_name(
        &self,
        service: Arc<Service>,
        (mut head, body): (Parts, Incoming),
        rest: &str,
    ) -> Result<Box<Addressed>, Refusal> {
        let rest = match rest.starts_with('/') {
            true => rest.parse(),
            false => format!("/{rest}").parse::<Uri>(),
        };
        head.uri = rest.map_err(|error| bad("bad_path", error.to_string()))?;
        let may_name_model = || {
            (has_type(&head, "application/json") || has_type(&head, "multipart/"))
                && head.uri.path().starts_with("/v1/")
                && !lock(&service.state).balancer.route().models.is_empty()
        };
        let is_small = body
            .size_hint()
            .exact()
            .is_some_and(|bytes| bytes <= SMALL_BYTES);
        let (payload, stream, room) = if is_small || may_name_model() {
            let (bytes, room) = self.read(body).await?;
            let payload = parse(&head, &bytes).await;
            (
                payload.unwrap_or_else(|_| Payload::opaque(bytes)),
                None,
                room,
            )
        } else {
            (Payload::default(), Some(body), None)
        };
        Ok(Box::new(Addressed {
            service,
            head,
            payload,
            stream,
            room,
        }))
    }

    /// A request that names a model, or the id of an earlier response.
    async fn by_model(
        &self,
        caller: &Caller,
        (mut head, body): (Parts, Incoming),
        came: Instant,
    ) -> Result<Box<Addressed>, Refusal> {
        let (bytes, room) = self.read(body).await?;
        let payload = match parse(&head, &bytes).await {
            Ok(payload) if payload.model.is_some() || head.uri.path().starts_with("/v1/") => {
                payload
            }
            Err(why) if head.uri.path().starts_with("/v1/") => {
                return Err(bad("invalid_body", why));
            }
            _ => return Err(crate::endpoints::not_found()),
        };
        let in_query = in_query(&head.uri);
        let name = (payload.model.as_ref().map(|model| &*model.name)).or(in_query.as_deref());
        let holder = || lock(&self.table).holding(caller, &affinity::ids(&head, &payload));
        let service = match name.is_none().then(holder).flatten() {
            Some(service) => service,
            None => (self.look_up(came, |table| table.serving(caller, name))).await?,
        };
        if head.uri.authority().is_some() {
            head.uri = (head.uri.path_and_query().cloned().map(Uri::from)).unwrap_or_default();
        }
        Ok(Box::new(Addressed {
            service,
            head,
            payload,
            stream: None,
            room,
        }))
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
            if all.is_empty() && body.is_end_stream() {
                return Ok((data, room));
            }
            all.extend_from_slice(&data);
        }
        Ok((all.freeze(), room))
    }
}
