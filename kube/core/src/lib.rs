//! The Kubernetes bridge's logic: which pods form a job, which nodes match them, and which API writes carry out a job's
//! placements.
//!
//! A [`Bridge`] first receives Kubernetes objects, *then* queries the leader, and then decides. A pod is always written
//! to before its placement is released, so in this order a stale binding fails on the pod's resource version. Safety
//! therefore depends on no lease, clock or in-memory state.
//!
//! PURE. Must not know: HTTP, gRPC, queue order. Only `steer` estimates where a job fits.
//!
//! Start reading at `bridge`. `gang` creates jobs, `job` carries them out, and `joined_node` describes nodes.
//! `adapter` has the rules for each kind of owner.
//!
//! Invariant: a pod is in at most one job, is bound only to a placement that it holds, and has its GPUs to itself.

mod adapter;
mod bridge;
mod cache;
mod capacity;
mod caveats;
mod claims;
mod devices;
mod explain;
mod gang;
mod inter_pod;
mod job;
mod joined_node;
mod kubelets;
mod min_resources;
mod owner_result;
mod pod_request;
mod read;
mod replicas;
mod reserved;
mod shared_claims;
mod slices;
mod steer;
mod subgroups;
mod submit;
mod takeover;
mod vacancy;
mod volumes;
mod write;

pub use bridge::{Bridge, BridgeActions, BridgeSettings, BridgeStats, removal_reports};
pub use read::ObjectKind;
pub use write::{ApiCall, ApiVerb, CallOutcome};
