//! The body of a response on its way to the client, frame by frame, and what it shows of the request's outcome.

use std::pin::Pin;
use std::task::{Context, Poll};

use berth_routing::Outcome;
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{HeaderMap, HeaderName};
use hyper::http::response::Parts;
use tokio::time::Sleep;

use crate::inspector::{self, Reply};
use crate::proxy::SILENCE;
use crate::service::Visit;

static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

type Error = Box<dyn std::error::Error + Send + Sync>;

/// gRPC reports errors with HTTP's 200, in trailers or in the headers of a response without a body.
fn grpc_outcome(headers: &HeaderMap) -> Option<Outcome> {
    Some(match headers.get(&GRPC_STATUS)?.as_bytes() {
        b"0" => Outcome::Served,
        b"2" | b"13" | b"15" => Outcome::Failed,
        b"14" => Outcome::Unavailable,
        b"8" => Outcome::Throttled,
        b"1" | b"4" => Outcome::Abandoned,
        _ => Outcome::Invalid,
    })
}

fn outcome(head: &Parts) -> Outcome {
    match head.status.as_u16() {
        429 => Outcome::Throttled,
        503 => Outcome::Unavailable,
        // llama.cpp's answer to an endpoint that it was not started with.
        400..500 | 501 => Outcome::Invalid,
        500.. => Outcome::Failed,
        _ => grpc_outcome(&head.headers).unwrap_or(Outcome::Served),
    }
}

/// Dropping it before its end closes the connection to the replica.
pub(crate) struct Relayed {
    body: Incoming,
    visit: Visit,
    /// While the response is a success.
    reply: Option<Reply>,
    /// The request may have created something that later ones refer to.
    may_create: bool,
    is_stream: bool,
    has_data: bool,
    /// Made when it first has to wait.
    silence: Option<Pin<Box<Sleep>>>,
    /// A frame has come since that was set.
    has_spoken: bool,
}

impl Relayed {
    pub(crate) fn new(head: &Parts, body: Incoming, mut visit: Visit, may_create: bool) -> Self {
        let reply = match outcome(head) {
            Outcome::Served => Some(Reply::new(&head.headers)),
            error => {
                visit.outcome = error;
                None
            }
        };
        let mut relayed = Self {
            is_stream: reply.as_ref().is_some_and(Reply::is_stream),
            body,
            visit,
            reply,
            may_create,
            has_data: false,
            silence: None,
            has_spoken: false,
        };
        if relayed.body.is_end_stream() {
            relayed.finish(None);
        }
        relayed
    }

    fn take(&mut self, data: &[u8]) {
        let Some(reply) = &mut self.reply else {
            return;
        };
        if !std::mem::replace(&mut self.has_data, true) {
            self.visit.first_byte();
            self.visit
                .remember(inspector::mcp_session(data).into_iter());
        }
        if self.may_create && reply.may_have_id() {
            self.visit.remember(inspector::ids(data));
        }
        if reply.take(data) {
            self.visit.respond(self.is_stream);
        }
    }

    /// Clients close a stream at its last event, so this also judges a body that is dropped before its end.
    fn settle(&mut self, outcome: Outcome) {
        let Some(reply) = self.reply.take() else {
            return;
        };
        let summary = reply.summary();
        // A stored response states its usage whenever it is retrieved.
        self.visit.tokens = summary.tokens.filter(|_| self.may_create);
        self.visit.outcome = match summary.error {
            Some(true) => Outcome::Invalid,
            Some(false) => Outcome::Failed,
            None if outcome == Outcome::Abandoned && summary.is_done => Outcome::Served,
            None => outcome,
        };
        if self.visit.outcome == Outcome::Served && !reply.has_begun() {
            self.visit.respond(self.is_stream);
        }
    }

    fn finish(&mut self, trailers: Option<&HeaderMap>) {
        self.visit.is_whole = true;
        self.settle(trailers.and_then(grpc_outcome).unwrap_or(Outcome::Served));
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

impl Drop for Relayed {
    fn drop(&mut self) {
        self.settle(Outcome::Abandoned);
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
            Some(Err(_)) => self.settle(Outcome::Failed),
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    self.take(data);
                }
                if !frame.is_data() || self.body.is_end_stream() {
                    self.finish(frame.trailers_ref());
                }
            }
            None => self.finish(None),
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
