//! Protobuf conversions for checkpoints and their copies.

use berth_types::{
    CheckpointCopyOrder, CheckpointCopyStore, CheckpointHolder, CheckpointKey, CheckpointLocations,
    CheckpointRecord, Epoch, JobId, NodeId,
};

use super::{DecodeError, decode_list, encode_list, required};
use crate::v1;

impl From<&CheckpointRecord> for v1::CheckpointRecord {
    fn from(c: &CheckpointRecord) -> Self {
        Self {
            epoch: c.epoch.0,
            step: c.step,
            path: c.path.clone(),
            bytes: c.bytes,
            manifest_sha256: c.manifest_sha256.clone(),
            save_ms: c.save_ms,
        }
    }
}

impl TryFrom<v1::CheckpointRecord> for CheckpointRecord {
    type Error = DecodeError;

    fn try_from(c: v1::CheckpointRecord) -> Result<Self, DecodeError> {
        Ok(Self {
            epoch: Epoch(c.epoch),
            step: c.step,
            path: c.path,
            bytes: c.bytes,
            manifest_sha256: c.manifest_sha256,
            save_ms: c.save_ms,
        })
    }
}

impl From<&CheckpointKey> for v1::CheckpointKey {
    fn from(k: &CheckpointKey) -> Self {
        Self {
            job: k.job.0,
            epoch: k.epoch.0,
            step: k.step,
        }
    }
}

impl TryFrom<v1::CheckpointKey> for CheckpointKey {
    type Error = DecodeError;

    fn try_from(k: v1::CheckpointKey) -> Result<Self, DecodeError> {
        Ok(Self {
            job: JobId(k.job),
            epoch: Epoch(k.epoch),
            step: k.step,
        })
    }
}

impl From<&CheckpointHolder> for v1::CheckpointHolder {
    fn from(h: &CheckpointHolder) -> Self {
        Self {
            epoch: h.epoch.0,
            step: h.step,
            node: h.node.clone(),
            address: h.address.clone(),
        }
    }
}

impl TryFrom<v1::CheckpointHolder> for CheckpointHolder {
    type Error = DecodeError;

    fn try_from(h: v1::CheckpointHolder) -> Result<Self, DecodeError> {
        Ok(Self {
            epoch: Epoch(h.epoch),
            step: h.step,
            node: h.node,
            address: h.address,
        })
    }
}

impl From<&CheckpointCopyOrder> for v1::CopyOrder {
    fn from(o: &CheckpointCopyOrder) -> Self {
        Self {
            job: o.job.0,
            record: Some((&o.record).into()),
            holders: encode_list(&o.holders),
        }
    }
}

impl TryFrom<v1::CopyOrder> for CheckpointCopyOrder {
    type Error = DecodeError;

    fn try_from(o: v1::CopyOrder) -> Result<Self, DecodeError> {
        Ok(Self {
            job: JobId(o.job),
            record: required(o.record, "record")?,
            holders: decode_list(o.holders, "holders")?,
        })
    }
}

impl From<&CheckpointCopyStore> for v1::CopyStore {
    fn from(s: &CheckpointCopyStore) -> Self {
        Self {
            address: s.address.clone(),
            copies: encode_list(&s.copies),
        }
    }
}

impl TryFrom<v1::CopyStore> for CheckpointCopyStore {
    type Error = DecodeError;

    fn try_from(s: v1::CopyStore) -> Result<Self, DecodeError> {
        Ok(Self {
            address: s.address,
            copies: decode_list(s.copies, "copies")?,
        })
    }
}

impl From<&CheckpointLocations> for v1::CheckpointPlaces {
    fn from(p: &CheckpointLocations) -> Self {
        Self {
            epoch: p.epoch.0,
            step: p.step,
            written_on: p.written_on.map(|node| node.0),
            copied_to: p.copied_to.iter().map(|node| node.0).collect(),
        }
    }
}

impl TryFrom<v1::CheckpointPlaces> for CheckpointLocations {
    type Error = DecodeError;

    fn try_from(p: v1::CheckpointPlaces) -> Result<Self, DecodeError> {
        Ok(Self {
            epoch: Epoch(p.epoch),
            step: p.step,
            written_on: p.written_on.map(NodeId),
            copied_to: p.copied_to.into_iter().map(NodeId).collect(),
        })
    }
}
