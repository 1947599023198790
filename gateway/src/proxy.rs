//! A request's way to a replica, and the head of its response's way back.

use std::time::{Duration, Instant};

use berth_routing::Outcome;
use berth_types::JobId;
use bytes::Bytes;
use http_body_util::{Either, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST, HeaderMap, HeaderName,
    HeaderValue, LOCATION, SET_COOKIE, TE, TRANSFER_ENCODING, UPGRADE,
};
use hyper::{Request, Response, StatusCode, Uri, Version};
use hyper_util::rt::TokioIo;

use crate::affinity;
use crate::error::Refusal;
use crate::handler::Answer;
use crate::payload::Payload;
use crate::relay::Relayed;
use crate::service::Visit;

/// A replica that sends nothing for so long is given up.
pub(crate) const SILENCE: Duration = Duration::from_secs(900);
pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The body of a request: in memory, or as it comes.
pub(crate) type Sent = Either<Full<Bytes>, Limited<Incoming>>;

/// A request that is about to be sent.
pub(crate) struct Outgoing {
    pub(crate) request: Request<Sent>,
    pub(crate) payload: Payload,
    /// The service's name, if that is how the request names its model.
    pub(crate) alias: Option<String>,
    /// The replica in its cookie.
    pub(crate) named_replica: Option<JobId>,
    /// After a 404 it goes to the next replica.
    pub(crate) is_follow_up: bool,
}

/// Drops what concerns one connection alone (RFC 9110, section 7.6.1), unless that is about to change its protocol.
fn drop_hop_headers(headers: &mut HeaderMap, upgrades: bool) {
    // Most messages have none, and one pass is cheaper than a lookup for each.
    let is_hop = |name: &HeaderName| {
        matches!(
            name.as_str(),
            "transfer-encoding" | "upgrade" | "connection" | "keep-alive"
        )
    };
    if !headers.keys().any(is_hop) {
        return;
    }
    headers.remove(TRANSFER_ENCODING);
    if upgrades {
        return;
    }
    headers.remove(UPGRADE);
    let named = headers.remove(CONNECTION);
    let names = named
        .iter()
        .filter_map(|names| names.to_str().ok())
        .flat_map(|names| names.split(','));
    for name in names.map(str::trim).filter(|name| {
        !name
            .get(..2)
            .is_some_and(|start| start.eq_ignore_ascii_case("x-"))
    }) {
        headers.remove(name);
    }
    headers.remove("keep-alive");
}

/// HTTP/2 has a line for each, and HTTP/1.1 one for all (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let all = Vec::from_iter(headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes));
    if all.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}

/// Sends it, and passes the response on.
pub(crate) async fn forward(
    mut visit: Visit,
    mut outgoing: Box<Outgoing>,
    prefix: &str,
) -> Result<Answer, Refusal> {
    let request = &mut outgoing.request;
    let is_socket = (request.headers().get(UPGRADE))
        .is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let upgrade = is_socket.then(|| hyper::upgrade::on(&mut *request));
    let is_grpc = request.version() == Version::HTTP_2
        && (request.headers().get(CONTENT_TYPE))
            .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    drop_hop_headers(request.headers_mut(), is_socket);
    request.headers_mut().remove(EXPECT);
    if !is_grpc {
        request.headers_mut().remove(TE);
        join_cookies(request.headers_mut());
        *request.version_mut() = Version::HTTP_11;
    }
    let host = (request.headers().get(HOST))
        .filter(|_| !prefix.is_empty())
        .cloned();
    let (may_create, named) = (!request.method().is_safe(), outgoing.named_replica);
    let is_browser = named.is_some()
        || affinity::wants_page(request.headers())
        || affinity::is_gradio(request.headers());
    let mut response = send(&mut visit, outgoing, is_grpc).await?;
    let status = response.status();
    let upgrade = upgrade.filter(|_| status == StatusCode::SWITCHING_PROTOCOLS);
    let headers = response.headers_mut();
    drop_hop_headers(headers, upgrade.is_some());
    if status.is_redirection() && !prefix.is_empty() {
        keep_below(headers, host.as_ref(), prefix);
    }
    visit.remember(
        headers
            .get(&affinity::MCP_SESSION)
            .map(HeaderValue::as_bytes)
            .into_iter(),
    );
    // A server that sets a cookie keeps a session.
    if let Some(replica) = (visit.replica.as_ref()).filter(|replica| Some(replica.job) != named)
        && (is_browser || headers.contains_key(SET_COOKIE))
        && let Some(cookie) = affinity::cookie(&visit.service.name, replica.job)
    {
        headers.append(SET_COOKIE, cookie);
    }
    *response.version_mut() = Version::HTTP_11;
    let Some(ours) = upgrade else {
        let (head, body) = response.into_parts();
        let body = Either::Left(Relayed::new(&head, body, visit, may_create));
        return Ok(Response::from_parts(head, body));
    };
    let theirs = hyper::upgrade::on(&mut response);
    visit.first_byte();
    visit.respond(false);
    visit.outcome = Outcome::Served;
    tokio::spawn(async move {
        if let Ok((ours, theirs)) = tokio::try_join!(ours, theirs) {
            let _ =
                tokio::io::copy_bidirectional(&mut TokioIo::new(ours), &mut TokioIo::new(theirs))
                    .await;
        }
        drop(visit);
    });
    Ok(response.map(|_| Either::Right(axum::body::Body::empty())))
}

