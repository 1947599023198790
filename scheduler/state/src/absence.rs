//! Statistics on how long lost nodes stay away, and how long a job should wait for one.
//!
//! A lost node is either partitioned or dead. After a short partition its tasks simply continue, and a restart
//! elsewhere would have wasted work. So a job waits for the time that minimises its expected cost, given its restart
//! cost and the observed absences. Uses only integers, because [`apply`](crate::apply) depends on the result.

use berth_types::units::approx_duration;
use berth_types::{CheckpointRecord, JobId, NodeId};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::checkpoint::copies::reachable_checkpoints;
use crate::records::persistent;
use crate::{Job, State};

/// Upper bounds of the histogram's buckets, measured from when a node is marked lost.
const BUCKETS_MS: [u64; 9] = [
    10_000, 20_000, 40_000, 80_000, 160_000, 320_000, 640_000, 1_280_000, 2_560_000,
];
/// A node that is away for longer than this counts as gone.
pub const MAX_ABSENCE_MS: u64 = BUCKETS_MS[BUCKETS_MS.len() - 1];
/// The prior: 6 of 20 lost nodes return soon with their tasks intact. Under it, a job waits for about a tenth of its
/// restart cost.
const PRIOR: AbsenceHistogram = AbsenceHistogram {
    back: [2, 1, 1, 1, 1, 0, 0, 0, 0],
    gone: 14,
};
/// The cluster-wide histogram weighs as much as this many absences of the node itself.
const CLUSTER_WEIGHT: u64 = 10;
/// The weight of one absence of the node itself. Weights are in thousandths, so that integer division loses little.
const ABSENCE_WEIGHT: u64 = 1_000;
/// Counts are halved beyond this total, so that recent absences weigh more.
const MAX_SAMPLES: u32 = 500;
/// The minimum wait of a job without a checkpoint, which would have to start from scratch.
const NO_CHECKPOINT_WAIT_MS: u64 = BUCKETS_MS[0];

/// The outcomes of past node losses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsenceHistogram {
    /// Returns with all tasks intact, by duration bucket.
    back: [u32; BUCKETS_MS.len()],
    /// Losses after which the node did not return in time, or returned without its tasks.
    gone: u32,
}

impl AbsenceHistogram {
    fn total(&self) -> u32 {
        self.back.into_iter().fold(self.gone, u32::saturating_add)
    }

    fn record_gone(&mut self) {
        self.gone = self.gone.saturating_add(1);
        self.decay();
    }

    /// Records a return with all tasks intact. `was_gone` retracts an earlier `record_gone` for the same absence.
    fn record_return(&mut self, away_ms: u64, was_gone: bool) {
        let Some(bucket) = BUCKETS_MS.iter().position(|end_ms| away_ms <= *end_ms) else {
            // An absence beyond `MAX_ABSENCE_MS` does not count as a return.
            return;
        };
        if was_gone {
            self.gone = self.gone.saturating_sub(1);
        }
        self.back[bucket] = self.back[bucket].saturating_add(1);
        self.decay();
    }

    fn decay(&mut self) {
        if self.total() > MAX_SAMPLES {
            self.back = self.back.map(|n| n / 2);
            self.gone /= 2;
        }
    }

    /// Returns `back` and `gone` in thousandths, blended with the cluster's counts and the prior, which together weigh
    /// [`CLUSTER_WEIGHT`].
    fn blended_with(&self, cluster: &AbsenceHistogram) -> ([u64; BUCKETS_MS.len()], u64) {
        let total = u64::from(cluster.total()) + u64::from(PRIOR.total());
        let weigh = |node: u32, cluster_wide: u32, prior: u32| {
            u64::from(node) * ABSENCE_WEIGHT
                + (u64::from(cluster_wide) + u64::from(prior)) * ABSENCE_WEIGHT * CLUSTER_WEIGHT
                    / total
        };
        let mut back = [0; BUCKETS_MS.len()];
        for (bucket, weight) in back.iter_mut().enumerate() {
            *weight = weigh(self.back[bucket], cluster.back[bucket], PRIOR.back[bucket]);
        }
        (back, weigh(self.gone, cluster.gone, PRIOR.gone))
    }
}

