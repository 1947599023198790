//! What steps take a rank by itself.

use berth_types::StepTimes;

use super::baseline::{lower_third, median};

/// What one step takes a rank by itself, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Need {
    /// Computing.
    pub compute: f64,
    /// Waiting for its input.
    pub input: f64,
    /// Moving data, without waiting for others.
    pub network: f64,
    /// Samples that it works on.
    pub samples: f64,
}

impl Need {
    /// All of it.
    pub fn total(&self) -> f64 {
        self.own() + self.network
    }

    /// What its part of the batch takes.
    pub(super) fn own(&self) -> f64 {
        self.compute + self.input
    }

    /// With `batch` times as many samples.
    pub(super) fn scaled(&self, batch: f64) -> Need {
        Need {
            compute: self.compute * batch,
            input: self.input * batch,
            network: self.network,
            samples: self.samples * batch,
        }
    }

    /// Part by part.
    pub(super) fn with(&self, other: &Need, part: impl Fn(f64, f64) -> f64) -> Need {
        Need {
            compute: part(self.compute, other.compute),
            input: part(self.input, other.input),
            network: part(self.network, other.network),
            samples: part(self.samples, other.samples),
        }
    }

    /// What ranks that are not slow need, part by part.
    pub(super) fn usual(needs: impl Iterator<Item = Need> + Clone) -> Need {
        Need {
            compute: lower_third(needs.clone().map(|need| need.compute).collect()),
            input: lower_third(needs.clone().map(|need| need.input).collect()),
            network: lower_third(needs.clone().map(|need| need.network).collect()),
            samples: median(needs.map(|need| need.samples).collect()),
        }
    }
}

/// Steps of one rank between two looks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stride {
    /// Number of the rank.
    pub(super) rank: usize,
    /// How many.
    pub(super) steps: f64,
    /// What one of them took.
    pub(super) need: Need,
    /// The rest of its duration.
    rest: f64,
}

impl Stride {
    /// From one report to the next; `None` if that has no new step.
    pub(super) fn between(
        rank: usize,
        (before, old): (u64, StepTimes),
        (step, new): (u64, StepTimes),
    ) -> Option<Self> {
        let steps = step.checked_sub(before).filter(|steps| *steps > 0)? as f64;
        let each = |new: u64, old: u64| new.saturating_sub(old) as f64 / steps;
        let need = Need {
            compute: each(new.compute_us, old.compute_us),
            input: each(new.input_us, old.input_us),
            network: each(new.network_us, old.network_us),
            samples: each(new.samples, old.samples),
        };
        let rest = (each(new.total_us, old.total_us) - need.total()).max(0.0);
        Some(Self {
            rank,
            steps,
            need,
            rest,
        })
    }
}

/// Takes out of the network time what was waiting: whoever is ready earlier waits for the last one, and what of that is not
/// in the rest of its step is in its network time.
pub(super) fn without_waiting(strides: &mut [Stride]) {
    let last = strides.iter().map(|stride| stride.need.own());
    let last = last.fold(0.0, f64::max);
    for Stride { need, rest, .. } in strides {
        let waited = (last - need.own() - *rest).max(0.0);
        need.network = (need.network - waited).max(0.0);
    }
}
