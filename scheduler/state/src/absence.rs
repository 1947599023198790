//! How long nodes stay away, and for how long that makes it worth while to wait for one.
//!
//! A lost node is cut off, or it is dead. If it was cut off for seconds, whatever ran there goes on when it is back, and a new start
//! elsewhere would have thrown work away. So a job waits for as long as that costs least on average, by what it would lose and by what
//! was seen of nodes before. Integers only: [`apply`](crate::apply) decides by it.

use berth_types::units::duration;
use berth_types::{JobId, NodeId};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::checkpoint::copies::within_reach;
use crate::records::persistent;
use crate::{Job, State};

/// Upper ends of the spans that absences are counted in, since the node counts as lost: 10 s, and twice as long each.
const SPANS_MS: [u64; 9] = [
    10_000, 20_000, 40_000, 80_000, 160_000, 320_000, 640_000, 1_280_000, 2_560_000,
];
/// A node that is away for longer than this counts as gone.
pub const LONGEST_MS: u64 = SPANS_MS[SPANS_MS.len() - 1];
/// What is believed before anything was seen: of 20 lost nodes 6 come back with what they ran, and soon. By this a job waits for about a
/// tenth of what it would lose.
const BELIEVED: Absences = Absences {
    back: [2, 1, 1, 1, 1, 0, 0, 0, 0],
    gone: 14,
};
/// What was seen of all nodes counts as much as so many absences of the node itself.
const CLUSTER_WORTH: u64 = 10;
/// Counts are halved beyond this, so that what is new counts more than what is old.
const MOST_COUNTED: u32 = 500;
/// A job that has saved nothing gets at least the first span: it would begin anew.
const UNSAVED_MS: u64 = SPANS_MS[0];

/// What became of lost nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absences {
    /// Came back with all that they ran, by how long that took.
    back: [u32; SPANS_MS.len()],
    /// Did not come back in time, or without what they ran.
    gone: u32,
}

impl Absences {
    fn total(&self) -> u32 {
        self.back
            .iter()
            .fold(self.gone, |sum, n| sum.saturating_add(*n))
    }

    /// A node does not come back soon, if ever.
    fn went(&mut self) {
        self.gone = self.gone.saturating_add(1);
        self.fade();
    }

    /// A node is back after so long, with all that it ran. `went` if it was counted as gone meanwhile.
    fn came_back(&mut self, away_ms: u64, went: bool) {
        let Some(span) = SPANS_MS.iter().position(|end_ms| away_ms <= *end_ms) else {
            return;
        };
        if went {
            self.gone = self.gone.saturating_sub(1);
        }
        self.back[span] = self.back[span].saturating_add(1);
        self.fade();
    }

    fn fade(&mut self) {
        if self.total() > MOST_COUNTED {
            self.back = self.back.map(|n| n / 2);
            self.gone /= 2;
        }
    }

    /// Counts of which the whole cluster's make up [`CLUSTER_WORTH`], in thousandths.
    fn beside(&self, cluster: &Absences) -> ([u64; SPANS_MS.len()], u64) {
        let total = u64::from(cluster.total()) + u64::from(BELIEVED.total());
        let weigh = |own: u32, all: u32, believed: u32| {
            u64::from(own) * 1_000
                + (u64::from(all) + u64::from(believed)) * 1_000 * CLUSTER_WORTH / total
        };
        let mut back = [0; SPANS_MS.len()];
        for (span, weight) in back.iter_mut().enumerate() {
            *weight = weigh(self.back[span], cluster.back[span], BELIEVED.back[span]);
        }
        (back, weigh(self.gone, cluster.gone, BELIEVED.gone))
    }
}

/// What is known of lost nodes, and who waits for one because that costs less than a new start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Away {
    /// Of all nodes.
    pub cluster: Absences,
    /// Of each that was ever lost.
    #[serde(with = "persistent::map")]
    pub nodes: OrdMap<NodeId, Absences>,
    /// Jobs of rule `restart` that wait.
    #[serde(with = "persistent::map")]
    pub waits: OrdMap<JobId, Wait>,
}

/// A job waits for lost nodes that hold tasks of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// Since when.
    pub since_ms: u64,
    /// From then on a new start costs less.
    pub until_ms: u64,
    /// How long it would take to be as far again.
    pub loss_ms: u64,
}

impl Wait {
    /// Why a job waits for these nodes, and until when.
    pub fn describe(&self, nodes: &str, now_ms: u64) -> String {
        let Some(left_ms @ 1..) = self.until_ms.checked_sub(now_ms) else {
            return format!(
                "{nodes} is lost: waits for its return, since there is no room elsewhere"
            );
        };
        let (left, lost) = (left_ms.div_ceil(1_000), duration(self.loss_ms));
        let second = self.until_ms / 1000 % 86_400;
        let (h, min, s) = (second / 3_600, second / 60 % 60, second % 60);
        format!(
            "{nodes} is lost: waits for its return until {h:02}:{min:02}:{s:02} UTC ({left} s more), since a new start would lose {lost}"
        )
    }
}

