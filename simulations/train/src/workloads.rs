//! Builds workloads for training and benchmarks from recorded traces.

pub mod job_mix;
pub mod mixed_gpus;
pub mod recorded;
pub mod sia;

use std::path::PathBuf;

use anyhow::Context;
use berth_sim::input::traces_dir;

pub fn require_traces_dir() -> anyhow::Result<PathBuf> {
    let hint = "BERTH_TRACES is not set; hint: the folder that has sia-2023/ and openb-2023/";
    traces_dir().context(hint)
}
