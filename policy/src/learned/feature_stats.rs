//! What the features were like in training, and how far a round is from that.

use serde::{Deserialize, Serialize};

use super::features::COUNT;

/// Least deviation that is believed: a feature that hardly varied in training may vary so much elsewhere.
const LEAST_DEVIATION: f64 = 0.1;

/// Mean and standard deviation of each feature over all rows of training, in the order of a row.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Usual {
    /// By feature.
    pub mean: Vec<f32>,
    /// By feature.
    pub deviation: Vec<f32>,
}

impl Usual {
    /// True if there is one finite number for each feature.
    pub fn is_sound(&self) -> bool {
        let is_sound =
            |values: &[f32]| values.len() == COUNT && values.iter().all(|value| value.is_finite());
        is_sound(&self.mean) && is_sound(&self.deviation)
    }

    /// How many deviations the mean of these rows is away, as the root of the mean square over features; 0 without rows.
    pub fn distance(&self, rows: &[f32]) -> f64 {
        let mut here = Gathered::default();
        here.add(rows);
        if here.rows == 0.0 {
            return 0.0;
        }
        let usual = self.mean.iter().zip(&self.deviation);
        let squares = here
            .mean
            .iter()
            .zip(usual)
            .map(|(here, (mean, deviation))| {
                let deviation = f64::from(*deviation).max(LEAST_DEVIATION);
                ((here - f64::from(*mean)) / deviation).powi(2)
            });
        (squares.sum::<f64>() / COUNT as f64).sqrt()
    }
}

/// Statistics under way (Welford, Technometrics 1962).
#[derive(Clone, Debug, Default)]
pub struct Gathered {
    rows: f64,
    mean: [f64; COUNT],
    squares: [f64; COUNT],
}

impl Gathered {
    /// Takes rows in.
    pub fn add(&mut self, rows: &[f32]) {
        for row in rows.chunks_exact(COUNT) {
            self.rows += 1.0;
            let sums = self.mean.iter_mut().zip(&mut self.squares);
            for (value, (mean, squares)) in row.iter().zip(sums) {
                let off = f64::from(*value) - *mean;
                *mean += off / self.rows;
                *squares += off * (f64::from(*value) - *mean);
            }
        }
    }

    /// Takes in what others have gathered (Chan et al., "Updating formulae and a pairwise algorithm for computing sample
    /// variances", 1979).
    pub fn merge(&mut self, other: &Gathered) {
        let rows = self.rows + other.rows;
        if other.rows == 0.0 {
            return;
        }
        for feature in 0..COUNT {
            let off = other.mean[feature] - self.mean[feature];
            self.squares[feature] +=
                other.squares[feature] + off * off * self.rows * other.rows / rows;
            self.mean[feature] += off * other.rows / rows;
        }
        self.rows = rows;
    }

    /// What they come to.
    pub fn usual(&self) -> Usual {
        let deviation = |squares: &f64| (squares / self.rows.max(1.0)).sqrt() as f32;
        Usual {
            mean: self.mean.iter().map(|mean| *mean as f32).collect(),
            deviation: self.squares.iter().map(deviation).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_like_those_of_training_are_near_and_others_are_far() {
        let row = |value: f32| [value; COUNT];
        let mut gathered = Gathered::default();
        for value in [1.0, 3.0] {
            let mut part = Gathered::default();
            part.add(&row(value));
            gathered.merge(&part);
        }
        let usual = gathered.usual();
        assert!(usual.is_sound());
        assert_eq!((usual.mean[0], usual.deviation[0]), (2.0, 1.0));
        assert_eq!(usual.distance(&row(2.0)), 0.0);
        assert_eq!(usual.distance(&row(-3.0)), 5.0);
        assert_eq!(usual.distance(&[]), 0.0);
    }
}
