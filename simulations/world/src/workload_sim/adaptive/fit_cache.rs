//! Memoises throughput model fits. An application's jobs yield the same observations again and again across runs, and
//! fitting is by far the most expensive part of simulating them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use berth_planner::goodput::{StepObservation, ThroughputModel, fit_throughput};

/// The cache is cleared when it reaches this size.
const MAX_ENTRIES: usize = 100_000;

/// An observation with its floats as bits, so that it can be ordered.
type ObservationKey = (u32, u32, u32, u64, u64);

/// Caches the results of [`fit_throughput`]. Clones share the cache, which affects only speed and never results.
#[derive(Clone, Debug, Default)]
pub struct FitCache(Arc<Mutex<BTreeMap<Vec<ObservationKey>, Option<ThroughputModel>>>>);

impl FitCache {
    pub fn fit(&self, observations: &[StepObservation]) -> Option<ThroughputModel> {
        let to_key = |o: &StepObservation| {
            let times = (o.step_s.to_bits(), o.synchronise_s.to_bits());
            (o.nodes, o.workers, o.samples, times.0, times.1)
        };
        let key: Vec<ObservationKey> = observations.iter().map(to_key).collect();
        let cached = self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&key)
            .copied();
        if let Some(cached) = cached {
            return cached;
        }
        let fitted = fit_throughput(observations);
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
