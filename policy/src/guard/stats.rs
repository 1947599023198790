//! Tracks the learned policy's recent fallbacks and regret, and decides when to demote it.

use std::collections::{BTreeMap, VecDeque};

use berth_planner::policy::FallbackReason;

/// Number of recent decisions that are kept.
const WINDOW: usize = 20;
/// This many fallbacks within the window cause a demotion.
const MAX_FALLBACKS: usize = 5;
/// Decisions needed before the mean regret is meaningful.
const MIN_DECISIONS: usize = 10;
/// A higher mean regret causes a demotion.
const MAX_MEAN_REGRET: f64 = 0.03;

/// The fallback, if any, and the regret of each recent decision.
#[derive(Clone, Debug, Default)]
pub(super) struct GuardStats {
    recent: VecDeque<(Option<FallbackReason>, f64)>,
}

impl GuardStats {
    pub(super) fn record(&mut self, fallback: Option<FallbackReason>, regret: f64) {
        self.recent.push_back((fallback, regret));
        if self.recent.len() > WINDOW {
            self.recent.pop_front();
        }
    }

    pub(super) fn mean_regret(&self) -> f64 {
        let sum: f64 = self.recent.iter().map(|(_, regret)| regret).sum();
        sum / self.recent.len().max(1) as f64
    }

    /// Returns `None` while the policy may keep deciding.
    pub(super) fn demotion_reason(&self) -> Option<String> {
        let mut counts: BTreeMap<FallbackReason, usize> = BTreeMap::new();
        for fallback in self.recent.iter().filter_map(|(fallback, _)| *fallback) {
            *counts.entry(fallback).or_default() += 1;
        }
        let decisions = self.recent.len();
        let fallbacks: usize = counts.values().sum();
        if fallbacks >= MAX_FALLBACKS {
            let reasons: Vec<String> = counts
                .iter()
                .map(|(reason, count)| format!("{} {count}", reason.as_str()))
                .collect();
            return Some(format!(
                "{fallbacks} of its last {decisions} decisions fell back ({})",
                reasons.join(", ")
            ));
        }

        let regret = self.mean_regret();
        (decisions >= MIN_DECISIONS && regret > MAX_MEAN_REGRET).then(|| {
            format!(
                "the mean regret of its last {decisions} decisions is {:.1}%, above the limit of {:.0}%",
                regret * 100.0,
                MAX_MEAN_REGRET * 100.0
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_fallbacks_cause_demotion() {
        let mut stats = GuardStats::default();
        for _ in 0..MAX_FALLBACKS - 1 {
            stats.record(Some(FallbackReason::Deadline), 0.0);
        }
        assert_eq!(stats.demotion_reason(), None);
        stats.record(Some(FallbackReason::Regret), 0.5);
        let reason = stats.demotion_reason().expect("fallback limit is reached");
        assert!(reason.contains("5 of its last 5"), "{reason}");
        assert!(reason.contains("deadline 4, regret 1"), "{reason}");
        for _ in 0..WINDOW {
            stats.record(None, 0.0);
        }
        assert_eq!(stats.demotion_reason(), None, "old fallbacks expire");
    }

    #[test]
    fn sustained_regret_causes_demotion() {
        let mut stats = GuardStats::default();
        for _ in 0..MIN_DECISIONS - 1 {
            stats.record(None, 2.0 * MAX_MEAN_REGRET);
        }
        assert_eq!(stats.demotion_reason(), None, "too few decisions");
        stats.record(None, 2.0 * MAX_MEAN_REGRET);
        assert!(stats.demotion_reason().is_some());
    }
}
