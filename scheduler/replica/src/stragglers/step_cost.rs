//! The time that a rank itself spends on a step, excluding waits for other ranks.

use berth_types::StepTimes;

use super::baseline::{lower_third, median};

/// A rank's own time per step, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StepCost {
    pub compute: f64,
    /// Time spent waiting for input.
    pub input: f64,
    /// Time spent communicating, excluding waits for other ranks.
    pub network: f64,
    /// Samples per step.
    pub samples: f64,
}

impl StepCost {
    pub fn total(&self) -> f64 {
        self.local() + self.network
    }

    /// The time that depends on the rank's share of the batch.
    pub(super) fn local(&self) -> f64 {
        self.compute + self.input
    }

    /// The cost with `factor` times as many samples.
    pub(super) fn scaled(&self, factor: f64) -> StepCost {
        StepCost {
            compute: self.compute * factor,
            input: self.input * factor,
            network: self.network,
            samples: self.samples * factor,
        }
    }

    /// Combines two costs field by field.
    pub(super) fn zip_with(&self, other: &StepCost, combine: impl Fn(f64, f64) -> f64) -> StepCost {
        StepCost {
            compute: combine(self.compute, other.compute),
            input: combine(self.input, other.input),
            network: combine(self.network, other.network),
            samples: combine(self.samples, other.samples),
        }
    }

    /// The typical cost among ranks that are not slow, field by field.
    pub(super) fn baseline(costs: impl Iterator<Item = StepCost> + Clone) -> StepCost {
        StepCost {
            compute: lower_third(costs.clone().map(|cost| cost.compute).collect()),
            input: lower_third(costs.clone().map(|cost| cost.input).collect()),
            network: lower_third(costs.clone().map(|cost| cost.network).collect()),
            samples: median(costs.map(|cost| cost.samples).collect()),
        }
    }
}

/// A rank's step count and cumulative times.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepReport {
    pub(super) step: u64,
    pub(super) times: StepTimes,
}

/// One rank's steps between two observations.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepSpan {
    pub(super) rank: usize,
    pub(super) steps: f64,
    /// The mean cost per step.
    pub(super) cost: StepCost,
    /// The step duration that `cost` does not account for.
    unaccounted_us: f64,
}

impl StepSpan {
    /// The span between two reports; `None` if it has no steps.
    pub(super) fn between(rank: usize, old: StepReport, new: StepReport) -> Option<Self> {
        if new.step <= old.step {
            return None;
        }
        let steps = (new.step - old.step) as f64;
        let per_step = |new: u64, old: u64| new.saturating_sub(old) as f64 / steps;
        let cost = StepCost {
            compute: per_step(new.times.compute_us, old.times.compute_us),
            input: per_step(new.times.input_us, old.times.input_us),
            network: per_step(new.times.network_us, old.times.network_us),
            samples: per_step(new.times.samples, old.times.samples),
        };
        let unaccounted_us =
            (per_step(new.times.total_us, old.times.total_us) - cost.total()).max(0.0);
        Some(Self {
            rank,
            steps,
            cost,
            unaccounted_us,
        })
    }
}

/// Removes waiting from the network time. Each rank waits for the slowest, and any wait beyond its unaccounted time was
/// reported as network time.
pub(super) fn subtract_waiting(spans: &mut [StepSpan]) {
    let local_times = spans.iter().map(|span| span.cost.local());
    let slowest = local_times.fold(0.0, f64::max);
    for span in spans {
        let waited = (slowest - span.cost.local() - span.unaccounted_us).max(0.0);
        span.cost.network = (span.cost.network - waited).max(0.0);
    }
}
