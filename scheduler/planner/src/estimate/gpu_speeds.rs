//! Relative speeds of GPU models, learned from jobs that have run on several.
//!
//! The ratios are assumed to carry over to jobs that have run on only one model (Jayaram Subramanya et al., SOSP 2023,
//! section 3.3). Models that no job has compared count as equally fast, so that they get explored.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::State;

use crate::goodput::{LocalBatch, ObservedThroughput, StepObservation, ThroughputModel};

/// Iterations used to turn pairwise ratios into one speed per model.
const SOLVER_SWEEPS: u32 = 50;

#[derive(Debug)]
pub(super) struct GpuModelInfo {
    pub(super) gpus_per_node: u32,
    /// Speed relative to the other models.
    pub(super) speed: f64,
}

impl GpuModelInfo {
    fn new(gpus_per_node: u32) -> Self {
        Self {
            gpus_per_node,
            speed: 1.0,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct RelativeGpuSpeeds {
    models: BTreeMap<Arc<str>, GpuModelInfo>,
    /// For each pair of models: the sum over jobs of the second's log speed-up over the first, and the number of jobs.
    pairs: BTreeMap<(Arc<str>, Arc<str>), (f64, u32)>,
    /// True if `pairs` may have changed since the speeds were computed.
    is_dirty: bool,
}

impl RelativeGpuSpeeds {
    /// Compares a job's first observation on `gpu_model` with its profiles on other models.
    pub(super) fn record(
        &mut self,
        gpu_model: &Arc<str>,
        profiles: &BTreeMap<Arc<str>, ObservedThroughput>,
    ) {
        let Some(profile) = profiles.get(gpu_model) else {
            return;
        };
        // Later observations are skipped, so that each job counts once per pair of models.
        let [first] = profile.observations.as_slice() else {
            return;
        };
        let others = profiles.iter().filter(|(name, _)| *name != gpu_model);
        for (name, other) in others {
            let (Some(to), Some(from)) = (profile.fitted, other.fitted) else {
                continue;
            };
            let log_ratio = (single_gpu_step_s(&from, first) / single_gpu_step_s(&to, first)).ln();
            if log_ratio.is_finite() {
                let pair = (Arc::clone(name), Arc::clone(gpu_model));
                let (sum, count) = self.pairs.entry(pair).or_default();
                *sum += log_ratio;
                *count += 1;
                self.is_dirty = true;
            }
        }
    }

    /// Reloads the cluster's GPU models. Returns true if they or their speeds have changed.
    pub(super) fn refresh(&mut self, state: &State) -> bool {
        // Sizes ascend, so the largest node of each model wins.
        let mut current: BTreeMap<&str, u32> = BTreeMap::new();
        for (model, gpus) in state.index.gpu_models.keys() {
            current.insert(model, u32::try_from(*gpus).unwrap_or(u32::MAX));
        }
        let previous = self
            .models()
            .map(|(name, info)| (&**name, info.gpus_per_node));
        let is_same = previous.eq(current.iter().map(|(name, gpus)| (*name, *gpus)));
        if is_same {
            if !self.is_dirty {
                return false;
            }
            self.is_dirty = false;
        }
        self.models = current
            .into_iter()
            .map(|(name, gpus)| (name.into(), GpuModelInfo::new(gpus)))
            .collect();
        self.solve();
        true
    }

    pub(super) fn models(&self) -> impl Iterator<Item = (&Arc<str>, &GpuModelInfo)> {
        self.models.iter()
    }

    /// Computes the speeds that best match the pairwise ratios, by least squares.
    fn solve(&mut self) {
        let mut log_speeds: BTreeMap<Arc<str>, f64> = BTreeMap::new();
        for _ in 0..SOLVER_SWEEPS {
            // Set each log speed to the mean of the values that its comparisons imply.
            for name in self.models.keys() {
                let mut sum = 0.0;
                let mut count = 0.0;
                for ((from, to), (ratios, jobs)) in &self.pairs {
                    let log = |model: &Arc<str>| log_speeds.get(model).copied().unwrap_or(0.0);
                    let jobs = f64::from(*jobs);
                    if to == name {
                        sum = sum + log(from) * jobs + ratios;
                        count += jobs;
                    } else if from == name {
                        sum = sum + log(to) * jobs - ratios;
                        count += jobs;
                    }
                }
                if count > 0.0 {
                    log_speeds.insert(Arc::clone(name), sum / count);
                }
            }
        }
        for (name, info) in &mut self.models {
            info.speed = log_speeds.get(name).copied().unwrap_or(0.0).exp();
        }
    }
}

/// Returns one worker's step time at an observation's micro-batch size.
fn single_gpu_step_s(model: &ThroughputModel, observation: &StepObservation) -> f64 {
    let batch = LocalBatch {
        samples: observation.samples,
        accumulated: 0,
    };
    model.iteration_s(1, 1, batch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speeds_from_ratios(ratios: &[(&str, &str, f64)]) -> RelativeGpuSpeeds {
        let pair = |&(from, to, ratio): &(&str, &str, f64)| {
            ((Arc::from(from), Arc::from(to)), (ratio.ln(), 1))
        };
        let names = ["a", "b", "c", "d"].map(|name| (Arc::from(name), GpuModelInfo::new(8)));
        let mut speeds = RelativeGpuSpeeds {
            models: names.into_iter().collect(),
            pairs: ratios.iter().map(pair).collect(),
            is_dirty: false,
        };
        speeds.solve();
        speeds
    }

    #[test]
    fn speed_ratios_are_transitive() {
        let speeds = speeds_from_ratios(&[("a", "b", 2.0), ("c", "b", 0.5)]);
        let speed = |name: &str| speeds.models[name].speed;
        assert!((speed("b") / speed("a") - 2.0).abs() < 1e-6);
        // `b` is twice as fast as `a`, and half as fast as `c`.
        assert!((speed("c") / speed("a") - 4.0).abs() < 1e-6);
        assert_eq!(speed("d"), 1.0, "a model without comparisons has speed 1");
    }
}
