//! Tests that a malformed message yields an error that names the field, and never a panic.

use berth_agent_protocol::{AgentReport, Directive, UploadFailure};
use berth_api::planning::PlanningRequest;
use berth_api::{Request, StatusView, WhyView};
use berth_proto::{DecodeError, v1};
use berth_types::{Attempt, JobView, NodeSpec, NodeView, PolicyView, QueueView};
use proptest::prelude::*;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

const UNKNOWN_ENUM_VALUE: i32 = 99;
const UUID_V4: &str = "9b2b3c1e-8d0f-4c7e-9a51-0d6a1f4b8e11";
/// The only UUID version that is valid as a submission key.
const UUID_V7: &str = "01920000-0000-7000-8000-000000000001";

fn error_field<T: std::fmt::Debug>(result: Result<T, DecodeError>) -> String {
    let error = result.expect_err("a malformed message was accepted");
    assert!(!error.problem.is_empty(), "{error:?}");
    assert!(!error.hint.is_empty(), "{error:?}");
    error.field
}

fn submit(key: &str) -> v1::SubmitRequest {
    v1::SubmitRequest {
        key: key.into(),
        spec: Some(Box::default()),
        versioned: None,
    }
}

#[track_caller]
fn assert_rejected(request: impl TryInto<Request, Error = DecodeError>, field: &str) {
    assert_eq!(error_field(request.try_into()), field);
}

#[test]
fn submit_errors_name_the_field() {
    let no_spec = v1::SubmitRequest {
        spec: None,
        ..submit(UUID_V7)
    };
    let restart = v1::RestartSpec {
        on_lost_node: UNKNOWN_ENUM_VALUE,
        ..v1::RestartSpec::default()
    };
    let spec = v1::JobSpec {
        restart: Some(restart),
        ..v1::JobSpec::default()
    };
    let bad_restart = v1::SubmitRequest {
        spec: Some(Box::new(spec)),
        ..submit(UUID_V7)
    };
    assert_rejected(submit(""), "key");
    assert_rejected(submit("no-uuid"), "key");
    assert_rejected(submit(UUID_V4), "key");
    assert_rejected(no_spec, "spec");
    assert_rejected(bad_restart, "spec.restart.on_lost_node");
}

#[test]
fn job_filter_errors_name_the_field() {
    let list = |states| v1::ListJobsRequest {
        states,
        ..v1::ListJobsRequest::default()
    };
    // State 1 is valid, and 0 is protobuf's "unspecified".
    assert_rejected(list(vec![1, UNKNOWN_ENUM_VALUE]), "states[1]");
    assert_rejected(list(vec![0]), "states[0]");
}

#[test]
fn node_requests_need_a_name() {
    assert_rejected(v1::GetNodeRequest::default(), "name");
    assert_rejected(v1::DrainRequest::default(), "name");
    assert_rejected(v1::PausePoolRequest::default(), "name");
    assert_rejected(v1::ResumePoolRequest::default(), "name");
    assert_rejected(v1::FenceRequest::default(), "name");
}

#[test]
fn membership_errors_name_the_field() {
    let add_master = |id, address: &str, replaces| v1::AddMasterRequest {
        id,
        address: address.into(),
        replaces,
    };
    // Master ids start at 1.
    assert_rejected(add_master(0, "127.0.0.1:1", None), "id");
    for address in ["127.0.0.1", ":80", "h:0", "h:99999"] {
        assert_rejected(add_master(1, address, None), "address");
    }
    assert_rejected(add_master(1, "h:1", Some(0)), "replaces");
    assert_rejected(v1::RemoveMasterRequest { id: 0 }, "id");
}

#[test]
fn unknown_log_stream_is_rejected() {
    let logs = v1::LogsRequest {
        stream: UNKNOWN_ENUM_VALUE,
        ..v1::LogsRequest::default()
    };
    assert_rejected(&logs, "stream");
}

#[test]
fn rollout_errors_name_the_field() {
    use v1::policy_mode::{Canary, Mode};
    let canary = v1::PolicyMode {
        mode: Some(Mode::Canary(Canary { jobs: None })),
    };
    let request = v1::ChangePolicyRequest {
        change: Some(v1::change_policy_request::Change::Mode(canary)),
        ..v1::ChangePolicyRequest::default()
    };
    assert_rejected(v1::ChangePolicyRequest::default(), "change");
    assert_rejected(request, "canary.jobs");
}

#[test]
fn queue_errors_name_the_field() {
    let limited_and_unlimited = v1::SetQueueRequest {
        name: "night".into(),
        limit_milligpu: Some(1),
        unlimited: true,
        ..v1::SetQueueRequest::default()
    };
    assert_rejected(v1::SetQueueRequest::default(), "name");
    assert_rejected(v1::DeleteQueueRequest::default(), "name");
    assert_rejected(limited_and_unlimited, "unlimited");
}

