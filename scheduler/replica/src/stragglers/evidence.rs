//! Accumulates the evidence that a rank, or a whole job, is slow.

use super::cause::attribute_cause;
use super::cusum::{AlarmChange, CusumTest, SlowdownThresholds};
use super::{SlowdownCause, StepCost};

/// The smoothing factor for a detected slowdown's costs, which start from few observations and change over time.
const SMOOTHING: f64 = 0.2;

/// A straggler, or a slowdown of the whole job.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DetectedSlowdown {
    /// `None` if the whole job is slow.
    pub rank: Option<usize>,
    pub cause: SlowdownCause,
    /// The current step cost.
    pub cost: StepCost,
    /// The other ranks' step cost or, for a whole job, its earlier one.
    pub baseline: StepCost,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SlowdownChange {
    Began(DetectedSlowdown),
    Ended(DetectedSlowdown),
}

/// One observation of a rank or a job.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CostSample {
    pub(super) cost: StepCost,
    pub(super) baseline: StepCost,
    /// The host's contention above that of the other hosts, in thousandths.
    pub(super) contention: f64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlowdownEvidence {
    test: CusumTest,
    /// The number of observations in `sums`, counted since the first evidence.
    observations: u32,
    sums: CostSample,
    slowdown: Option<DetectedSlowdown>,
}

impl SlowdownEvidence {
    /// Adds an observation. `rise` and `noise` are fractions of the baseline.
    pub(super) fn update(
        &mut self,
        rank: Option<usize>,
        sample: CostSample,
        rise: f64,
        noise: f64,
        thresholds: &SlowdownThresholds,
    ) -> Option<SlowdownChange> {
        let change = self.test.update(rise, noise, thresholds);
        if !self.is_suspect() {
            self.observations = 0;
            self.sums = CostSample::default();
            return self.slowdown.take().map(SlowdownChange::Ended);
        }
        let add = |a: f64, b: f64| a + b;
        self.observations += 1;
        self.sums = CostSample {
            cost: self.sums.cost.zip_with(&sample.cost, add),
            baseline: self.sums.baseline.zip_with(&sample.baseline, add),
            contention: self.sums.contention + sample.contention,
        };
        if let Some(slow) = &mut self.slowdown {
            let smooth = |old: f64, new: f64| old + SMOOTHING * (new - old);
            slow.cost = slow.cost.zip_with(&sample.cost, smooth);
            slow.baseline = slow.baseline.zip_with(&sample.baseline, smooth);
        }
        match change? {
            AlarmChange::Began => Some(SlowdownChange::Began(self.confirm(rank))),
            // An alarm ends only when no evidence is left, which was handled above.
            AlarmChange::Ended => None,
        }
    }

    /// Records a slowdown with the mean costs since the first evidence.
    fn confirm(&mut self, rank: Option<usize>) -> DetectedSlowdown {
        let observations = f64::from(self.observations);
        let mean = |sum: &StepCost| sum.zip_with(sum, |sum, _| sum / observations);
        let cost = mean(&self.sums.cost);
        let baseline = mean(&self.sums.baseline);
        let cause = attribute_cause(&cost, &baseline, self.sums.contention / observations);
        *self.slowdown.insert(DetectedSlowdown {
            rank,
            cause,
            cost,
            baseline,
        })
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.test.is_suspect()
    }

    /// The number of observations since the first evidence.
    pub(super) fn observations(&self) -> u32 {
        self.observations
    }

    /// The slowdown, once the evidence has raised the alarm.
    pub(super) fn slowdown(&self) -> Option<&DetectedSlowdown> {
        self.slowdown.as_ref()
    }
}
