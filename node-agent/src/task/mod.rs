//! Per-task resources that the agent manages: directories, logs, the task socket and signals.

pub(crate) mod directories;
mod limit_warning;
pub(crate) mod logs;
pub(crate) mod manifest;
pub(crate) mod mounts;
pub(crate) mod output;
pub(crate) mod results;
pub(crate) mod retention;
pub(crate) mod scratch;
pub(crate) mod signals;
pub(crate) mod socket;
pub(crate) mod stacks;
pub(crate) mod usage;
