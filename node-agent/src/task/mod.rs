//! Per-task resources that the agent manages: directories, logs, the task socket and signals.

pub(crate) mod directories;
mod limit_warning;
pub(crate) mod log_cap;
pub(crate) mod logs;
pub(crate) mod manifest;
pub(crate) mod mounts;
pub(crate) mod output;
pub(crate) mod results;
pub(crate) mod scratch;
pub(crate) mod signals;
pub(crate) mod socket;
pub(crate) mod stacks;
pub(crate) mod usage;

/// Rank 0 of a job's first attempt.
#[cfg(test)]
pub(crate) fn test_key(job: u64) -> berth_types::TaskKey {
    berth_types::TaskKey {
        job: berth_types::JobId(job),
        epoch: berth_types::Epoch(1),
        rank: berth_types::Rank(0),
    }
}
