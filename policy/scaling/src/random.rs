//! Seeded random numbers for simulated loads, training episodes and weight perturbations.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

#[derive(Clone, Debug)]
pub struct ScalingRng(ChaCha8Rng);

impl ScalingRng {
    /// Different streams of one seed are independent.
    pub fn new(seed: u64, stream: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(stream);
        Self(rng)
    }

    /// Samples uniformly from `[0, 1)`.
    pub fn uniform(&mut self) -> f64 {
        // The top 53 bits fill the significand of an `f64`.
        (self.0.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Samples between two positive bounds, uniformly in the logarithm.
    pub fn log_uniform(&mut self, low: f64, high: f64) -> f64 {
        low * (high / low).powf(self.uniform())
    }

    /// Samples the standard normal distribution (Box and Muller, 1958).
    pub fn normal(&mut self) -> f64 {
        let radius = (-2.0 * (1.0 - self.uniform()).ln()).sqrt();
        radius * (std::f64::consts::TAU * self.uniform()).cos()
    }

    /// Samples from `0..count`, or returns 0 if `count` is 0.
    pub fn index(&mut self, count: usize) -> usize {
        ((self.uniform() * count as f64) as usize).min(count.saturating_sub(1))
    }
}
