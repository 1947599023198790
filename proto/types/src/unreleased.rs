//! The gates of cluster versions 8 to 14 that `apply` still needs.
//!
//! No release had these versions, so leaders and clients use their features only from
//! [`RELEASE_0_3`](crate::cluster_version::RELEASE_0_3) on. But builds between 0.2.0 and 0.3.0 wrote logs at them, and a log
//! must always replay to the same state. Each gate here changes what a command of such a log does, so it cannot be
//! raised. Versions 11 and 14 need no gate. Do not gate anything new on these versions.

/// Jobs may have placeholders in paths, and a launcher instead of a command. New arrays pass parameters as values.
pub const TEMPLATES_SINCE: u32 = 8;
/// Named after the version's main feature. It gates these rules:
/// - Recorded times are left unchanged when the cluster's time is set forward.
/// - A gang's earliest failure counts as the cause of its end.
/// - The signal before a time limit affects how an attempt ends.
/// - Arrays record their failed elements.
/// - Events report resizes and watched checkpoints.
pub const QUEUE_LIMITS_SINCE: u32 = 9;
/// Plans may share GPUs. A task's exit records its usage, a speculative copy records its earlier nodes, and a rollout
/// started by the configuration has no earlier stage to roll back to.
pub const USAGE_SINCE: u32 = 10;
/// Past attempts keep their GPUs, and usage reports extend a job's chart of GPU utilisation.
pub const METRICS_SINCE: u32 = 12;
/// Workers beyond a job's minimum count as borrowed.
pub const RESIZE_SINCE: u32 = 13;
