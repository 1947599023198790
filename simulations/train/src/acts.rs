//! What a trainer by gradient learns from: runs in which features count other things than the network says.
//!
//! An act says what each feature counts for the next hours. It is drawn around what the network says of the jobs at hand, from
//! a normal distribution, so its probability is known exactly, and the rules still decide what follows from it.
//! Several runs of a lesson share arrivals and faults. An act is good if from then on jobs cost less than in
//! the mean of the other runs from the same time on (Kool et al., "Buy 4 REINFORCE samples, get a baseline for free!", 2019).

use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::learned::{LearnedPolicy, ModelArtifact, ScoringNetwork, TrainingHook};
use berth_sim::runner::in_parallel;
use berth_sim::statistics::mean_or_zero;
use rand_chacha::ChaCha8Rng;

use crate::lessons::Lesson;
use crate::rollout::{Times, rollout};
use berth_scaling::random::ScalingRng;

/// The networks: for sizes, for the order, and for placement.
pub const PARTS: usize = 3;
/// For each: the standard deviation of what is tried around what the network says.
pub const DEVIATIONS: [f64; PARTS] = [0.1, 0.3, 0.5];
/// How long an act lasts. Shorter ones are harder to tell from chance, and in longer ones the jobs at hand are others in the end.
const LASTS_MS: [u64; PARTS] = [3 * 3_600_000, 72 * 3_600_000, 168 * 3_600_000];

/// By part.
pub fn networks(artifact: &ModelArtifact) -> [&ScoringNetwork; PARTS] {
    [&artifact.sizing, &artifact.order, &artifact.placement]
}

/// The same, to be changed.
pub fn networks_mut(artifact: &mut ModelArtifact) -> [&mut ScoringNetwork; PARTS] {
    [
        &mut artifact.sizing,
        &mut artifact.order,
        &mut artifact.placement,
    ]
}

/// What each feature counted for a while.
#[derive(Clone, Debug)]
pub struct Act {
    /// Index into [`networks`].
    pub part: usize,
    /// When it began.
    pub at_ms: u64,
    /// Rows that were there then.
    pub rows: Vec<f32>,
    /// How many of them each job had.
    pub jobs: Vec<usize>,
    /// What each feature counted.
    pub weights: Vec<f32>,
    /// What jobs cost less from then on than in the other runs, as a share of the lesson's cost.
    pub advantage: f64,
}

/// Decides by acts.
struct Explorer<'n> {
    learned: LearnedPolicy,
    artifact: &'n ModelArtifact,
    randoms: [ScalingRng; PARTS],
    /// Until when the act of each part lasts, once it has met jobs. For ever, for a part that is not trained.
    until_ms: [Option<u64>; PARTS],
    /// Of two runs one tries the opposite of the other.
    sign: f64,
    acts: Vec<Act>,
}

impl Policy for Explorer<'_> {
    fn name(&self) -> &str {
        "learned"
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        for (part, network) in networks(self.artifact).into_iter().enumerate() {
            if self.until_ms[part]
                .take_if(|ms| *ms <= view.now_ms)
                .is_some()
            {
                let drawn = (0..network.features)
                    .map(|_| (self.sign * DEVIATIONS[part] * self.randoms[part].normal()) as f32);
                self.learned.training_hooks[part] = TrainingHook {
                    offset: drawn.collect(),
                    last_input: None,
                };
            }
        }
        let proposal = self.learned.propose(view, rng);
        for (part, network) in networks(self.artifact).into_iter().enumerate() {
            let probe = &mut self.learned.training_hooks[part];
            if let Some((rows, jobs)) = probe.last_input.take()
                && self.until_ms[part].is_none()
            {
                self.until_ms[part] = Some(view.now_ms + LASTS_MS[part]);
                let said = network.feature_weights(&rows, &jobs);
                let weights = said
                    .iter()
                    .zip(&probe.offset)
                    .map(|(said, more)| said + more)
                    .collect();
                self.acts.push(Act {
                    part,
                    at_ms: view.now_ms,
                    rows,
                    jobs,
                    weights,
                    advantage: 0.0,
                });
            }
        }
        proposal
    }
}

/// Runs each lesson so many times, and says what came of every act of the networks that `parts` marks. Advantages are shares of the
/// cost that comes with a lesson, or else of the mean cost of its runs.
///
/// # Errors
/// If a lesson breaks off.
pub fn explore(
    lessons: &[(&Lesson, Option<f64>)],
    runs: usize,
    (artifact, parts): (&ModelArtifact, [bool; PARTS]),
    seed: u64,
    threads: usize,
) -> anyhow::Result<Vec<Act>> {
    let explored = in_parallel(threads, lessons.len() * runs, &|turn| {
        let (lesson, _) = lessons[turn / runs];
        let mut explorer = Explorer {
            learned: LearnedPolicy::from_artifact(artifact, lesson.priors.clone()),
            artifact,
            randoms: [0, 1, 1 << 20]
                .map(|label| ScalingRng::new(seed, (turn / 2 * 2 + label) as u64)),
            until_ms: parts.map(|is_trained| Some(if is_trained { 0 } else { u64::MAX })),
            sign: if turn % 2 == 0 { 1.0 } else { -1.0 },
            acts: Vec::new(),
        };
        let times = rollout(&lesson.setting, &mut explorer)?;
        Ok((explorer.acts, times))
    })?;
    let mut acts = Vec::new();
    for ((_, cost), explored) in lessons.iter().zip(explored.chunks_exact(runs)) {
        let cost = cost.unwrap_or_else(|| {
            mean_or_zero(
                &explored
                    .iter()
                    .map(|(_, times)| times.cost())
                    .collect::<Vec<_>>(),
            )
        });
        for (run, (known, times)) in explored.iter().enumerate() {
            let others = explored.iter().enumerate();
            let others: Vec<&Times> = others
                .filter(|(other, _)| *other != run)
                .map(|(_, (_, times))| times)
                .collect();
            acts.extend(known.iter().map(|act| Act {
                advantage: advantage(times, &others, act.at_ms) / cost,
                ..act.clone()
            }));
        }
    }
    Ok(acts)
}

/// How much less a run costs from this time on than the others do in the mean.
fn advantage(run: &Times, others: &[&Times], at_ms: u64) -> f64 {
    let at_s = at_ms as f64 / 1000.0;
    let sum: f64 = others.iter().map(|times| times.cost_since(at_s)).sum();
    sum / others.len().max(1) as f64 - run.cost_since(at_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_jobs_cost_afterwards_counts() {
        let times = |jct_s: [f64; 2]| Times {
            submit_s: vec![0.0, 100.0],
            jct_s: jct_s.to_vec(),
            ..Times::default()
        };
        let run = times([50.0, 100.0]);
        let other = times([90.0, 200.0]);
        // Half of each job's time, and a 25th of that of the slowest.
        let whole = advantage(&run, &[&other, &other], 0);
        assert!((whole - (20.0 + 50.0 + 4.0)).abs() < 1e-9, "{whole}");
        let later = advantage(&run, &[&other], 150_000);
        assert!((later - (50.0 + 4.0)).abs() < 1e-9, "{later}");
    }
}
