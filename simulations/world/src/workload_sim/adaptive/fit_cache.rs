//! Memoises throughput model fits. An application's jobs yield the same observations again and again across runs, and
//! fitting is by far the most expensive part of simulating them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use berth_planner::goodput::{StepObservation, ThroughputModel, fit_throughput};

/// The cache is cleared when it reaches this size.
const MAX_ENTRIES: usize = 100_000;

/// An observation with its floats as bits, so that it can be ordered.
type ObservationKey = (u32, u32, u32, u64, u64);

fn observation_key(step: &StepObservation) -> ObservationKey {
    let step_bits = step.step_s.to_bits();
    let sync_bits = step.synchronise_s.to_bits();
    (step.nodes, step.workers, step.samples, step_bits, sync_bits)
}

/// Caches the results of [`fit_throughput`]. Clones share the cache, which affects only speed and never results.
#[derive(Clone, Debug, Default)]
pub struct FitCache(Arc<Mutex<BTreeMap<Vec<ObservationKey>, Option<ThroughputModel>>>>);

impl FitCache {
    /// Returns the cached fit, or computes it without holding the lock.
    pub fn fit(&self, observations: &[StepObservation]) -> Option<ThroughputModel> {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key: Vec<ObservationKey> = observations.iter().map(observation_key).collect();
        if let Some(&cached) = lock().get(&key) {
            return cached;
        }

        let fitted = fit_throughput(observations);
        let mut cache = lock();
        if cache.len() >= MAX_ENTRIES {
            cache.clear();
        }
        cache.insert(key, fitted);
        fitted
    }
}

impl PartialEq for FitCache {
    /// Always true, so that cache contents do not affect comparisons of the cache's owner.
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}
