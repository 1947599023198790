//! Follows whether the node's GPUs take more than one process at a time.

use std::path::Path;

use berth_types::GpuCondition;

use super::agent::Agent;

/// Whether NVIDIA's Multi-Process Service runs, through which processes share even an exclusive GPU.
fn has_mps_daemon() -> bool {
    let dir = std::env::var_os("CUDA_MPS_PIPE_DIRECTORY");
    let dir = dir.unwrap_or_else(|| "/tmp/nvidia-mps".into());
    Path::new(&dir).join("control").exists()
}

impl Agent {
    /// Updates the node's spec from the latest readings. Returns whether it changed.
    pub(super) fn follow_compute_mode(&mut self) -> bool {
        let Some(gpus) = &self.gpus else {
            return false;
        };
        let mut readings = gpus.slots.iter().filter_map(|gpu| gpu.reading.as_ref());
        let is_exclusive = readings.any(|reading| reading.is_exclusive) && !has_mps_daemon();
        let has_unread = gpus
            .slots
            .iter()
            .any(|gpu| gpu.condition == GpuCondition::Unknown);
        if is_exclusive == self.node.admission.exclusive_gpus || (has_unread && !is_exclusive) {
            return false;
        }
        self.node.admission.exclusive_gpus = is_exclusive;
        let marker = self.layout.exclusive_gpus_marker();
        let saved = if is_exclusive {
            std::fs::write(marker, "")
        } else {
            std::fs::remove_file(marker)
        };
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot save the GPUs' compute mode");
        }
        true
    }
}
