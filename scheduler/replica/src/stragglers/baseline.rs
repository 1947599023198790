//! What is usual: among ranks, and over time.

use std::collections::VecDeque;

use super::Need;

/// Looks remembered.
const RECENT: usize = 64;
/// Half of all draws of a normal distribution are nearer to its mean than this part of its deviation.
const HALF: f64 = 0.6745;
/// The same for nine in ten.
const NINE_TENTHS: f64 = 1.645;

/// The newest values of a series.
#[derive(Clone, Debug, Default)]
pub(super) struct Recent {
    values: VecDeque<f64>,
}

impl Recent {
    pub(super) fn push(&mut self, value: f64) {
        if self.values.len() >= RECENT {
            self.values.pop_front();
        }
        self.values.push_back(value);
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    /// 0 if there are none.
    pub(super) fn median(&self) -> f64 {
        median(self.values.iter().copied().collect())
    }
}

/// What a step took all ranks in better times.
#[derive(Clone, Debug, Default)]
pub(super) struct UsualPace {
    compute: Recent,
    input: Recent,
    network: Recent,
    samples: Recent,
    changes: Recent,
}

impl UsualPace {
    /// Adds a look, and how much it differed from what was usual.
    pub(super) fn push(&mut self, need: &Need, change: f64) {
        self.compute.push(need.compute);
        self.input.push(need.input);
        self.network.push(need.network);
        self.samples.push(need.samples);
        self.changes.push(change.abs());
    }

    pub(super) fn looks(&self) -> usize {
        self.changes.len()
    }

    /// How much looks differ: a standard deviation.
    pub(super) fn noise(&self) -> f64 {
        self.changes.median() / HALF
    }

    /// What a step with so many samples would have taken.
    pub(super) fn need_for(&self, samples: f64) -> Need {
        let before = self.samples.median();
        let more = match before > 0.0 && samples > 0.0 {
            true => samples / before,
            false => 1.0,
        };
        Need {
            compute: self.compute.median() * more,
            input: self.input.median() * more,
            network: self.network.median(),
            samples,
        }
    }
}

/// 0 if there are none.
pub(super) fn median(values: Vec<f64>) -> f64 {
    nth(values, |last| last / 2)
}

/// What all but the slower ones have: a location that holds while fewer than two thirds are slow, because ranks are slowed
/// down but never sped up. 0 if there are none.
pub(super) fn lower_third(values: Vec<f64>) -> f64 {
    nth(values, |last| last / 3)
}

/// The deviation of single looks, from differences between two. Long tails count: nine in ten must fit in, too.
pub(super) fn deviation(differences: Vec<f64>) -> f64 {
    let most = nth(differences.clone(), |last| last * 9 / 10) / NINE_TENTHS;
    // The difference of two draws deviates by the root of two more than one does.
    most.max(median(differences) / HALF) / std::f64::consts::SQRT_2
}

fn nth(mut values: Vec<f64>, index: impl Fn(usize) -> usize) -> f64 {
    let Some(last) = values.len().checked_sub(1) else {
        return 0.0;
    };
    *values.select_nth_unstable_by(index(last), f64::total_cmp).1
}

#[cfg(test)]
mod tests {
    use super::{lower_third, median};

    #[test]
    fn the_lower_third_does_not_care_how_slow_the_slow_ones_are() {
        assert_eq!(lower_third(vec![9.0, 1.0]), 1.0);
        assert_eq!(lower_third(vec![1.0, 9.0, 1.1, 1.2]), 1.1);
        assert_eq!(lower_third(vec![1.0, 9.0, 9.0, 1.2, 9.0]), 1.2);
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(Vec::new()), 0.0);
    }
}
