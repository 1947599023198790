//! How a training job makes up its batches, in its own words: what decides whether more GPUs would help it.

use serde::{Deserialize, Serialize};

/// What goes into a step of a data-parallel job, and what may. A number that is 0 was not said.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchReport {
    /// Samples that one worker computes gradients of at a time.
    pub local: u32,
    /// How many times it does so without synchronising before the last time (gradient accumulation).
    pub accumulated: u32,
    /// Batch of all workers together that the job's learning rate was chosen for. Without it the batch is what it is now.
    pub first: u32,
    /// Largest batch of all workers together that it may use. Without it the batch always stays the same.
    pub most: u32,
    /// Most samples that fit into a GPU's memory at a time.
    pub local_most: u32,
    /// Gradient noise scale, in samples: up to about this batch, a larger one is worth its samples. Source: McCandlish et
    /// al., "An Empirical Model of Large-Batch Training", 2018, section 2.2.
    pub noise_scale: u64,
}

impl BatchReport {
    /// Samples of a step of so many workers.
    pub fn global(&self, workers: u32) -> u64 {
        let worker = u64::from(self.local).saturating_mul(u64::from(self.accumulated) + 1);
        worker.saturating_mul(u64::from(workers))
    }
}
