//! Conversions for responses. `TryFrom<Response>` fails with the contained error if the response is `Response::Error`.

use berth_api::{BackupStatus, MasterView, NodeCounts, Response, StatusView};
use berth_types::{ApiError, ClusterEvent, ErrorKind, JobId, MasterInfo};
use prost::Message;

use super::{DecodeError, encode_list};
use crate::rpc::Encoded;
use crate::{page, v1};

/// Returns the response's error, or an internal error if the response is of the wrong kind for the call.
pub(super) fn into_error(response: Response) -> ApiError {
    match response {
        Response::Error(error) => error,
        _ => ApiError::new(
            ErrorKind::Internal,
            "UNEXPECTED_ANSWER",
            "the answer does not belong to the call",
            "masters may be of different versions",
        ),
    }
}

impl TryFrom<Response> for v1::SubmitResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Submitted { job, duplicate } => Ok(Self {
                job: job.0,
                duplicate,
                warning: String::new(),
            }),
            other => Err(into_error(other)),
        }
    }
}

impl From<v1::SubmitResponse> for Response {
    fn from(wire: v1::SubmitResponse) -> Self {
        Response::Submitted {
            job: JobId(wire.job),
            duplicate: wire.duplicate,
        }
    }
}

impl v1::Done {
    pub fn new(text: String) -> Self {
        Self {
            text,
            ..Self::default()
        }
    }

    /// Sets a resource whose proto file imports that of `Done`, and which therefore cannot have a typed field.
    pub fn pack(&mut self, message_name: &str, resource: &impl Message) {
        self.resource = Some(v1::PackedResource {
            type_url: format!("type.googleapis.com/berth.v1.{message_name}"),
            value: resource.encode_to_vec().into(),
        });
    }
}

impl TryFrom<Response> for v1::Done {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Done(text) => Ok(Self::new(text)),
            other => Err(into_error(other)),
        }
    }
}

impl TryFrom<Response> for v1::Job {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Job(job) => Ok(job.as_ref().into()),
            other => Err(into_error(other)),
        }
    }
}

/// Encodes the responses that grow with the cluster, which `build.rs` lists in `LARGE_RESPONSES`.
impl TryFrom<Response> for Encoded {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        Ok(Self(match response {
            Response::Jobs { jobs, next } => page::encode(Vec::new(), jobs, next),
            Response::Briefs { briefs, jobs, next } => page::encode(briefs, jobs, next),
            Response::Nodes(_) => v1::ListNodesResponse::try_from(response)?.encode_to_vec(),
            Response::Overview(_) => v1::Overview::try_from(response)?.encode_to_vec(),
            other => return Err(into_error(other)),
        }))
    }
}

impl TryFrom<Response> for v1::WhyResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Why(explanation) => Ok(explanation.into()),
            other => Err(into_error(other)),
        }
    }
}

impl TryFrom<Response> for v1::ListNodesResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Nodes(nodes) => Ok(Self {
                nodes: encode_list(&nodes),
                next_page_token: None,
            }),
            other => Err(into_error(other)),
        }
    }
}

impl TryFrom<Response> for v1::Node {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Nodes(nodes) if nodes.len() == 1 => Ok((&nodes[0]).into()),
            other => Err(into_error(other)),
        }
    }
}

convert! {
    MasterView: TryFrom<v1::Master> {
        id, leader, voter, matched, reachable, clock_ahead_ms, is_disk_full, store_error,
    }
    flatten info: MasterInfo { address }
}

convert! { BackupStatus: From<v1::BackupStatus> { interval_ms, last_ms, last_url, error } }

convert! {
    StatusView: TryFrom<v1::StatusResponse> |value, wire| {
        cluster_id, cluster_version, term, applied, masters, policy, time_ms, alarm, backups,
    }
    flatten nodes: NodeCounts {
        ready as nodes_ready, quarantined as nodes_quarantined, draining as nodes_draining,
        lost as nodes_lost, terminated as nodes_terminated,
    }
    encode {
        jobs: value.jobs.iter()
            .map(|(state, &jobs)| v1::JobCount { state: state.to_wire(), jobs })
            .collect(),
        milligpu_used: value.milligpu.0,
        milligpu_usable: value.milligpu.1,
        rounds: value.rounds.0,
        last_round_us: value.rounds.1,
    }
    decode {
        jobs: wire.jobs.into_iter().enumerate()
            .map(|(i, count)| Ok((field::decode(count.state, &format!("jobs[{i}].state"))?, count.jobs)))
            .collect::<Result<_, DecodeError>>()?,
        milligpu: (wire.milligpu_used, wire.milligpu_usable),
        rounds: (wire.rounds, wire.last_round_us),
    }
}

impl TryFrom<Response> for v1::StatusResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Status(status) => Ok(status.as_ref().into()),
            other => Err(into_error(other)),
        }
    }
}

impl TryFrom<Response> for v1::MembersResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Status(status) => Ok(Self {
                cluster_id: status.cluster_id,
                term: status.term,
                masters: encode_list(&status.masters),
            }),
            other => Err(into_error(other)),
        }
    }
}

impl TryFrom<Response> for v1::EventsResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Events { events, next_seq } => Ok(Self {
                events: encode_list::<ClusterEvent, _>(&events),
                next_seq,
            }),
            other => Err(into_error(other)),
        }
    }
}
