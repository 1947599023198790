//! Size limits for workflow submissions, which may be fifteen times as large as other calls.
//!
//! An empty job or group takes two bytes on the wire but hundreds in memory, so they are counted before decoding.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use berth_proto::to_status;
use berth_types::job::MAX_GROUPS;
use berth_types::workflow::{MAX_WORKFLOW_BYTES, MAX_WORKFLOW_JOBS, job_count_error};
use berth_types::{ApiError, ValidationError};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

pub(super) const PATH: &str = "/berth.v1.Jobs/SubmitWorkflow";
/// Length of gRPC's message prefix.
pub(super) const PREFIX_BYTES: usize = 5;
/// Protobuf field numbers of `jobs`, `spec` and `groups`.
const JOBS_FIELD: u32 = 3;
const SPEC_FIELD: u32 = 2;
const GROUPS_FIELD: u32 = 5;

/// Middleware that rejects a workflow with too many bytes, jobs or groups.
pub(super) async fn enforce_limits(request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let violation = match to_bytes(body, PREFIX_BYTES + MAX_WORKFLOW_BYTES).await {
        Ok(bytes) => match limit_error(bytes.get(PREFIX_BYTES..).unwrap_or_default()) {
            None => return next.run(Request::from_parts(head, Body::from(bytes))).await,
            Some(error) => error,
        },
        Err(error) => {
            let hint = format!("at most {MAX_WORKFLOW_BYTES} bytes in total");
            ValidationError::new("jobs", format!("cannot be read: {error}"), hint)
        }
    };
    to_status(&ApiError::validation("INVALID_JOB", vec![violation])).into_http()
}

fn limit_error(message: &[u8]) -> Option<ValidationError> {
    let jobs = submessages(message, JOBS_FIELD).count();
    if jobs > MAX_WORKFLOW_JOBS {
        return Some(job_count_error(jobs));
    }
    for (index, job) in submessages(message, JOBS_FIELD).enumerate() {
        let groups = submessages(job, SPEC_FIELD)
            .flat_map(|spec| submessages(spec, GROUPS_FIELD))
            .count();
        if groups > MAX_GROUPS {
            return Some(ValidationError::new(
                format!("jobs[{index}].spec.groups"),
                format!("{groups} groups"),
                format!("at most {MAX_GROUPS}"),
            ));
        }
    }
    None
}

/// Iterates over the embedded messages in `field`. Stops at malformed data, which the decoder reports later.
pub(super) fn submessages(mut message: &[u8], field: u32) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        loop {
            let (number, kind) = decode_key(&mut message).ok()?;
            if number != field || kind != WireType::LengthDelimited {
                skip_field(kind, number, &mut message, DecodeContext::default()).ok()?;
                continue;
            }
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            return message.split_off(..length);
        }
    })
}

#[cfg(test)]
mod tests {
    use berth_proto::v1;
    use prost::Message;

    use super::*;

    #[test]
    fn jobs_and_groups_are_counted_on_the_wire() {
        let rejected_field = |jobs: usize, groups: usize| {
            let spec = v1::JobSpec {
                name: "a".into(),
                priority: 1,
                groups: vec![v1::GroupSpec::default(); groups],
                ..v1::JobSpec::default()
            };
            let job = v1::WorkflowJob {
                spec: Some(spec),
                ..v1::WorkflowJob::default()
            };
            let request = v1::SubmitWorkflowRequest {
                key: "k".into(),
                name: "n".into(),
                jobs: vec![job; jobs],
            };
            limit_error(&request.encode_to_vec()).map(|error| error.field)
        };
        assert_eq!(rejected_field(MAX_WORKFLOW_JOBS, 1), None);
        assert_eq!(rejected_field(MAX_WORKFLOW_JOBS + 1, 1).unwrap(), "jobs");
        assert_eq!(rejected_field(2, MAX_GROUPS), None);
        assert_eq!(
            rejected_field(2, MAX_GROUPS + 1).unwrap(),
            "jobs[0].spec.groups"
        );
    }

    #[test]
    fn malformed_data_is_left_to_the_decoder() {
        // The key of `JOBS_FIELD`, followed by an unfinished length.
        let truncated_job = [0x1a, 0xff];
        assert_eq!(limit_error(&truncated_job), None);
    }
}
