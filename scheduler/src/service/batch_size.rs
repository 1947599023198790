//! Size limits for `SubmitBatch`. As in a workflow, the jobs are counted before they are decoded.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use berth_proto::{MAX_BATCH_JOBS, MAX_REQUEST_BYTES, to_status};
use berth_types::{ApiError, ValidationError};

use super::workflow_size::{PREFIX_BYTES, submessages};

/// Protobuf field number of `jobs`.
const JOBS_FIELD: u32 = 1;

/// Middleware that rejects a batch with too many bytes or jobs.
pub(super) async fn enforce_limits(request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let problem = match to_bytes(body, PREFIX_BYTES + MAX_REQUEST_BYTES).await {
        Ok(bytes) => {
            let jobs =
                submessages(bytes.get(PREFIX_BYTES..).unwrap_or_default(), JOBS_FIELD).count();
            if jobs <= MAX_BATCH_JOBS {
                return next.run(Request::from_parts(head, Body::from(bytes))).await;
            }
            format!("{jobs} jobs")
        }
        Err(error) => format!("cannot be read: {error}"),
    };
    let hint =
        format!("send at most {MAX_BATCH_JOBS} jobs and {MAX_REQUEST_BYTES} bytes in one call");
    let violation = ValidationError::new("jobs", problem, hint);
    to_status(&ApiError::validation("BATCH_TOO_LARGE", vec![violation])).into_http()
}