#[test]
fn attempt_errors_name_the_whole_path() {
    // A GPU index must fit into 16 bits.
    let share = v1::GpuShare {
        gpu: 70_000,
        milligpu: 1,
    };
    let placement = v1::TaskPlacement {
        gpus: vec![share],
        ..v1::TaskPlacement::default()
    };
    let assigned = v1::task_record::Phase::Assigned(v1::task_record::Assigned {});
    let task = v1::TaskRecord {
        placement: Some(placement),
        phase: Some(assigned),
    };
    let attempt = v1::Attempt {
        phase: 1,
        tasks: vec![task],
        ..v1::Attempt::default()
    };
    assert_eq!(
        error_field(Attempt::try_from(attempt)),
        "tasks[0].placement.gpus[0].gpu"
    );
}

#[test]
fn node_errors_name_the_whole_path() {
    // A NUMA node and the last port must fit into 16 bits.
    let gpu = v1::GpuInfo {
        numa: 65_536,
        ..v1::GpuInfo::default()
    };
    let node = |gpus, port_first, port_count| v1::NodeSpec {
        name: "n".into(),
        gpus,
        port_first,
        port_count,
        ..v1::NodeSpec::default()
    };
    assert_eq!(
        error_field(NodeSpec::try_from(node(vec![gpu], 0, 0))),
        "gpus[0].numa"
    );
    assert_eq!(
        error_field(NodeSpec::try_from(node(vec![], 65_535, 2))),
        "port_count"
    );
    assert_eq!(
        error_field(NodeSpec::try_from(v1::NodeSpec::default())),
        "name"
    );
}

#[test]
fn report_errors_name_the_whole_path() {
    let event = v1::TaskEvent { kind: None };
    let report = v1::AgentReport {
        full_inventory: false,
        events: vec![event],
    };
    assert_eq!(error_field(AgentReport::try_from(report)), "events[0].kind");
}

/// Decodes `bytes` as a message and converts it; `Err` is fine, a panic is not.
fn convert<W: Message + Default, D: TryFrom<W>>(bytes: &[u8]) {
    if let Ok(message) = W::decode(bytes) {
        let _ = D::try_from(message);
    }
}

fn convert_all(bytes: &[u8]) {
    convert::<v1::SubmitRequest, Request>(bytes);
    convert::<v1::SubmitWorkflowRequest, Request>(bytes);
    convert::<v1::ListJobsRequest, Request>(bytes);
    convert::<v1::AddMasterRequest, Request>(bytes);
    convert::<v1::DrainRequest, Request>(bytes);
    convert::<v1::PausePoolRequest, Request>(bytes);
    convert::<v1::Pool, berth_api::pools::PoolView>(bytes);
    convert::<v1::EventsRequest, Request>(bytes);
    convert::<v1::SetQueueRequest, Request>(bytes);
    convert::<v1::Queue, QueueView>(bytes);
    convert::<v1::ChangePolicyRequest, Request>(bytes);
    convert::<v1::PolicyRollout, PolicyView>(bytes);
    convert::<v1::Job, JobView>(bytes);
    convert::<v1::Node, NodeView>(bytes);
    convert::<v1::StatusResponse, StatusView>(bytes);
    convert::<v1::WhyResponse, WhyView>(bytes);
    convert::<v1::Directive, Directive>(bytes);
    convert::<v1::AgentReport, AgentReport>(bytes);
    if let Ok(request) = v1::ProposeRequest::decode(bytes)
        && let Ok(request) = PlanningRequest::try_from(request)
    {
        let _ = request.validation_errors();
    }
}

/// Generates well-formed fields with small tags, which prost accepts more often than random bytes.
fn arbitrary_fields(depth: u32) -> BoxedStrategy<Vec<u8>> {
    let varint = (1u8..24, any::<u64>()).prop_map(|(tag, value)| {
        let mut out = Vec::new();
        encode_key(u32::from(tag), WireType::Varint, &mut out);
        encode_varint(value, &mut out);
        out
    });
    let content = if depth == 0 {
        proptest::collection::vec(any::<u8>(), 0..12).boxed()
    } else {
        arbitrary_fields(depth - 1)
    };
    let bytes = (1u8..24, content).prop_map(|(tag, content)| {
        let mut out = Vec::new();
        encode_key(u32::from(tag), WireType::LengthDelimited, &mut out);
        encode_varint(content.len() as u64, &mut out);
        out.extend(content);
        out
    });
    proptest::collection::vec(prop_oneof![varint, bytes], 0..6)
        .prop_map(|parts| parts.concat())
        .boxed()
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
        convert_all(&bytes);
    }

    #[test]
    fn arbitrary_fields_never_panic(bytes in arbitrary_fields(3)) {
        convert_all(&bytes);
    }

    #[test]
    fn arbitrary_details_never_panic(bytes in arbitrary_fields(2), code in 0i32..20) {
        let status = tonic::Status::with_details(tonic::Code::from_i32(code), "x", bytes.into());
        let _ = berth_proto::from_status(&status);
    }
}

#[test]
fn store_messages_are_rejected_with_their_field() {
    let directive = v1::Directive {
        site_store: Some(v1::StoreLocation {
            url: "s3://lab/../other".into(),
            access: None,
        }),
        ..Default::default()
    };
    assert_eq!(
        error_field(Directive::try_from(directive)),
        "site_store.url"
    );
    let failure = v1::UploadFailure {
        is_local: false,
        reason: "x".repeat(401),
    };
    assert_eq!(error_field(UploadFailure::try_from(failure)), "reason");
}
