//! Collects the training distribution of the features for the model card. A guard compares a live cluster's features
//! with it.

use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::flow::{Flow, FlowConfig};
use berth_policy::learned::feature_stats::{FeatureAccumulator, FeatureStats};
use berth_policy::learned::features;
use berth_sim::runner::in_parallel;
use rand_chacha::ChaCha8Rng;

use crate::rollout::rollout;
use crate::sizing::episodes::EpisodeGenerator;

/// This many episodes cover the range of loads and clusters in training.
const EPISODES: usize = 24;

/// Runs `flow`, and records the features that the network would see.
struct FeatureRecorder {
    flow: Flow,
    accumulator: FeatureAccumulator,
}

impl Policy for FeatureRecorder {
    fn name(&self) -> &str {
        "flow"
    }

    fn propose(&mut self, snapshot: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let Self { flow, accumulator } = self;
        flow.propose_with(snapshot, |fleet, candidates| {
            let (rows, _) = features::rows(fleet, snapshot.now_ms, candidates);
            accumulator.add(&rows);
        })
    }
}

/// Returns each feature's mean and standard deviation over the first episodes.
pub(super) fn collect(
    generator: &EpisodeGenerator,
    threads: usize,
) -> anyhow::Result<FeatureStats> {
    let parts = in_parallel(threads, EPISODES, &|index| {
        let episode = generator.episode(index as u64)?;
        let mut recorder = FeatureRecorder {
            flow: Flow::new(FlowConfig::default(), episode.priors),
            accumulator: FeatureAccumulator::default(),
        };
        rollout(&episode.settings, &mut recorder)?;
        Ok(recorder.accumulator)
    })?;
    let mut total = FeatureAccumulator::default();
    parts.iter().for_each(|part| total.merge(part));
    Ok(total.stats())
}