/// Gives the model this name, in the body or else in the query.
fn rename(request: &mut Request<Sent>, payload: &Payload, name: &str) {
    if let Some(model) = &payload.model {
        *request.body_mut() = Either::Left(Full::new(model.renamed(&payload.bytes, name)));
        request.headers_mut().remove(CONTENT_LENGTH);
        return;
    }
    let name = String::from_iter(form_urlencoded::byte_serialize(name.as_bytes()));
    let pairs = request.uri().query().unwrap_or_default().split('&');
    let pairs = pairs.map(|pair| match pair.starts_with("model=") {
        true => format!("model={name}"),
        false => pair.to_owned(),
    });
    let target = format!(
        "{}?{}",
        request.uri().path(),
        Vec::from_iter(pairs).join("&")
    );
    if let Ok(uri) = target.parse::<Uri>() {
        *request.uri_mut() = uri;
    }
}

fn copy_of(request: &Request<Sent>) -> Option<Request<Sent>> {
    let Either::Left(body) = request.body() else {
        return None;
    };
    let mut copy = Request::new(Either::Left(body.clone()));
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

/// Sends it to one replica after another for as long as none can have begun with it.
async fn send(
    visit: &mut Visit,
    outgoing: Box<Outgoing>,
    is_grpc: bool,
) -> Result<Response<Incoming>, Refusal> {
    let (mut request, alias, mut is_renamed) = (outgoing.request, outgoing.alias.as_deref(), false);
    loop {
        let (replica, name) = visit.place(alias).await?;
        let (mut connection, is_new) = match replica.reuse(is_grpc, Instant::now()).await {
            Some(connection) => (connection, false),
            None if let Ok(connection) = Box::pin(replica.connect(is_grpc)).await => {
                (connection, true)
            }
            None => {
                visit.retry(true);
                continue;
            }
        };
        if let Some(name) = name.as_deref().or(alias.filter(|_| is_renamed)) {
            rename(&mut request, &outgoing.payload, name);
            is_renamed = true;
        }
        if is_grpc
            && let Some(uri) = (request.uri().path_and_query())
                .and_then(|path| format!("http://{}{path}", replica.address).parse().ok())
        {
            *request.uri_mut() = uri;
            request.headers_mut().remove(HOST);
        } else if !request.headers().contains_key(HOST) {
            (request.headers_mut())
                .extend(HeaderValue::from_str(&replica.address).map(|host| (HOST, host)));
        }
        let copy = outgoing
            .is_follow_up
            .then(|| copy_of(&request).map(Box::new))
            .flatten();
        let Ok(sent) = tokio::time::timeout(SILENCE, connection.send(request)).await else {
            visit.outcome = Outcome::Failed;
            let message = format!("replica {} does not answer", replica.job);
            return Err(Refusal::new(
                StatusCode::GATEWAY_TIMEOUT,
                "replica_silent",
                message,
            ));
        };
        request = match (sent, copy) {
            (Ok(response), Some(copy))
                if response.status() == StatusCode::NOT_FOUND && visit.ask_another() =>
            {
                *copy
            }
            (Ok(response), _) => {
                visit.connection = Some(connection);
                return Ok(response);
            }
            (Err(mut error), _) => {
                let Some(request) = error.take_message() else {
                    return Err(broken(visit, replica.job, &error.into_error()));
                };
                visit.retry(is_new);
                request
            }
        };
    }
}

fn broken(visit: &mut Visit, job: JobId, error: &hyper::Error) -> Refusal {
    // A body that breaks off is the client's doing.
    visit.outcome = if error.is_user() {
        Outcome::Invalid
    } else {
        Outcome::Failed
    };
    match std::error::Error::source(error).is_some_and(|cause| cause.is::<LengthLimitError>()) {
        true => Refusal::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "body_too_large",
            "the body is too large",
        ),
        false => Refusal::new(
            StatusCode::BAD_GATEWAY,
            "replica_failed",
            format!(
                "replica {job} dropped the connection, and may have started on the request: {error}"
            ),
        ),
    }
}

/// A server that does not know of the prefix would send its clients out of the service.
fn keep_below(headers: &mut HeaderMap, host: Option<&HeaderValue>, prefix: &str) {
    let below = headers.get(LOCATION).and_then(|location| {
        let location = location.to_str().ok()?;
        let path = match location.split_once("://") {
            Some((_, rest)) if !location.starts_with('/') => {
                rest.strip_prefix(host?.to_str().ok()?)?
            }
            _ => location,
        };
        let is_outside =
            path.starts_with('/') && !path.starts_with("//") && !path.starts_with(prefix);
        HeaderValue::from_str(&format!("{prefix}{path}"))
            .ok()
            .filter(|_| is_outside)
    });
    if let Some(below) = below {
        headers.insert(LOCATION, below);
    }
}
