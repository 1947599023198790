//! Converts an [`ApiError`] to and from a gRPC status whose details hold a `google.rpc.Status` with one
//! [`ErrorInfo`](v1::ErrorInfo), which is where generic clients look.

use std::borrow::Cow;
use std::error::Error;

use berth_types::{ApiError, ErrorKind};
use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

use crate::v1;
use crate::v1::submit_result::Outcome;

const TYPE_URL: &str = "type.googleapis.com/berth.v1.ErrorInfo";
/// A status travels in headers. gRPC's libraries take 8 KiB of those, and report an error of their own beyond that.
const MAX_STATUS_BYTES: usize = 7_500;
/// Of each text in an error that exceeds `MAX_STATUS_BYTES`.
const SHORT_TEXT_BYTES: usize = 500;
/// The most that protobuf's tags and lengths add to a `FieldViolation`.
const VIOLATION_FRAMING_BYTES: usize = 12;

/// `google.rpc.Status`, which no crate in use here defines.
#[derive(Clone, PartialEq, Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

fn grpc_code(kind: ErrorKind) -> Code {
    match kind {
        ErrorKind::InvalidArgument => Code::InvalidArgument,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::AlreadyExists => Code::AlreadyExists,
        ErrorKind::FailedPrecondition => Code::FailedPrecondition,
        ErrorKind::ResourceExhausted => Code::ResourceExhausted,
        ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::Internal => Code::Internal,
        ErrorKind::Unauthenticated => Code::Unauthenticated,
        ErrorKind::PermissionDenied => Code::PermissionDenied,
    }
}

fn error_kind(code: Code) -> ErrorKind {
    match code {
        Code::InvalidArgument | Code::OutOfRange => ErrorKind::InvalidArgument,
        Code::NotFound => ErrorKind::NotFound,
        Code::AlreadyExists => ErrorKind::AlreadyExists,
        Code::FailedPrecondition => ErrorKind::FailedPrecondition,
        Code::ResourceExhausted => ErrorKind::ResourceExhausted,
        // The call may or may not have taken effect. Retrying with the same idempotency key is safe.
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted => {
            ErrorKind::Unavailable
        }
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        Code::PermissionDenied => ErrorKind::PermissionDenied,
        _ => ErrorKind::Internal,
    }
}

fn error_info(error: &ApiError) -> v1::ErrorInfo {
    let fields = error
        .fields
        .iter()
        .map(|(field, problem, hint)| v1::FieldViolation {
            field: field.clone(),
            what: problem.clone(),
            hint: hint.clone(),
        })
        .collect();
    v1::ErrorInfo {
        reason: error.reason.clone(),
        hint: error.hint.clone(),
        fields,
    }
}

/// The bytes that the texts of `error` take in headers: the message percent-encoded, and everything again in base64.
fn header_bytes(error: &ApiError) -> usize {
    let escaped = error
        .message
        .bytes()
        .filter(|byte| !byte.is_ascii_alphanumeric())
        .count();
    let mut details = error.reason.len() + error.message.len() + error.hint.len();
    for (field, problem, hint) in &error.fields {
        details += field.len() + problem.len() + hint.len() + VIOLATION_FRAMING_BYTES;
    }
    error.message.len() + 2 * escaped + details * 4 / 3
}

/// Cuts out the middle of a long text, which is usually a quoted value.
fn shorten(text: &str) -> String {
    if text.len() <= SHORT_TEXT_BYTES {
        return text.to_owned();
    }
    let head_end = text.floor_char_boundary(SHORT_TEXT_BYTES / 2);
    let tail_start = text.floor_char_boundary(text.len() - SHORT_TEXT_BYTES / 2);
    format!("{}…{}", &text[..head_end], &text[tail_start..])
}

