//! What a request asks, and the forms of an answer.

use std::convert::Infallible;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Write;
use std::str::FromStr;

use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use berth_types::{ErrorKind, JobId};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{Stream, StreamExt};
use serde_json::{Map, Value, json};

use crate::failure::Failure;

const MOST_BODY_BYTES: usize = 1 << 20;
/// Shorter answers are sent as they are.
const LEAST_PACKED_BYTES: usize = 1_400;
/// Scripts and calls are the page's own. The terminal sets styles.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'; \
                      img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Why there is no answer, and what to do.
#[derive(Clone, Debug)]
pub(super) struct Refusal {
    status: StatusCode,
    pub(super) message: String,
    hint: String,
}

impl Refusal {
    pub(super) fn new(
        status: StatusCode,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        let (message, hint) = (message.into(), hint.into());
        Self {
            status,
            message,
            hint,
        }
    }

    pub(super) fn bad(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message, hint)
    }

    pub(super) fn unknown() -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            "there is nothing at this address",
            "reload the page",
        )
    }

    pub(super) fn response(self) -> Response {
        (
            self.status,
            json(&json!({ "error": self.message, "hint": self.hint })),
        )
            .into_response()
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        let status = match &failure {
            Failure::Unreachable { .. } => StatusCode::SERVICE_UNAVAILABLE,
            Failure::Named { .. } => StatusCode::NOT_FOUND,
            Failure::Api(error) => match error.kind {
                ErrorKind::NotFound => StatusCode::NOT_FOUND,
                ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => StatusCode::FORBIDDEN,
                ErrorKind::Unavailable | ErrorKind::ResourceExhausted => {
                    StatusCode::SERVICE_UNAVAILABLE
                }
                _ => StatusCode::BAD_REQUEST,
            },
            _ => StatusCode::BAD_REQUEST,
        };
        Self::new(status, failure.to_string(), failure.hint())
    }
}

impl From<berth_client::Error> for Refusal {
    fn from(error: berth_client::Error) -> Self {
        Failure::from(error).into()
    }
}

/// The texts of a query, or of a body of JSON.
pub(super) struct Asked(Map<String, Value>);

impl Asked {
    pub(super) fn of_query(query: Option<&str>) -> Self {
        let pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
        Self(
            pairs
                .map(|(key, value)| (key.into_owned(), value.into()))
                .collect(),
        )
    }

    pub(super) async fn of_body(body: Body) -> Result<Self, Refusal> {
        let bytes = to_bytes(body, MOST_BODY_BYTES).await.ok();
        let keys = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        keys.map(Self)
            .ok_or_else(|| Refusal::bad("the request body must be JSON of at most 1 MiB", ""))
    }

    /// `None` for an empty one, too.
    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.as_str().filter(|text| !text.is_empty())
    }

    pub(super) fn owned(&self, key: &str) -> Option<String> {
        self.text(key).map(str::to_owned)
    }

    pub(super) fn number<N: FromStr>(&self, key: &str) -> Result<Option<N>, Refusal> {
        let wrong = |text| {
            Refusal::bad(
                format!("{key}: `{text}` is not valid"),
                "give a whole number",
            )
        };
        (self
            .text(key)
            .map(|text| text.trim().parse().map_err(|_| wrong(text))))
        .transpose()
    }
}

pub(super) fn job_id(text: &str) -> Result<JobId, Refusal> {
    text.parse().map(JobId).map_err(|_| Refusal::unknown())
}

/// An answer that is kept, and sent only to who does not have it.
#[derive(Clone)]
pub(super) struct Packed {
    kind: &'static str,
    plain: Bytes,
    packed: Option<Bytes>,
    tag: String,
}

impl Packed {
    pub(super) fn new(kind: &'static str, plain: Bytes, level: Compression) -> Self {
        let pack = || {
            let mut encoder = GzEncoder::new(Vec::new(), level);
            encoder.write_all(&plain).ok()?;
            encoder.finish().ok().map(Bytes::from)
        };
        Self {
            kind,
            packed: (plain.len() >= LEAST_PACKED_BYTES).then(pack).flatten(),
            tag: format!(
                "W/\"{:x}\"",
                BuildHasherDefault::<DefaultHasher>::new().hash_one(&plain)
            ),
            plain,
        }
    }

    pub(super) fn json(text: String) -> Self {
        Self::new("application/json", text.into(), Compression::fast())
    }

    pub(super) fn response(self, asked: &HeaderMap) -> Response {
        let said = |name| asked.get(name).and_then(|value| value.to_str().ok());
        let known = [
            (header::ETAG, &*self.tag),
            (header::CONTENT_TYPE, self.kind),
            (header::VARY, "accept-encoding"),
        ];
        let unpacks = said(header::ACCEPT_ENCODING).is_some_and(|kinds| kinds.contains("gzip"));
        match self.packed {
            _ if said(header::IF_NONE_MATCH) == Some(&self.tag) => {
                (StatusCode::NOT_MODIFIED, known).into_response()
            }
            Some(packed) if unpacks => {
                (known, [(header::CONTENT_ENCODING, "gzip")], packed).into_response()
            }
            _ => (known, self.plain).into_response(),
        }
    }
}

pub(super) fn json(value: &Value) -> Response {
    (
        [(header::CONTENT_TYPE, "application/json")],
        value.to_string(),
    )
        .into_response()
}

/// Server-sent events, which proxies pass on at once. A comment now and then keeps them from closing it.
pub(super) fn events(values: impl Stream<Item = Value> + Send + 'static) -> Response {
    let timed = tokio_stream::StreamExt::timeout_repeating(
        values,
        tokio::time::interval(std::time::Duration::from_secs(15)),
    );
    let lines = timed.map(|value| {
        Ok::<_, Infallible>(
            value.map_or_else(|_| ":\n\n".to_owned(), |value| format!("data: {value}\n\n")),
        )
    });
    let headers = [
        ("content-type", "text/event-stream"),
        ("x-accel-buffering", "no"),
    ];
    (headers, Body::from_stream(lines)).into_response()
}

pub(super) fn guarded(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "private, no-cache"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}
