//! Fits that were made before. Jobs of an application are seen in the same configurations again and again, over all runs of
//! a workload, and a fit is by far the dearest thing that such a job does.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use berth_planner::goodput::{Observation, ThroughputModel, fit};

/// Most fits remembered; all are forgotten then.
const MOST: usize = 100_000;

/// An observation to the bit.
type Exact = (u32, u32, u32, u64, u64);

/// Remembers what [`fit`] said; clones share it. Nothing depends on what it remembers but the time that it takes.
#[derive(Clone, Debug, Default)]
pub struct Fits(Arc<Mutex<BTreeMap<Vec<Exact>, Option<ThroughputModel>>>>);

impl Fits {
    /// See [`fit`].
    pub fn fit(&self, observations: &[Observation]) -> Option<ThroughputModel> {
        let exact = |o: &Observation| {
            let times = (o.step_s.to_bits(), o.synchronise_s.to_bits());
            (o.nodes, o.workers, o.samples, times.0, times.1)
        };
        let key: Vec<Exact> = observations.iter().map(exact).collect();
        let known = self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&key)
            .copied();
        if let Some(known) = known {
            return known;
        }
        let fitted = fit(observations);
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MOST {
            known.clear();
        }
        known.insert(key, fitted);
        fitted
    }
}

impl PartialEq for Fits {
    /// All are equal: what one remembers is no part of what it is.
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}
