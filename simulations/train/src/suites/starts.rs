//! `berth-train evaluate --suite starts`: measures the error of the start times that `berth why` predicts.

use std::collections::BTreeMap;
use std::io::Write;

use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::FamilyPriors;
use berth_policy::learned::{LearnedPolicy, ModelArtifact};
use berth_scaling::random::ScalingRng;
use berth_sim::runner::with_progress;
use berth_types::{ExpectedStart, JobId};
use rand_chacha::ChaCha8Rng;

use super::write_header;
use crate::rollout::rollout;
use crate::workloads::recorded::{PHILLY, VENUS, subsample};

/// Records each job's first predicted start, and when the prediction was made.
struct PredictionRecorder {
    learned: LearnedPolicy,
    predictions: BTreeMap<JobId, (u64, ExpectedStart)>,
}

impl Policy for PredictionRecorder {
    fn name(&self) -> &str {
        self.learned.name()
    }

    fn propose(&mut self, snapshot: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let proposal = self.learned.propose(snapshot, rng);
        for (job, estimate) in self.learned.estimate_starts(snapshot).unwrap_or_default() {
            if let Some(expected) = estimate.expected {
                self.predictions
                    .entry(job)
                    .or_insert((snapshot.now_ms, expected));
            }
        }
        proposal
    }
}

/// Prints a row for each workload.
pub fn evaluate(
    artifact: &ModelArtifact,
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    write_header(
        out,
        &[
            "cluster",
            "checkpoints",
            "estimates",
            "median wait, s",
            "median error factor",
            "within predicted interval",
        ],
    )?;
    let rows = with_progress(threads, 4, &|index| {
        let source = &[VENUS, PHILLY][index / 2];
        let checkpoints = index % 2 == 0;
        let recorded = source.read()?;
        let settings = recorded.pooled(
            subsample(
                recorded.days(&source.test_days),
                0.3,
                &mut ScalingRng::new(0, 6),
            ),
            1.2,
            checkpoints,
        );
        let mut recorder = PredictionRecorder {
            learned: LearnedPolicy::from_artifact(artifact, FamilyPriors::default()),
            predictions: BTreeMap::new(),
        };
        let times = rollout(&settings, &mut recorder)?;
        let mut waits_s = Vec::new();
        let mut factors = Vec::new();
        let mut within = 0;
        for (job, (at_ms, expected)) in recorder.predictions {
            let start_ms = (1000.0
                * (times.submit_s[job.0 as usize - 1] + times.wait_s[job.0 as usize - 1]))
                as u64;
            if let Some((earliest_ms, latest_ms)) = expected.between_ms
                && start_ms > at_ms
            {
                let [actual_s, predicted_s] =
                    [start_ms, expected.at_ms].map(|ms| ((ms - at_ms) as f64 / 1000.0).max(1.0));
                waits_s.push(actual_s);
                factors.push((actual_s / predicted_s).max(predicted_s / actual_s));
                within += usize::from((earliest_ms..=latest_ms).contains(&start_ms));
            }
        }
        let count = factors.len();
        let [wait_s, factor] = [waits_s, factors].map(|mut values| {
            values.sort_by(f64::total_cmp);
            values.get(count / 2).copied().unwrap_or(f64::NAN)
        });
        let checkpoints = if checkpoints { "yes" } else { "no" };
        Ok(format!(
            "| {} | {checkpoints} | {count} | {wait_s:.0} | {factor:.1} | {} % |",
            source.name,
            100 * within / count.max(1)
        ))
    })?;
    Ok(writeln!(out, "{}", rows.join("\n"))?)
}
