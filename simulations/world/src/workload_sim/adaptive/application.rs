//! Describes a training application: its epochs, its gradient noise and its speed on each GPU model.

use std::sync::Arc;

use berth_planner::goodput::{GradientNoise, LocalBatch};

use super::fit_cache::FitCache;
use super::profile::ThroughputProfile;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct TrainingApplication {
    pub name: String,
    /// Cumulative progress at the end of each epoch, in equivalent updates at the initial batch size.
    pub epoch_ends: Vec<f64>,
    /// Gradient statistics by batch size (ascending) and epoch.
    pub noise: Vec<(u32, Vec<GradientNoise>)>,
    /// The true cost of a restart after a change of placement.
    pub restart_ms: u64,
    /// The restart cost that the scheduler is told.
    pub estimated_restart_ms: u64,
    /// Size of the model's parameters and optimiser state.
    pub state_bytes: u64,
    /// Multiplier on the step times in `profiles`.
    pub slowdown: f64,
    /// Measured step times, one profile per GPU model.
    pub profiles: Vec<Arc<ThroughputProfile>>,
    pub fit_cache: FitCache,
}

impl TrainingApplication {
    /// The global batch size that training starts with.
    pub fn initial_batch(&self) -> u32 {
        self.noise.first().map_or(1, |(batch, _)| *batch)
    }

    /// The largest batch size with known gradient statistics.
    pub fn max_batch(&self) -> u32 {
        self.noise.last().map_or(1, |(batch, _)| *batch)
    }

    /// Index of the profile for a GPU model.
    pub fn profile_index(&self, gpu_model: &str) -> Option<usize> {
        self.profiles
            .iter()
            .position(|profile| *profile.gpu_model == *gpu_model)
    }

    /// Progress at which an epoch (from 0) begins. One past the last epoch, this is the job's total.
    pub fn epoch_start(&self, epoch: usize) -> f64 {
        if epoch == 0 {
            return 0.0;
        }
        self.epoch_ends.get(epoch - 1).copied().unwrap_or(0.0)
    }

    /// Gradient statistics in `epoch`, interpolated between the nearest measured batch sizes.
    pub fn noise_at(&self, batch: f64, epoch: usize) -> Option<GradientNoise> {
        let point = |(batch, epochs): &(u32, Vec<GradientNoise>)| {
            let last = epochs.len().checked_sub(1)?;
            Some((f64::from(*batch), epochs[epoch.min(last)]))
        };
        let above = self
            .noise
            .partition_point(|(measured, _)| f64::from(*measured) < batch);
        let Some(high) = self.noise.get(above) else {
            return self.noise.last().and_then(point).map(|(_, noise)| noise);
        };
        let (high_batch, high) = point(high)?;
        if high_batch == batch || above == 0 {
            return Some(high);
        }
        let (low_batch, low) = point(&self.noise[above - 1])?;
        let fraction = (batch - low_batch) / (high_batch - low_batch);
        let lerp = |a: f64, b: f64| a + (b - a) * fraction;
        Some(GradientNoise {
            squared_norm: lerp(low.squared_norm, high.squared_norm),
            variance: lerp(low.variance, high.variance),
        })
    }

    /// Progress per second: an update's statistical gain divided by its duration.
    pub fn goodput(&self, iteration_s: f64, workers: u32, batch: LocalBatch, epoch: usize) -> f64 {
        let global = batch.global(workers);
        let scale = global / f64::from(self.initial_batch());
        let gain = self
            .noise_at(global, epoch)
            .map_or(0.0, |noise| noise.gain(scale));
        gain / iteration_s / self.slowdown.max(f64::MIN_POSITIVE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(squared_norm: f64) -> GradientNoise {
        GradientNoise {
            squared_norm,
            variance: 2.0 * squared_norm,
        }
    }

    fn application() -> TrainingApplication {
        TrainingApplication {
            name: "synthetic".into(),
            epoch_ends: vec![10.0, 30.0],
            noise: vec![
                (100, vec![noise(1.0), noise(2.0)]),
                (200, vec![noise(3.0), noise(4.0)]),
            ],
            slowdown: 2.0,
            ..TrainingApplication::default()
        }
    }

    #[test]
    fn noise_is_interpolated_between_batch_sizes() {
        let application = application();
        // Between two measured sizes, and exactly on one.
        assert_eq!(application.noise_at(150.0, 0), Some(noise(2.0)));
        assert_eq!(application.noise_at(100.0, 1), Some(noise(2.0)));
        // Outside the measured sizes and epochs, the nearest value applies.
        assert_eq!(application.noise_at(50.0, 0), Some(noise(1.0)));
        assert_eq!(application.noise_at(500.0, 7), Some(noise(4.0)));
    }

    #[test]
    fn epochs_begin_where_the_last_one_ended() {
        let application = application();
        assert_eq!(
            [0, 1, 2].map(|epoch| application.epoch_start(epoch)),
            [0.0, 10.0, 30.0]
        );
    }

    #[test]
    fn goodput_is_gain_per_iteration_time() {
        let batch = LocalBatch {
            samples: 100,
            accumulated: 0,
        };
        // The gain is (1 + 2) / (2 + 1) = 1 at the initial batch size. An iteration takes 0.5 s times a slowdown of 2.
        assert!((application().goodput(0.5, 1, batch, 0) - 1.0).abs() < 1e-12);
    }
}
