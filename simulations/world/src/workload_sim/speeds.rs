//! How fast each family of rigid jobs really is on each GPU model.

use std::collections::BTreeMap;

use berth_types::JobSpec;

use super::behaviour::Held;
use super::family;
use crate::math::{exp, normal};
use crate::rng::Dice;

/// The truth, which policies can only measure. What is not listed has the speed of its [`GpuModel`](super::GpuModel).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Speeds {
    /// By [`family`], then by model as nodes report it: a multiple of the speed at which the duration was recorded.
    pub by_family: BTreeMap<String, BTreeMap<String, f64>>,
    /// Standard deviation of the logarithm of a job's speed on a model, around that of its family.
    pub job_sd: f64,
}

impl Speeds {
    /// True if all families are alike.
    pub fn is_empty(&self) -> bool {
        self.by_family.is_empty()
    }

    /// What the job with this index holds, with its own speeds; `None` if those are the models'.
    pub(super) fn applied(
        &self,
        held: &Held,
        spec: &JobSpec,
        seed: u64,
        index: usize,
    ) -> Option<Held> {
        let by_model = self.by_family.get(family(spec))?;
        let mut held = held.clone();
        for node in &mut held.nodes {
            let mut models = by_model.iter().zip(0u64..);
            if let Some(((_, speed), number)) =
                models.find(|((model, _), _)| ***model == *node.gpu_model)
            {
                let mut dice = Dice::new(seed ^ number.rotate_left(48), 0x15 << 40 | index as u64);
                node.speed = speed * exp(self.job_sd * normal(&mut dice));
            }
        }
        Some(held)
    }
}
