//! The bridge's rules: which pods become one job, which nodes suit them, and what is written to Kubernetes for a job's places.
//!
//! A [`Bridge`] is told of Kubernetes' objects, *then* asks the leader, then decides. In that order, a binding that names the
//! pod's version fails once its place is given up, since the pod is written to before that. So nothing rests on the lease, on a
//! clock, or on a bridge's memory.
//!
//! PURE. Must not know: HTTP, gRPC, whose turn it is. Only `steer` estimates where a job fits.
//!
//! Start reading at `bridge`; `gang` makes jobs, `job` carries them out, and `site` describes nodes.

mod bridge;
mod cache;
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

pub use bridge::{Bridge, Counts, Decision, Settings, forget};
pub use read::Kind;
pub use write::{Outcome, Verb, Write};