impl Away {
    /// True if there is nothing to tell.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// A node is not expected back soon.
    pub(crate) fn went(&mut self, node: NodeId) {
        self.cluster.went();
        self.nodes.entry(node).or_default().went();
    }

    /// A node is back with all that it ran.
    pub(crate) fn came_back(&mut self, node: NodeId, away_ms: u64, went: bool) {
        self.cluster.came_back(away_ms, went);
        (self.nodes.entry(node).or_default()).came_back(away_ms, went);
    }

    /// For how long a job should wait for a node that was just lost, if a new start throws `loss_ms` away; 0 is not at all.
    pub fn patience_ms(&self, node: NodeId, loss_ms: u64, has_saved: bool) -> u64 {
        let own = self.nodes.get(&node).copied().unwrap_or_default();
        let (back, gone) = own.beside(&self.cluster);
        let all = back.iter().sum::<u64>().saturating_add(gone);
        // The best so far, and its cost over all that may happen.
        let mut best = (0, loss_ms.saturating_mul(all));
        let (mut waited, mut left) = (0u64, all);
        for (end_ms, weight) in SPANS_MS.iter().zip(back) {
            waited = waited.saturating_add(weight.saturating_mul(*end_ms));
            left = left.saturating_sub(weight);
            let lost = left.saturating_mul(loss_ms.saturating_add(*end_ms));
            let cost = waited.saturating_add(lost);
            if cost < best.1 {
                best = (*end_ms, cost);
            }
        }
        match has_saved {
            true => best.0,
            false => best.0.max(UNSAVED_MS),
        }
    }
}

impl State {
    /// How long it would take a job to be as far again, if its attempt were stopped now and began anew from what is within reach.
    pub fn at_stake_ms(&self, job: &Job, now_ms: u64) -> Option<u64> {
        let attempt = job.attempt.as_ref()?;
        let saved = within_reach(self, job).next();
        let since_ms = |ms: u64| now_ms.saturating_sub(ms);
        if saved == job.checkpoints.first() {
            let account = self.accounts.get(&job.id);
            let at_stake = account.map(|account| account.at_stake_ms(now_ms));
            return Some(at_stake.unwrap_or_else(|| since_ms(attempt.started_ms)));
        }
        // What only lost nodes have on their disks has to be done again, too.
        let again = saved
            .zip(job.progress.as_deref())
            .and_then(|(saved, progress)| {
                let steps = progress.step.saturating_sub(saved.step);
                Some(steps.saturating_mul(progress.step_us?) / 1_000)
            });
        let first_ms = job.first_started_ms.unwrap_or(attempt.started_ms);
        Some(again.unwrap_or_else(|| since_ms(first_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn patience_s(away: &Away, loss_s: u64) -> u64 {
        away.patience_ms(NODE, loss_s * 1_000, true) / 1_000
    }

    #[test]
    fn a_job_waits_the_longer_the_more_it_would_lose() {
        let away = Away::default();
        let seen = [5, 60, 90, 120, 300, 600, 1_000, 3_600, 864_000].map(|s| patience_s(&away, s));
        assert_eq!(seen, [0, 0, 0, 10, 20, 40, 80, 160, 160]);
        assert_eq!(
            away.patience_ms(NODE, 0, false),
            10_000,
            "from the beginning"
        );
        assert_eq!(away.patience_ms(NODE, u64::MAX, true), 0, "no overflow");
    }

    #[test]
    fn what_was_seen_decides() {
        let (mut flaps, mut dies) = (Away::default(), Away::default());
        for _ in 0..30 {
            flaps.came_back(NODE, 3_000, false);
            dies.went(NODE);
        }
        assert_eq!(patience_s(&flaps, 30), 10, "it always comes back");
        assert_eq!(patience_s(&dies, 600), 0, "it never does");
        let mut slow = Away::default();
        for _ in 0..30 {
            slow.went(NODE);
            slow.came_back(NODE, 600_000, true);
        }
        assert_eq!(patience_s(&slow, 3_600), 640, "it takes its time");
        let other = NodeId(2);
        assert!(
            flaps.patience_ms(other, 50_000, true) > 0,
            "so do its neighbours"
        );
    }

    #[test]
    fn counts_stay_small_and_forget() {
        let mut away = Away::default();
        for _ in 0..10_000 {
            away.went(NODE);
        }
        for _ in 0..1_000 {
            away.came_back(NODE, 1, false);
        }
        assert!(away.cluster.total() <= MOST_COUNTED);
        assert_eq!(patience_s(&away, 60), 10);
    }
}
