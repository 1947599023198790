//! What the features are like in training, for the artifact's card: a guard compares rounds of a live cluster with it.

use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::flow::{Flow, FlowConfig};
use berth_policy::learned::feature_stats::{FeatureAccumulator, FeatureStats};
use berth_policy::learned::features;
use berth_sim::runner::in_parallel;
use rand_chacha::ChaCha8Rng;

use crate::lessons::Course;
use crate::rollout::rollout;

/// Lessons that are looked at: their loads and clusters are spread over all that training draws.
const LESSONS: usize = 24;

/// Takes down what the network would see under the heuristic.
struct Watcher {
    flow: Flow,
    gathered: FeatureAccumulator,
}

impl Policy for Watcher {
    fn name(&self) -> &str {
        "flow"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let Self { flow, gathered } = self;
        flow.propose_with(view, |fleet, prospects| {
            let (rows, _) = features::rows(fleet, view.now_ms, prospects);
            gathered.add(&rows);
        })
    }
}

/// Mean and deviation of each feature over the first lessons.
///
/// # Errors
/// If a lesson breaks off.
pub fn usual(course: &Course, threads: usize) -> anyhow::Result<FeatureStats> {
    let gathered = in_parallel(threads, LESSONS, &|turn| {
        let lesson = course.lesson(turn as u64)?;
        let mut watcher = Watcher {
            flow: Flow::new(FlowConfig::default(), lesson.priors),
            gathered: FeatureAccumulator::default(),
        };
        rollout(&lesson.setting, &mut watcher)?;
        Ok(watcher.gathered)
    })?;
    let mut all = FeatureAccumulator::default();
    gathered.iter().for_each(|part| all.merge(part));
    Ok(all.stats())
}