/// Shortens the texts of an error that is too large, and keeps as many of its first fields as fit.
fn fit_into_headers(error: &ApiError) -> Cow<'_, ApiError> {
    if header_bytes(error) <= MAX_STATUS_BYTES {
        return Cow::Borrowed(error);
    }
    let message = match error.fields.len() {
        0 | 1 => shorten(&error.message),
        count => format!("{count} fields are invalid: {}", shorten(&error.message)),
    };
    let mut short = ApiError::new(error.kind, &error.reason, message, shorten(&error.hint));
    for (field, problem, hint) in &error.fields {
        short
            .fields
            .push((shorten(field), shorten(problem), shorten(hint)));
        if header_bytes(&short) > MAX_STATUS_BYTES {
            short.fields.pop();
            break;
        }
    }
    Cow::Owned(short)
}

pub fn to_status(error: &ApiError) -> Status {
    let error = fit_into_headers(error);
    let code = grpc_code(error.kind);
    let detail = prost_types::Any {
        type_url: TYPE_URL.to_owned(),
        value: error_info(&error).encode_to_vec(),
    };
    let status = RpcStatus {
        code: code as i32,
        message: error.message.clone(),
        details: vec![detail],
    };
    Status::with_details(code, &error.message, Bytes::from(status.encode_to_vec()))
}

/// Extracts the error from a gRPC status. A status without Berth's details, such as for a refused connection or an
/// oversized message, gets a generic reason and hint.
pub fn from_status(status: &Status) -> ApiError {
    let kind = match error_kind(status.code()) {
        // tonic reports a broken connection as an unknown or internal error, but callers should retry it.
        ErrorKind::Internal if is_broken_connection(status) => ErrorKind::Unavailable,
        kind => kind,
    };
    let Some(info) = decode_error_info(status.details()) else {
        return generic_error(kind, status);
    };
    api_error(kind, status.message().to_owned(), info)
}

fn api_error(kind: ErrorKind, message: String, info: v1::ErrorInfo) -> ApiError {
    let fields = info
        .fields
        .into_iter()
        .map(|violation| (violation.field, violation.what, violation.hint))
        .collect();
    ApiError {
        kind,
        reason: info.reason,
        message,
        hint: info.hint,
        fields,
    }
}

impl v1::SubmitResult {
    pub fn new(result: Result<v1::SubmitResponse, ApiError>) -> Self {
        let outcome = match result {
            Ok(response) => Outcome::Accepted(response),
            Err(error) => Outcome::Error(v1::ErrorStatus {
                code: grpc_code(error.kind) as i32,
                info: Some(error_info(&error)),
                message: error.message,
            }),
        };
        Self {
            outcome: Some(outcome),
        }
    }

    pub fn into_result(self) -> Result<v1::SubmitResponse, ApiError> {
        match self.outcome {
            Some(Outcome::Accepted(response)) => Ok(response),
            Some(Outcome::Error(error)) => {
                let kind = error_kind(Code::from_i32(error.code));
                Err(api_error(
                    kind,
                    error.message,
                    error.info.unwrap_or_default(),
                ))
            }
            None => Err(from_status(&Status::internal("a job has no result"))),
        }
    }
}

fn generic_error(kind: ErrorKind, status: &Status) -> ApiError {
    let message = match status.source() {
        Some(source) if kind == ErrorKind::Unavailable => {
            format!("{}: {}", status.message(), root_cause(source))
        }
        _ => status.message().to_owned(),
    };
    if is_too_large(status) {
        let hint = "send less in one message; put large data into files";
        return ApiError::new(kind, "MESSAGE_TOO_LARGE", message, hint);
    }
    let (reason, hint) = match kind {
        ErrorKind::Unavailable => (
            "UNAVAILABLE",
            "check that the masters run and that the address is right, then try again with the same key",
        ),
        ErrorKind::Internal if status.code() == Code::Unimplemented => (
            "UNIMPLEMENTED",
            "client and master may be of different versions",
        ),
        ErrorKind::ResourceExhausted => ("RESOURCE_EXHAUSTED", "try again later"),
        _ => ("RPC_FAILED", "look into the master's log"),
    };
    ApiError::new(kind, reason, message, hint)
}

