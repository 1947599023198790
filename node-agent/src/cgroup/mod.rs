//! cgroup v2 support: one cgroup per task, which enforces its limits and lets a single write kill all its processes.
//!
//! This module owns the subtree delegated to the node, and knows nothing of process lifecycles or the keeper protocol.
//! [`hierarchy`] locates cgroups in the file system; [`tree`] creates, limits and kills the task cgroups.

mod devices;
pub mod enter;
pub mod hierarchy;
pub mod tree;

pub use tree::{CgroupLimits, CgroupTree};
