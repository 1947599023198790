//! `berth-train evaluate --suite starts`: how far the starts that `berth why` expects are off.

use std::collections::BTreeMap;
use std::io::Write;

use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::FamilyPriors;
use berth_policy::learned::{LearnedPolicy, ModelArtifact};
use berth_sim::runner::with_progress;
use berth_types::{ExpectedStart, JobId};
use rand_chacha::ChaCha8Rng;

use super::head;
use crate::recorded::{PHILLY, VENUS, thinned};
use crate::rollout::rollout;
use berth_scaling::random::ScalingRng;

/// Takes down the first that is said of each job, and when.
struct Asker {
    learned: LearnedPolicy,
    said: BTreeMap<JobId, (u64, ExpectedStart)>,
}

impl Policy for Asker {
    fn name(&self) -> &str {
        self.learned.name()
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let proposal = self.learned.propose(view, rng);
        for (job, standing) in self.learned.estimate_starts(view).unwrap_or_default() {
            if let Some(expected) = standing.expected {
                self.said.entry(job).or_insert((view.now_ms, expected));
            }
        }
        proposal
    }
}

/// Prints a row for each workload.
///
/// # Errors
/// If a file is not there or not sound, or a run breaks off.
pub fn evaluate(
    artifact: &ModelArtifact,
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    head(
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
    let rows = with_progress(threads, 4, &|turn| {
        let origin = &[VENUS, PHILLY][turn / 2];
        let saves = turn % 2 == 0;
        let recorded = origin.read()?;
        let setting = recorded.pooled(
            thinned(
                recorded.days(&origin.unseen),
                0.3,
                &mut ScalingRng::new(0, 6),
            ),
            1.2,
            saves,
        );
        let mut asker = Asker {
            learned: LearnedPolicy::from_artifact(artifact, FamilyPriors::default()),
            said: BTreeMap::new(),
        };
        let times = rollout(&setting, &mut asker)?;
        let mut waits_s = Vec::new();
        let mut factors = Vec::new();
        let mut within = 0;
        for (job, (at_ms, expected)) in asker.said {
            let start_ms = (1000.0
                * (times.submit_s[job.0 as usize - 1] + times.wait_s[job.0 as usize - 1]))
                as u64;
            if let Some((earliest_ms, latest_ms)) = expected.between_ms
                && start_ms > at_ms
            {
                let [real_s, said_s] =
                    [start_ms, expected.at_ms].map(|ms| ((ms - at_ms) as f64 / 1000.0).max(1.0));
                waits_s.push(real_s);
                factors.push((real_s / said_s).max(said_s / real_s));
                within += usize::from((earliest_ms..=latest_ms).contains(&start_ms));
            }
        }
        let count = factors.len();
        let [wait_s, factor] = [waits_s, factors].map(|mut all| {
            all.sort_by(f64::total_cmp);
            all.get(count / 2).copied().unwrap_or(f64::NAN)
        });
        let saves = if saves { "yes" } else { "no" };
        Ok(format!(
            "| {} | {saves} | {count} | {wait_s:.0} | {factor:.1} | {} % |",
            origin.name,
            100 * within / count.max(1)
        ))
    })?;
    Ok(writeln!(out, "{}", rows.join("\n"))?)
}