/// Detects a transport failure: only a locally created status has a source, or these messages from tonic. A master
/// that relays a stream passes them on without their source.
fn is_broken_connection(status: &Status) -> bool {
    status.source().is_some()
        || status.message().starts_with("h2 protocol error")
        || status.message() == "transport error"
}

/// tonic rejects oversized messages with these codes and this text.
fn is_too_large(status: &Status) -> bool {
    matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted)
        && status.message().contains("message length too large")
}

fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

fn decode_error_info(details: &[u8]) -> Option<v1::ErrorInfo> {
    let status = RpcStatus::decode(details).ok()?;
    let detail = status.details.iter().find(|d| d.type_url == TYPE_URL)?;
    v1::ErrorInfo::decode(detail.value.as_slice()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(kind: ErrorKind) -> ApiError {
        ApiError {
            kind,
            reason: "BAD_JOB".into(),
            message: "spec.name: leer — ü".into(),
            hint: "give a name".into(),
            fields: vec![("spec.name".into(), "empty".into(), "give a name".into())],
        }
    }

    #[test]
    fn every_error_kind_round_trips() {
        use ErrorKind::*;
        for kind in [
            InvalidArgument,
            NotFound,
            AlreadyExists,
            FailedPrecondition,
            ResourceExhausted,
            Unavailable,
            Internal,
            Unauthenticated,
            PermissionDenied,
        ] {
            let error = error(kind);
            assert_eq!(from_status(&to_status(&error)), error);
            let in_batch = v1::SubmitResult::new(Err(error.clone()));
            assert_eq!(in_batch.into_result(), Err(error));
        }
    }

    #[test]
    fn large_error_fits_into_default_headers() {
        for (count, length) in [(1, 50_000), (3, 400), (5_000, 1)] {
            let text = "ü".repeat(length);
            let large = ApiError {
                message: text.repeat(count),
                fields: vec![("spec.name".into(), text.clone(), text); count],
                ..error(ErrorKind::InvalidArgument)
            };
            let status = to_status(&large);
            let received = from_status(&status);
            assert_eq!(received.reason, large.reason);
            assert_eq!(received.fields[0].0, "spec.name");

            let response = status.into_http::<()>();
            // HTTP/2 counts 32 more bytes for each header.
            let sizes = response
                .headers()
                .iter()
                .map(|(name, value)| name.as_str().len() + value.len() + 32);
            assert!(sizes.sum::<usize>() < 8_000, "{count} fields");
        }
    }

    #[test]
    fn status_without_details_gets_reason_and_hint() {
        let error = from_status(&Status::unavailable("transport error"));
        assert_eq!(error.kind, ErrorKind::Unavailable);
        assert_eq!(error.reason, "UNAVAILABLE");
        assert!(!error.hint.is_empty());
    }

    #[test]
    fn broken_connection_is_unavailable() {
        let broken = std::io::Error::other("the peer is gone");
        let reset = "h2 protocol error: error reading a body from connection";
        for status in [
            Status::from_error(Box::new(broken)),
            Status::internal(reset),
        ] {
            assert_eq!(from_status(&status).kind, ErrorKind::Unavailable);
        }
    }

    #[test]
    fn oversized_message_has_its_own_reason() {
        let error = from_status(&Status::out_of_range(
            "Error, decoded message length too large: found 9 bytes, the limit is: 8 bytes",
        ));
        assert_eq!(error.reason, "MESSAGE_TOO_LARGE");
    }

    #[test]
    fn damaged_details_are_ignored() {
        let status = Status::with_details(Code::NotFound, "gone", Bytes::from_static(&[0xff; 9]));
        assert_eq!(from_status(&status).kind, ErrorKind::NotFound);
        assert_eq!(from_status(&status).message, "gone");
    }
}
