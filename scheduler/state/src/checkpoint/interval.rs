//! Computes the optimal checkpoint interval.
//!
//! Failures come at random at a constant rate, also while a checkpoint is written or read back, and then the work since
//! the last whole one is done again. That is the complete model of Daly, "A higher order estimate of the optimum
//! checkpoint interval for restart dumps", Future Generation Computer Systems 22(3), 2006. Its condition for the
//! optimum is solved numerically here: the first-order √(2 · save / rate) of Young (1974) is off where saving takes
//! long against the time between failures, and Daly's own series stops there.

/// Relative precision of the interval.
const PRECISION: f64 = 1e-9;
/// Newton's method needs about five.
const MAX_ITERATIONS: usize = 50;

/// The costs of checkpoints and failures for one job.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CheckpointCosts {
    /// The time to write a checkpoint, during which no work is done.
    pub save_s: f64,
    /// The time from a failure until work resumes.
    pub restore_s: f64,
    /// The rate of failures that stop the job.
    pub failures_per_s: f64,
}

impl CheckpointCosts {
    /// Returns the fraction of time lost to checkpointing, restoring and rework, with a checkpoint after every `work_s`
    /// seconds of work.
    pub fn wasted_fraction(&self, work_s: f64) -> f64 {
        let rate = self.failures_per_s;
        let elapsed_s = if rate > 0.0 {
            // The expected time to complete one interval of work and its checkpoint.
            (rate * self.restore_s).exp() * (rate * (work_s + self.save_s)).exp_m1() / rate
        } else {
            work_s + self.save_s
        };
        1.0 - work_s / elapsed_s
    }

    /// Returns the work time between checkpoints that minimises waste; infinite if nothing ever fails. The restore time
    /// does not affect it.
    pub fn optimal_interval_s(&self) -> f64 {
        let rate = self.failures_per_s;
        if rate <= 0.0 {
            return f64::INFINITY;
        }
        // With x = rate · work and cost = rate · save, solve -ln(1 - x) - x = cost. The left side is convex and
        // increasing, and both bounds lie above the root, so Newton's method converges on it from above.
        let cost = rate * self.save_s.max(0.0);
        let young_bound = (2.0 * cost).sqrt();
        let exponential_bound = -(-1.0 - cost).exp_m1();
        let mut x = young_bound.min(exponential_bound);
        for _ in 0..MAX_ITERATIONS {
            let residual = -(-x).ln_1p() - x - cost;
            let step = residual * (1.0 - x) / x;
            // The step is NaN at x = 0 (saving is free) and at x = 1, where the bound is the answer already.
            if step.is_nan() || step <= x * PRECISION {
                break;
            }
            x -= step;
        }
        x / rate
    }
}

#[cfg(test)]
mod tests {
    use super::CheckpointCosts;

    const MINUTE: f64 = 60.0;

    fn costs(save_s: f64, between_failures_s: f64) -> CheckpointCosts {
        CheckpointCosts {
            save_s,
            restore_s: 10.0 * MINUTE,
            failures_per_s: 1.0 / between_failures_s,
        }
    }

    /// Daly, figures 3 to 5.
    #[test]
    fn interval_matches_published_optima() {
        // The mean time between failures, and the optimal interval.
        for (hours, minutes) in [(24.0, 117.0), (6.0, 57.0), (0.25, 9.1)] {
            let best = costs(5.0 * MINUTE, hours * 60.0 * MINUTE).optimal_interval_s() / MINUTE;
            assert!(
                (best / minutes - 1.0).abs() < 0.01,
                "{hours} h: {best} min instead of {minutes}"
            );
        }
    }

    #[test]
    fn no_other_interval_wastes_less() {
        for save_s in [0.001, 1.0, 300.0, 7_200.0] {
            for between_failures_s in [60.0, 3_600.0, 2_592_000.0] {
                let costs = costs(save_s, between_failures_s);
                let best = costs.optimal_interval_s();
                for factor in [0.5, 0.9, 0.99, 1.01, 1.1, 2.0] {
                    assert!(
                        costs.wasted_fraction(best * factor) >= costs.wasted_fraction(best),
                        "{costs:?}: {factor} times {best} s is better"
                    );
                }
            }
        }
    }

    #[test]
    fn interval_is_infinite_without_failures() {
        let safe = CheckpointCosts {
            failures_per_s: 0.0,
            ..costs(1.0, 1.0)
        };
        assert_eq!(safe.optimal_interval_s(), f64::INFINITY);
        // Only the 1 s of saving in every 100 s is wasted.
        assert!((safe.wasted_fraction(99.0) - 0.01).abs() < 1e-12);
    }
}
