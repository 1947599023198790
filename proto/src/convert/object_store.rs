//! Protobuf conversions for object stores and durable checkpoints.

use std::fmt::Display;

use berth_agent_protocol::{
    DurableCopy, ResumeSource, ShardHolder, TaskStores, UploadFailure, UploadOrder, UploadResult,
    VerifiedShard,
};
use berth_types::outputs::{OutputOrder, OutputProgress};
use berth_types::{
    CheckpointShard, DurableStatus, StoreAccess, StoreLocation, StoreOwner, StoreUrl,
};

use super::DecodeError;
use super::field::WireField;
use super::host::bounded_text;
use crate::v1;

impl WireField<String> for StoreUrl {
    type Error = DecodeError;

    fn to_wire(&self) -> String {
        self.to_string()
    }

    fn from_wire(wire: String, path: &dyn Display) -> Result<Self, DecodeError> {
        Self::parse(&wire)
            .map_err(|error| DecodeError::new(&path.to_string(), error.to_string(), error.hint()))
    }
}

convert! { enum StoreOwner as v1::StoreOwner { User, Site } Unspecified => None }

convert! { StoreAccess: TryFrom<v1::StoreAccess> { owner, user, settings, endpoint, region } }

convert! { StoreLocation: TryFrom<v1::StoreLocation> { url, access: required } }

convert! { TaskStores: TryFrom<v1::TaskStores> { durable_checkpoints, resume_sources, datasets } }

convert! { ResumeSource: TryFrom<v1::ResumeSource> { epoch, step, shards, durable } }

convert! { CheckpointShard: TryFrom<v1::CheckpointShard> { index, count, record: required } }

convert! { ShardHolder: TryFrom<v1::ShardHolder> { shard: required, node, address } }

convert! { DurableCopy: TryFrom<v1::DurableCopy> { record: required, access: required } }

convert! { UploadOrder: TryFrom<v1::UploadOrder> { job, shard: required, target: required } }

convert! { VerifiedShard: TryFrom<v1::VerifiedShard> { job, shard: required, trains_on } }

convert! { UploadResult: TryFrom<v1::UploadResult> { checkpoint: required, shard, failure } }

convert! { DurableStatus: TryFrom<v1::DurableStatus> { url, checkpoints, uploading_step, error } }

convert! {
    UploadFailure: TryFrom<v1::UploadFailure> |value, wire| {
        is_local,
        reason = bounded_text(wire.reason, "reason")?,
    }
}

convert! { OutputOrder: From<v1::OutputOrder> { node, drained_ms, address, holder } }

convert! {
    OutputProgress: TryFrom<v1::OutputProgress> |value, wire| {
        node, drained_ms, jobs_left, bytes, has_results,
        error = bounded_text(wire.error, "error")?,
    }
}

impl v1::LogStream {
    /// The numbers of the streams that a request for this one reads.
    pub fn selected(self) -> Vec<i32> {
        match self {
            Self::Unspecified => vec![Self::Stdout.into(), Self::Stderr.into()],
            stream => vec![stream.into()],
        }
    }
}
