//! How fast GPU models are beside each other, from jobs that have run on several.
//!
//! A job that has run on one model only is expected to keep this ratio on another (Jayaram Subramanya et al., SOSP 2023,
//! section 3.3). Models that no job has compared count as equal, so that they are tried.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::goodput::{LocalBatch, Observation, Seen, ThroughputModel};
use berth_state::State;

/// Rounds in which the ratios of pairs settle to one speed for each model.
const SWEEPS: u32 = 50;

/// GPU models of a cluster and how fast one GPU of each is.
#[derive(Debug, Default)]
pub(super) struct Speeds {
    /// GPUs of a node, and speed.
    models: BTreeMap<Arc<str>, (u32, f64)>,
    /// Logarithm of how much faster the second is: sum over jobs, and their number.
    pairs: BTreeMap<(Arc<str>, Arc<str>), (f64, u32)>,
    is_news: bool,
}

impl Speeds {
    /// A job has shown something on this model; compares it with the others that it was seen on.
    pub(super) fn learn(&mut self, gpu_model: &Arc<str>, seen: &BTreeMap<Arc<str>, Seen>) {
        let Some(new) = seen
            .get(gpu_model)
            .filter(|new| new.observations.len() == 1)
        else {
            return;
        };
        let others = seen.iter().filter(|(name, _)| *name != gpu_model);
        for (name, other) in others {
            let (Some(to), Some(from)) = (new.fitted, other.fitted) else {
                continue;
            };
            let ratio = (step_s(&from, &new.observations) / step_s(&to, &new.observations)).ln();
            if ratio.is_finite() {
                let pair = (Arc::clone(name), Arc::clone(gpu_model));
                let (sum, count) = self.pairs.entry(pair).or_default();
                (*sum, *count, self.is_news) = (*sum + ratio, *count + 1, true);
            }
        }
    }

    /// Which models there are now. True if that or their speeds have changed.
    pub(super) fn look(&mut self, state: &State) -> bool {
        // Sizes ascend, so the largest node of each model stays.
        let mut there: BTreeMap<&str, u32> = BTreeMap::new();
        for (model, gpus) in state.index.gpu_models.keys() {
            there.insert(model, u32::try_from(*gpus).unwrap_or(u32::MAX));
        }
        let known = self.models.iter().map(|(name, (gpus, _))| (&**name, *gpus));
        let is_same = known.eq(there.iter().map(|(name, gpus)| (*name, *gpus)));
        if is_same && !std::mem::take(&mut self.is_news) {
            return false;
        }
        let models = there.into_iter();
        self.models = models
            .map(|(name, gpus)| (name.into(), (gpus, 1.0)))
            .collect();
        self.settle();
        true
    }

    /// Name, GPUs of a node, and speed of one GPU against the others.
    pub(super) fn models(&self) -> impl Iterator<Item = (&Arc<str>, u32, f64)> {
        let models = self.models.iter();
        models.map(|(name, (gpus, speed))| (name, *gpus, *speed))
    }

    /// Speeds whose ratios are closest to those of the pairs, by least squares.
    fn settle(&mut self) {
        let mut logs: BTreeMap<Arc<str>, f64> = BTreeMap::new();
        for _ in 0..SWEEPS {
            for name in self.models.keys() {
                let (mut sum, mut count) = (0.0, 0.0);
                for ((from, to), (ratios, jobs)) in &self.pairs {
                    let log = |of: &Arc<str>| logs.get(of).copied().unwrap_or(0.0);
                    let jobs = f64::from(*jobs);
                    if to == name {
                        (sum, count) = (sum + log(from) * jobs + ratios, count + jobs);
                    } else if from == name {
                        (sum, count) = (sum + log(to) * jobs - ratios, count + jobs);
                    }
                }
                if count > 0.0 {
                    logs.insert(Arc::clone(name), sum / count);
                }
            }
        }
        for (name, (_, speed)) in &mut self.models {
            *speed = logs.get(name).copied().unwrap_or(0.0).exp();
        }
    }
}

/// Time of one worker for the micro-batch that was seen first.
fn step_s(model: &ThroughputModel, seen: &[Observation]) -> f64 {
    let samples = seen.first().map_or(1, |seen| seen.samples);
    let batch = LocalBatch {
        samples,
        accumulated: 0,
    };
    model.iteration_s(1, 1, batch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(known: &[(&str, &str, f64)]) -> Speeds {
        let pair = |&(from, to, ratio): &(&str, &str, f64)| {
            ((Arc::from(from), Arc::from(to)), (ratio.ln(), 1))
        };
        let names = ["a", "b", "c", "d"].map(|name| (Arc::from(name), (8, 1.0)));
        let mut speeds = Speeds {
            models: names.into_iter().collect(),
            pairs: known.iter().map(pair).collect(),
            is_news: false,
        };
        speeds.settle();
        speeds
    }

    #[test]
    fn ratios_go_through_models_that_were_compared_with_both() {
        let speeds = pairs(&[("a", "b", 2.0), ("c", "b", 0.5)]);
        let speed = |name: &str| speeds.models[name].1;
        assert!((speed("b") / speed("a") - 2.0).abs() < 1e-6);
        assert!((speed("c") / speed("a") - 4.0).abs() < 1e-6);
        assert_eq!(speed("d"), 1.0, "nobody has compared it");
    }
}
