//! The network: says what each feature counts, by what the jobs at hand are like. A configuration's score is the sum.
//!
//! ```text
//! rows (FEATURES) --embed--> (HIDDEN) --mean over jobs--> set --turn--> + --> weights (FEATURES)
//!                                                            linear ----'
//! score of a row = weights * row
//! ```
//!
//! Sources: Zaheer et al., "Deep Sets", NeurIPS 2017 (what a set is like is the mean of its elements' embeddings); Ha et al.,
//! "HyperNetworks", ICLR 2017 (a network that says another one's weights). Weights lie as libtorch's `Linear` has them, one row
//! per output. `turn` and `linear` begin at zero, so that a new network scores everything 0.

/// Width of the embedding.
pub const HIDDEN: usize = 16;

/// A score changes a worth or an urgency by no more than e to this power, either way.
pub(super) const MOST: f32 = 2.0;

/// The weights.
#[derive(Clone, Debug, PartialEq)]
pub struct Network {
    /// Features of a row.
    pub features: usize,
    /// From a row to its embedding: by output, then input.
    pub embed: Vec<f32>,
    /// Of the embedding, by output.
    pub bias: Vec<f32>,
    /// What a feature counts more for what the set is like: by feature, then by output of the embedding.
    pub turn: Vec<f32>,
    /// What a feature counts in any case.
    pub linear: Vec<f32>,
}

impl Network {
    /// One that scores everything 0, with nothing in it.
    pub fn zeros(features: usize) -> Self {
        Self {
            features,
            embed: vec![0.0; HIDDEN * features],
            bias: vec![0.0; HIDDEN],
            turn: vec![0.0; features * HIDDEN],
            linear: vec![0.0; features],
        }
    }

    /// True if nothing is in it.
    pub fn is_zero(&self) -> bool {
        *self == Self::zeros(self.features)
    }

    /// Scores of all rows of a set. `jobs` has the number of rows of each job; every job counts the same.
    pub fn scores(&self, rows: &[f32], jobs: &[usize]) -> Vec<f32> {
        scores(&self.weights(rows, jobs), rows)
    }

    /// What each feature counts among these rows.
    pub fn weights(&self, rows: &[f32], jobs: &[usize]) -> Vec<f32> {
        let mut weights = self.linear.clone();
        // Most of the work, and without a say for a network that only has `linear`.
        if self.turn.iter().any(|weight| *weight != 0.0) {
            let set = self.set(rows, jobs);
            let turns = self.turn.chunks_exact(HIDDEN);
            for (weight, turn) in weights.iter_mut().zip(turns) {
                *weight += dot(turn, &set);
            }
        }
        weights
    }

    /// Mean over jobs of the mean over their rows' embeddings.
    fn set(&self, rows: &[f32], jobs: &[usize]) -> [f32; HIDDEN] {
        let mut set = [0.0; HIDDEN];
        let mut rows = rows.chunks_exact(self.features);
        for (count, share) in jobs.iter().zip(shares(jobs)) {
            for row in rows.by_ref().take(*count) {
                let outputs = self.embed.chunks_exact(self.features).zip(&self.bias);
                for (sum, (weights, bias)) in set.iter_mut().zip(outputs) {
                    *sum += share * (dot(weights, row) + bias).max(0.0);
                }
            }
        }
        set
    }

    /// All weights by name, in a fixed order, with their shapes: for files and for trainers.
    pub fn tensors(&self) -> [(&'static str, Vec<usize>, &[f32]); 4] {
        [
            ("embed.weight", vec![HIDDEN, self.features], &self.embed),
            ("embed.bias", vec![HIDDEN], &self.bias),
            ("turn.weight", vec![self.features, HIDDEN], &self.turn),
            ("linear.weight", vec![self.features], &self.linear),
        ]
    }

    /// The same, to be changed.
    pub fn tensors_mut(&mut self) -> [(&'static str, &mut [f32]); 4] {
        [
            ("embed.weight", &mut self.embed),
            ("embed.bias", &mut self.bias),
            ("turn.weight", &mut self.turn),
            ("linear.weight", &mut self.linear),
        ]
    }
}

/// Scores of rows among which features count this much.
pub fn scores(weights: &[f32], rows: &[f32]) -> Vec<f32> {
    let rows = rows.chunks_exact(weights.len());
    rows.map(|row| dot(weights, row)).collect()
}

/// By job, what each of its rows counts in what the set is like.
pub fn shares(jobs: &[usize]) -> impl Iterator<Item = f32> {
    let busy = jobs.iter().filter(|rows| **rows > 0).count();
    jobs.iter().map(move |rows| 1.0 / (*rows * busy) as f32)
}

pub(super) fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_features_count_depends_on_the_jobs_and_not_on_their_order() {
        let mut network = Network::zeros(2);
        network.linear = vec![1.0, 0.0];
        network.embed[0] = 1.0;
        network.turn[HIDDEN] = 1.0;
        // The first job has two rows, the second has one; a job without any does not count.
        let weights = network.weights(&[1.0, 0.0, 3.0, 0.0, 6.0, 0.0], &[2, 1, 0]);
        assert_eq!(weights, [1.0, 4.0]);
        let other = network.weights(&[6.0, 0.0, 3.0, 0.0, 1.0, 0.0], &[0, 1, 2]);
        assert_eq!(weights, other);
        assert_eq!(scores(&weights, &[1.0, 0.5]), [3.0]);
        assert_eq!(network.scores(&[], &[]), [0.0; 0]);
    }
}
