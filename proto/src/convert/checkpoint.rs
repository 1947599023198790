//! Protobuf conversions for checkpoints and their copies.

use berth_types::{
    CheckpointCopyOrder, CheckpointCopyStore, CheckpointHolder, CheckpointKey, CheckpointLocations,
    CheckpointRecord,
};

use crate::v1;

convert! {
    CheckpointRecord: TryFrom<v1::CheckpointRecord> {
        epoch, step, path, bytes, manifest_sha256, save_ms,
    }
}

convert! { CheckpointKey: TryFrom<v1::CheckpointKey> { job, epoch, step } }

convert! { CheckpointHolder: TryFrom<v1::CheckpointHolder> { epoch, step, node, address } }

convert! { CheckpointCopyOrder: TryFrom<v1::CopyOrder> { job, record: required, holders, shards } }

convert! { CheckpointCopyStore: TryFrom<v1::CopyStore> { address, copies } }

convert! {
    CheckpointLocations: TryFrom<v1::CheckpointPlaces> { epoch, step, written_on, copied_to }
}