/// Absence statistics, and the jobs that wait for a lost node because that is cheaper than a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAbsences {
    /// The histogram over all nodes.
    pub cluster: AbsenceHistogram,
    /// A histogram for each node that was ever lost.
    #[serde(with = "persistent::map")]
    pub nodes: OrdMap<NodeId, AbsenceHistogram>,
    /// Waiting jobs whose `on_lost_node` is `restart`.
    #[serde(with = "persistent::map")]
    pub waits: OrdMap<JobId, LostNodeWait>,
}

/// A job's wait for lost nodes that have some of its tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostNodeWait {
    pub since_ms: u64,
    /// The time from which a restart is cheaper than waiting.
    pub until_ms: u64,
    /// The restart cost: the time needed to regain the current progress.
    pub loss_ms: u64,
}

impl LostNodeWait {
    /// Explains to users why the job waits for `nodes`, and until when.
    pub fn describe(&self, nodes: &str, now_ms: u64) -> String {
        // The wait outlasts its deadline only if the job cannot restart elsewhere.
        if self.until_ms <= now_ms {
            return format!(
                "{nodes} is lost: waits for its return, since there is no room elsewhere"
            );
        }
        let left_s = (self.until_ms - now_ms).div_ceil(1_000);
        let lost = approx_duration(self.loss_ms);
        let until = time_of_day(self.until_ms);
        format!(
            "{nodes} is lost: waits for its return until {until} UTC ({left_s} s more), since a new start would lose {lost}"
        )
    }
}

/// Formats a Unix time as `HH:MM:SS`.
fn time_of_day(ms: u64) -> String {
    let seconds = ms / 1_000;
    let minutes = seconds / 60;
    let hours = minutes / 60;
    format!("{:02}:{:02}:{:02}", hours % 24, minutes % 60, seconds % 60)
}

impl NodeAbsences {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Records that a node is not expected back soon.
    pub(crate) fn record_gone(&mut self, node: NodeId) {
        self.cluster.record_gone();
        self.nodes.entry(node).or_default().record_gone();
    }

    /// Records that a node has returned with all its tasks. `was_gone` retracts an earlier `record_gone`.
    pub(crate) fn record_return(&mut self, node: NodeId, away_ms: u64, was_gone: bool) {
        self.cluster.record_return(away_ms, was_gone);
        let history = self.nodes.entry(node).or_default();
        history.record_return(away_ms, was_gone);
    }

    /// How long a job should wait for a node that was just lost, if a restart costs `loss_ms`. 0 means restarting at
    /// once.
    pub fn optimal_wait_ms(&self, node: NodeId, loss_ms: u64, has_checkpoint: bool) -> u64 {
        let history = self.nodes.get(&node).copied().unwrap_or_default();
        let (back, gone) = history.blended_with(&self.cluster);
        let total = back.iter().sum::<u64>().saturating_add(gone);

        // Try each bucket's end as the wait. A node that returns by then costs its absence, and any other costs the
        // whole wait plus the restart. Costs are weighted over all outcomes.
        let mut best_wait_ms = 0;
        let mut best_cost = loss_ms.saturating_mul(total);
        let mut return_cost = 0u64;
        let mut remaining = total;
        for (end_ms, weight) in BUCKETS_MS.iter().zip(back) {
            return_cost = return_cost.saturating_add(weight.saturating_mul(*end_ms));
            remaining = remaining.saturating_sub(weight);
            let restart_cost = remaining.saturating_mul(loss_ms.saturating_add(*end_ms));
            let cost = return_cost.saturating_add(restart_cost);
            if cost < best_cost {
                best_wait_ms = *end_ms;
                best_cost = cost;
            }
        }
        if has_checkpoint {
            best_wait_ms
        } else {
            best_wait_ms.max(NO_CHECKPOINT_WAIT_MS)
        }
    }
}

