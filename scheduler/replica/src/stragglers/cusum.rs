//! Tells a lasting rise from noise.
//!
//! Page's test (Biometrika 41, 1954) as a sequence of likelihood ratios: each look adds the log-odds of "it has risen by
//! twice what is borne" against "it has not", never below none. Single hiccups of any height count little, because one look
//! may add only a part of what an alarm takes.

/// When something counts as slow.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Thresholds {
    /// A rise of this part of the usual is borne.
    pub borne: f64,
    /// Least noise assumed, as a part of the usual.
    pub quiet: f64,
    /// Log-odds that raise the alarm.
    pub odds: f64,
    /// Fewest looks that an alarm takes.
    pub looks: f64,
}

/// Set on even gangs of 64 ranks, seeds 0 to 199 (`berth-sim stragglers --fit`): there every trouble is found within ten steps and
/// 20 clean hours have no alarm, with one look to spare. Figures come from gangs of another kind.
impl Default for Thresholds {
    fn default() -> Self {
        Self {
            borne: 0.1,
            quiet: 0.02,
            odds: 30.0,
            looks: 5.0,
        }
    }
}

/// Looks in a row without any odds left after which a rise is over: what comes and goes is one thing.
const OVER: u32 = 20;

/// The test of one series.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rise {
    odds: f64,
    calm: u32,
    raised: bool,
}

impl Rise {
    /// Takes a look: `rise` above the usual and its `noise` (a standard deviation), both as parts of the usual. Tells if it
    /// begins or ends to count as risen.
    pub(super) fn take(&mut self, rise: f64, noise: f64, thresholds: &Thresholds) -> Option<bool> {
        let Thresholds {
            borne,
            quiet,
            odds,
            looks,
        } = *thresholds;
        let noise = noise.max(quiet);
        let most = odds / looks;
        let weight = 2.0 * borne * (rise - borne) / (noise * noise);
        // A good look says less than a bad one: trouble comes and goes.
        self.odds = (self.odds + weight.clamp(-most / 2.0, most)).clamp(0.0, odds);
        self.calm = if self.odds > 0.0 { 0 } else { self.calm + 1 };
        // Sums of equal parts of the odds may fall short of them by a rounding error.
        let begins = !self.raised && self.odds >= odds * (1.0 - 1e-9);
        let ends = self.raised && self.calm >= OVER;
        self.raised = (self.raised || begins) && !ends;
        (begins || ends).then_some(begins)
    }

    /// True while there is anything to suspect.
    pub(super) fn is_suspect(&self) -> bool {
        self.raised || self.odds > 0.0
    }
}

#[cfg(test)]
mod tests {
    use super::{OVER, Rise, Thresholds};

    fn looks_until_alarm(rise: f64, noise: f64) -> Option<usize> {
        let (mut test, thresholds) = (Rise::default(), Thresholds::default());
        (1..1000).find(|_| test.take(rise, noise, &thresholds) == Some(true))
    }

    #[test]
    fn clear_rises_take_few_looks_small_ones_none() {
        let fewest = Thresholds::default().looks as usize;
        assert_eq!(looks_until_alarm(0.5, 0.0), Some(fewest));
        assert_eq!(looks_until_alarm(0.07, 0.0), None);
        let (quiet, noisy) = (looks_until_alarm(0.2, 0.02), looks_until_alarm(0.2, 0.1));
        assert!(quiet < noisy, "{quiet:?} {noisy:?}");
    }

    #[test]
    fn one_hiccup_is_none_and_an_end_takes_a_while() {
        let (mut test, thresholds) = (Rise::default(), Thresholds::default());
        let mut take = |rise| test.take(rise, 0.02, &thresholds);
        for rise in [100.0, 0.0, 0.0] {
            assert_eq!(take(rise), None);
        }
        let alarm = (1..).find(|_| take(1.0) == Some(true));
        assert_eq!(alarm, Some(thresholds.looks as usize));
        let calm = (1..200).find(|_| take(0.0) == Some(false));
        assert!(calm >= Some(OVER as usize), "{calm:?}");
    }
}
