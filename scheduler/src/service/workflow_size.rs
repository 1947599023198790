//! A workflow may be fifteen times as large as any other call. An empty job or group takes two bytes on the wire and hundreds once it
//! is decoded, so they are counted before that.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use berth_proto::to_status;
use berth_types::job::MAX_GROUPS;
use berth_types::workflow::{MAX_WORKFLOW_BYTES, MAX_WORKFLOW_JOBS, count_fault};
use berth_types::{ApiError, Fault};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The call that this is about.
pub(super) const PATH: &str = "/berth.v1.Jobs/SubmitWorkflow";
/// What gRPC puts before a message.
const PREFIX_BYTES: usize = 5;
/// Numbers of the fields `jobs`, `spec` and `groups`.
const JOBS: u32 = 3;
const SPEC: u32 = 2;
const GROUPS: u32 = 5;

/// Passes the call on unless it is past a limit.
pub(super) async fn limit(request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let refusal = match to_bytes(body, PREFIX_BYTES + MAX_WORKFLOW_BYTES).await {
        Ok(bytes) => match fault(bytes.get(PREFIX_BYTES..).unwrap_or_default()) {
            None => return next.run(Request::from_parts(head, Body::from(bytes))).await,
            Some(fault) => fault,
        },
        Err(error) => {
            let hint = format!("at most {MAX_WORKFLOW_BYTES} bytes for all");
            Fault::new("jobs", format!("cannot be read: {error}"), hint)
        }
    };
    to_status(&ApiError::faults("INVALID_JOB", vec![refusal])).into_http()
}

fn fault(message: &[u8]) -> Option<Fault> {
    let jobs = values(message, JOBS).count();
    if jobs > MAX_WORKFLOW_JOBS {
        return Some(count_fault(jobs));
    }
    values(message, JOBS).enumerate().find_map(|(index, job)| {
        let groups = values(job, SPEC)
            .flat_map(|spec| values(spec, GROUPS))
            .count();
        let (field, hint) = (
            format!("jobs[{index}].spec.groups"),
            format!("at most {MAX_GROUPS}"),
        );
        (groups > MAX_GROUPS).then(|| Fault::new(field, format!("{groups} groups"), hint))
    })
}

/// The messages in this field of a message, up to where it is damaged: the decoder says that.
fn values(mut message: &[u8], field: u32) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        loop {
            let (number, kind) = decode_key(&mut message).ok()?;
            if (number, kind) != (field, WireType::LengthDelimited) {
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
        let field = |jobs: usize, groups: usize| {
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
            fault(&request.encode_to_vec()).map(|fault| fault.field)
        };
        assert_eq!(field(MAX_WORKFLOW_JOBS, 1), None);
        assert_eq!(field(MAX_WORKFLOW_JOBS + 1, 1).unwrap(), "jobs");
        assert_eq!(field(2, MAX_GROUPS), None);
        assert_eq!(field(2, MAX_GROUPS + 1).unwrap(), "jobs[0].spec.groups");
        assert_eq!(fault(&[0x1a, 0xff]), None);
    }
}
