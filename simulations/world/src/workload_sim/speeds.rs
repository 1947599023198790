//! How fast each family of rigid jobs really is on each GPU model.

use std::collections::BTreeMap;

use berth_types::JobSpec;

use super::behaviour::SimAllocation;
use super::job_family;
use crate::math::{exp, normal};
use crate::rng::SimRng;

/// The low bits of the stream id hold the job's index.
const RNG_STREAM: u64 = 0x15 << 40;

/// True speeds, which policies can only learn by measuring. Unlisted families run at the speed of the
/// [`SimGpuModel`](super::SimGpuModel).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FamilySpeeds {
    /// Speeds by [`job_family`] and then by GPU model, relative to the speed at which the duration was recorded.
    pub by_family: BTreeMap<String, BTreeMap<String, f64>>,
    /// Standard deviation of the logarithm of a job's speed on a model, around that of its family.
    pub job_sd: f64,
}

impl FamilySpeeds {
    /// Whether no family has its own speeds.
    pub fn is_empty(&self) -> bool {
        self.by_family.is_empty()
    }

    /// Returns `allocation` with the speeds specific to job `index`. `None` if its family is not listed.
    pub(super) fn adjust(
        &self,
        allocation: &SimAllocation,
        spec: &JobSpec,
        seed: u64,
        index: usize,
    ) -> Option<SimAllocation> {
        self.by_family.get(job_family(spec))?;
        let mut allocation = allocation.clone();
        for node in &mut allocation.nodes {
            node.speed = self
                .job_speed(spec, &node.gpu_model, seed, index)
                .unwrap_or(node.speed);
        }
        Some(allocation)
    }

    /// Returns the speed of job `index` on a model. `None` if its family or the model is not listed.
    pub fn job_speed(&self, spec: &JobSpec, model: &str, seed: u64, index: usize) -> Option<f64> {
        let by_model = self.by_family.get(job_family(spec))?;
        let position = by_model.keys().position(|name| name == model)?;
        // The draw depends only on the job and the model, so every attempt gets the same speed.
        let model_seed = seed ^ (position as u64).rotate_left(48);
        let mut rng = SimRng::new(model_seed, RNG_STREAM | index as u64);
        Some(by_model[model] * exp(self.job_sd * normal(&mut rng)))
    }
}
