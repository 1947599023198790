//! Batch sizes that a training job reports. They determine whether more GPUs would help it.

use serde::{Deserialize, Serialize};

/// The current and allowed batch sizes of a data-parallel job. Fields that were not reported are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename = "BatchReport")]
pub struct BatchSizeReport {
    /// Micro-batch size of one worker.
    pub local: u32,
    /// Gradient accumulation: the number of unsynchronised micro-batches before the last one of a step.
    pub accumulated: u32,
    /// The global batch size that the learning rate was tuned for. Defaults to the current size.
    #[serde(rename = "first")]
    pub initial_global: u32,
    /// The largest allowed global batch size. If 0, the size is fixed.
    #[serde(rename = "most")]
    pub max_global: u32,
    /// The largest micro-batch that fits into a GPU's memory.
    #[serde(rename = "local_most")]
    pub max_local: u32,
    /// Gradient noise scale, in samples: up to about this batch, a larger one stays sample-efficient.
    /// Source: McCandlish et al., "An Empirical Model of Large-Batch Training", 2018, section 2.2.
    pub noise_scale: u64,
}

impl BatchSizeReport {
    /// The global batch size with `workers` workers.
    pub fn global(&self, workers: u32) -> u64 {
        let per_worker = u64::from(self.local).saturating_mul(u64::from(self.accumulated) + 1);
        per_worker.saturating_mul(u64::from(workers))
    }
}
