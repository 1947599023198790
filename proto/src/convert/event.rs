//! Protobuf conversions for cluster events.

use berth_types::ClusterEvent;

use crate::v1;

convert! { ClusterEvent: TryFrom<v1::Event> { seq, at_ms, kind, job, node, text } }
