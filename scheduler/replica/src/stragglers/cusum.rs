//! Distinguishes a persistent rise from noise.
//!
//! Page's CUSUM test (Biometrika 41, 1954): each observation adds the log-likelihood ratio of "risen by twice the
//! tolerance" against "unchanged", and the sum never falls below zero. One observation can add only a fraction of the
//! alarm threshold, so single outliers count little.

/// The sensitivity of slowdown detection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SlowdownThresholds {
    /// The tolerated rise, as a fraction of the baseline.
    pub tolerance: f64,
    /// The floor on the noise, as a fraction of the baseline.
    pub min_noise: f64,
    /// Log-odds that raise the alarm.
    pub alarm_odds: f64,
    /// The fewest observations that can raise the alarm.
    pub min_observations: f64,
}

/// Fitted on balanced gangs of 64 ranks, seeds 0 to 199 (`berth-sim stragglers --fit`). There, every slowdown is found
/// within ten steps and 20 clean hours raise no alarm, with one observation to spare. Reported results use gangs of
/// another kind.
impl Default for SlowdownThresholds {
    fn default() -> Self {
        Self {
            tolerance: 0.1,
            min_noise: 0.02,
            alarm_odds: 30.0,
            min_observations: 5.0,
        }
    }
}

/// Consecutive observations without evidence after which an alarm ends, so that an intermittent slowdown counts once.
const RECOVERY_OBSERVATIONS: u32 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AlarmChange {
    Began,
    Ended,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CusumTest {
    log_odds: f64,
    /// Consecutive observations after which `log_odds` was zero.
    calm_streak: u32,
    is_alarmed: bool,
}

impl CusumTest {
    /// Adds an observation. `rise` and `noise` (a standard deviation) are fractions of the baseline.
    pub(super) fn update(
        &mut self,
        rise: f64,
        noise: f64,
        thresholds: &SlowdownThresholds,
    ) -> Option<AlarmChange> {
        let SlowdownThresholds {
            tolerance,
            min_noise,
            alarm_odds,
            min_observations,
        } = *thresholds;
        let noise = noise.max(min_noise);
        let max_weight = alarm_odds / min_observations;
        // The log-likelihood ratio of two normal distributions, with means `2 * tolerance` and 0.
        let weight = 2.0 * tolerance * (rise - tolerance) / (noise * noise);
        // A good observation weighs less than a bad one, because slowdowns are intermittent.
        self.log_odds =
            (self.log_odds + weight.clamp(-max_weight / 2.0, max_weight)).clamp(0.0, alarm_odds);
        self.calm_streak = if self.log_odds > 0.0 {
            0
        } else {
            self.calm_streak + 1
        };
        // Allow for rounding errors in the sum.
        if !self.is_alarmed && self.log_odds >= alarm_odds * (1.0 - 1e-9) {
            self.is_alarmed = true;
            Some(AlarmChange::Began)
        } else if self.is_alarmed && self.calm_streak >= RECOVERY_OBSERVATIONS {
            self.is_alarmed = false;
            Some(AlarmChange::Ended)
        } else {
            None
        }
    }

    /// Whether there is any evidence of a rise.
    pub(super) fn is_suspect(&self) -> bool {
        self.is_alarmed || self.log_odds > 0.0
    }
}

#[cfg(test)]
mod tests {
    use super::{AlarmChange, CusumTest, RECOVERY_OBSERVATIONS, SlowdownThresholds};

    fn observations_until_alarm(rise: f64, noise: f64) -> Option<usize> {
        let mut test = CusumTest::default();
        let thresholds = SlowdownThresholds::default();
        (1..1000).find(|_| test.update(rise, noise, &thresholds) == Some(AlarmChange::Began))
    }

    #[test]
    fn large_rise_alarms_quickly_and_small_rise_never() {
        let fewest = SlowdownThresholds::default().min_observations as usize;
        assert_eq!(observations_until_alarm(0.5, 0.0), Some(fewest));
        assert_eq!(observations_until_alarm(0.07, 0.0), None);
        let quiet = observations_until_alarm(0.2, 0.02).unwrap();
        let noisy = observations_until_alarm(0.2, 0.1).unwrap();
        assert!(quiet < noisy, "{quiet} {noisy}");
    }

    #[test]
    fn single_outlier_is_ignored_and_recovery_is_delayed() {
        let mut test = CusumTest::default();
        let thresholds = SlowdownThresholds::default();
        let mut update = |rise| test.update(rise, 0.02, &thresholds);
        for rise in [100.0, 0.0, 0.0] {
            assert_eq!(update(rise), None);
        }
        let alarm = (1..).find(|_| update(1.0) == Some(AlarmChange::Began));
        assert_eq!(alarm, Some(thresholds.min_observations as usize));
        let recovery = (1..200).find(|_| update(0.0) == Some(AlarmChange::Ended));
        assert!(recovery.unwrap() >= RECOVERY_OBSERVATIONS, "{recovery:?}");
    }
}