impl State {
    /// The time that a job would need to regain its progress if it restarted now from its newest reachable checkpoint.
    pub fn restart_cost_ms(&self, job: &Job, now_ms: u64) -> Option<u64> {
        let attempt = job.attempt.as_ref()?;
        let checkpoint = reachable_checkpoints(self, job).next();
        // The newest checkpoint, if any, is reachable, so only the current attempt's unsaved work is lost.
        let key = |record: &CheckpointRecord| record.key(job.id);
        if checkpoint.map(key) >= job.checkpoints.first().map(key) {
            return Some(match self.accounts.get(&job.id) {
                Some(account) => account.restart_cost_ms(now_ms),
                None => now_ms.saturating_sub(attempt.started_ms),
            });
        }
        // Checkpoints that exist only on lost nodes are unusable, so their work must be redone too.
        if let Some(checkpoint) = checkpoint
            && let Some(progress) = &job.progress
            && let Some(step_us) = progress.step_us
        {
            let steps = progress.step.saturating_sub(checkpoint.step);
            return Some(steps.saturating_mul(step_us) / 1_000);
        }
        // Without a usable checkpoint or a step time, assume that all work is lost.
        let first_ms = job.first_started_ms.unwrap_or(attempt.started_ms);
        Some(now_ms.saturating_sub(first_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn wait_s(absences: &NodeAbsences, loss_s: u64) -> u64 {
        absences.optimal_wait_ms(NODE, loss_s * 1_000, true) / 1_000
    }

    #[test]
    fn wait_grows_with_restart_cost() {
        let absences = NodeAbsences::default();
        // Under the prior, a tenth of the nodes return within 10 s, so waiting pays from a restart cost of over 100 s.
        // None returns after 160 s, so no wait is longer.
        let waits = [5, 60, 90, 120, 300, 600, 1_000, 3_600, 864_000].map(|s| wait_s(&absences, s));
        assert_eq!(waits, [0, 0, 0, 10, 20, 40, 80, 160, 160]);
        let without_checkpoint = absences.optimal_wait_ms(NODE, 0, false);
        assert_eq!(without_checkpoint, NO_CHECKPOINT_WAIT_MS);
        let at_max_cost = absences.optimal_wait_ms(NODE, u64::MAX, true);
        assert_eq!(at_max_cost, 0, "costs saturate instead of overflowing");
    }

    #[test]
    fn wait_follows_observed_absences() {
        let mut flaps = NodeAbsences::default();
        let mut dies = NodeAbsences::default();
        for _ in 0..30 {
            flaps.record_return(NODE, 3_000, false);
            dies.record_gone(NODE);
        }
        assert_eq!(wait_s(&flaps, 30), 10, "jobs wait for a flapping node");
        assert_eq!(wait_s(&dies, 600), 0, "jobs do not wait for a dying node");

        // Each absence first counts as gone, and ends after 600 s: in the bucket that ends at 640 s.
        let mut slow = NodeAbsences::default();
        for _ in 0..30 {
            slow.record_gone(NODE);
            slow.record_return(NODE, 600_000, true);
        }
        assert_eq!(wait_s(&slow, 3_600), 640, "the wait covers a slow return");

        let other_wait_ms = flaps.optimal_wait_ms(NodeId(2), 50_000, true);
        assert!(other_wait_ms > 0, "other nodes use the cluster's history");
    }

    #[test]
    fn counts_are_bounded_and_decay() {
        let mut absences = NodeAbsences::default();
        for _ in 0..10_000 {
            absences.record_gone(NODE);
        }
        for _ in 0..1_000 {
            absences.record_return(NODE, 1, false);
        }
        assert!(absences.cluster.total() <= MAX_SAMPLES);
        // The recent returns outweigh ten times as many old losses.
        assert_eq!(wait_s(&absences, 60), 10);
    }
}
