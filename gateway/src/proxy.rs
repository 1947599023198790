//! A request's way to a replica, and its answer's way back, frame by frame.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{Either, Full, LengthLimitError, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{
    CONNECTION, CONTENT_TYPE, COOKIE, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION,
    TE, TRANSFER_ENCODING, UPGRADE,
};
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::time::Sleep;

use crate::door::Answer;
use crate::refusal::Refusal;
use crate::service::Visit;

/// A replica that sends nothing for so long is given up.
const SILENCE: Duration = Duration::from_secs(900);
pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The body of a request: in memory, or as it comes.
pub(crate) type Sent = Either<Full<Bytes>, Limited<Incoming>>;
type Error = Box<dyn std::error::Error + Send + Sync>;

/// Drops what concerns one connection alone (RFC 9110, section 7.6.1), unless that is about to change its protocol.
fn drop_hop_headers(headers: &mut HeaderMap, upgrades: bool) {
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

/// Sends it to one replica after another for as long as none can have begun with it.
pub(crate) async fn forward(
    mut visit: Visit,
    mut request: Request<Sent>,
    prefix: &str,
) -> Result<Answer, Refusal> {
    let is_socket = (request.headers().get(UPGRADE))
        .is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let upgrade = is_socket.then(|| hyper::upgrade::on(&mut request));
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
    let host = request.headers().get(HOST).cloned();
    let sent = send(&mut visit, request, is_grpc).await;
    let mut response = sent.inspect_err(|_| visit.answer(true))?;
    let status = response.status();
    visit.is_served = status.is_success();
    visit.is_shed = matches!(status.as_u16(), 429 | 503);
    if status.is_server_error() || visit.is_shed {
        visit.answer(true);
    }
    let upgrade = upgrade.filter(|_| status == StatusCode::SWITCHING_PROTOCOLS);
    drop_hop_headers(response.headers_mut(), upgrade.is_some());
    if status.is_redirection() && !prefix.is_empty() {
        keep_below(response.headers_mut(), host.as_ref(), prefix);
    }
    *response.version_mut() = Version::HTTP_11;
    let Some(ours) = upgrade else {
        return Ok(response.map(|body| Either::Left(Relayed::new(body, visit))));
    };
    let theirs = hyper::upgrade::on(&mut response);
    visit.answer(false);
    visit.is_served = true;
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

async fn send(
    visit: &mut Visit,
    mut request: Request<Sent>,
    is_grpc: bool,
) -> Result<Response<Incoming>, Refusal> {
    loop {
        let replica = visit.sit().await?;
        let (mut connection, is_new) = match replica.reuse(is_grpc, Instant::now()).await {
            Some(connection) => (connection, false),
            None if let Ok(connection) = Box::pin(replica.connect(is_grpc)).await => {
                (connection, true)
            }
            None => {
                replica.rest();
                continue;
            }
        };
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
        let job = replica.attempt.0;
        let silent = |_| {
            Refusal::new(
                StatusCode::GATEWAY_TIMEOUT,
                "replica_silent",
                format!("replica {job} does not answer"),
            )
        };
        let mut error = match tokio::time::timeout(SILENCE, connection.send(request))
            .await
            .map_err(silent)?
        {
            Ok(response) => {
                if let Some(seat) = &mut visit.seat {
                    seat.connection = Some(connection);
                }
                return Ok(response);
            }
            Err(error) => error,
        };
        request = error
            .take_message()
            .ok_or_else(|| broken(job, &error.into_error()))?;
        if is_new {
            replica.rest();
        }
    }
}

fn broken(job: berth_types::JobId, error: &hyper::Error) -> Refusal {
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

/// The body of an answer. Dropping it before its end closes the connection to the replica.
pub(crate) struct Relayed {
    body: Incoming,
    visit: Visit,
    /// Made when it first has to wait.
    silence: Option<Pin<Box<Sleep>>>,
    /// A frame has come since that was set.
    has_spoken: bool,
}

impl Relayed {
    fn new(body: Incoming, mut visit: Visit) -> Self {
        if body.is_end_stream() {
            visit.finish();
        }
        Self {
            body,
            visit,
            silence: None,
            has_spoken: false,
        }
    }

    /// Looks once in each such time, so that a frame costs no timer.
    fn is_silent(&mut self, context: &mut Context<'_>) -> bool {
        let silence = self
            .silence
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(SILENCE)));
        while silence.as_mut().poll(context).is_ready() {
            if !std::mem::take(&mut self.has_spoken) {
                return true;
            }
            silence
                .as_mut()
                .reset(tokio::time::Instant::now() + SILENCE);
        }
        false
    }
}

impl Body for Relayed {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Ready(frame) => frame.map(|frame| frame.map_err(Error::from)),
            Poll::Pending if self.is_silent(context) => Some(Err("the replica timed out".into())),
            Poll::Pending => return Poll::Pending,
        };
        self.has_spoken = true;
        match &frame {
            Some(Err(_)) => self.visit.answer(true),
            Some(Ok(frame)) if frame.is_data() && !self.body.is_end_stream() => {
                self.visit.answer(false)
            }
            Some(Ok(_)) | None => self.visit.finish(),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
