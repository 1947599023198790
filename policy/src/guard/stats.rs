//! How the learned policy has done lately, and when that is no longer good enough.

use std::collections::{BTreeMap, VecDeque};

use berth_planner::policy::Fallback;

/// Newest decisions that count.
const WINDOW: usize = 20;
/// With so many fallbacks among them, it should decide no more.
const MAX_FALLBACKS: usize = 5;
/// A mean regret says something only after so many decisions.
const SETTLED: usize = 10;
/// Above this mean regret, it should decide no more.
const MAX_REGRET: f64 = 0.03;

/// See the [module](self).
#[derive(Clone, Debug, Default)]
pub(super) struct Standing {
    newest: VecDeque<(Option<Fallback>, f64)>,
}

impl Standing {
    /// Takes a decision down.
    pub(super) fn note(&mut self, fallback: Option<Fallback>, regret: f64) {
        self.newest.push_back((fallback, regret));
        if self.newest.len() > WINDOW {
            self.newest.pop_front();
        }
    }

    /// Mean regret.
    pub(super) fn regret(&self) -> f64 {
        let sum: f64 = self.newest.iter().map(|(_, regret)| regret).sum();
        sum / self.newest.len().max(1) as f64
    }

    /// Why it should decide no more, if it should not.
    pub(super) fn demotion(&self) -> Option<String> {
        let mut reasons: BTreeMap<Fallback, usize> = BTreeMap::new();
        for fallback in self.newest.iter().filter_map(|(fallback, _)| *fallback) {
            *reasons.entry(fallback).or_default() += 1;
        }
        let (decisions, regret) = (self.newest.len(), self.regret());
        let fallen: usize = reasons.values().sum();
        if fallen >= MAX_FALLBACKS {
            let reasons = reasons.iter();
            let reasons = reasons.map(|(reason, count)| format!("{} {count}", reason.as_str()));
            let reasons: Vec<String> = reasons.collect();
            return Some(format!(
                "{fallen} of its last {decisions} decisions fell back ({})",
                reasons.join(", ")
            ));
        }
        (decisions >= SETTLED && regret > MAX_REGRET).then(|| {
            format!(
                "the mean regret of its last {decisions} decisions is {:.1}% of total utility, above the limit of {:.0}%",
                regret * 100.0,
                MAX_REGRET * 100.0
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_fallbacks_are_let_pass_and_more_are_not() {
        let mut standing = Standing::default();
        for _ in 0..MAX_FALLBACKS - 1 {
            standing.note(Some(Fallback::Deadline), 0.0);
        }
        assert_eq!(standing.demotion(), None);
        standing.note(Some(Fallback::Regret), 0.5);
        let reason = standing.demotion().expect("one too many");
        assert!(reason.contains("5 of its last 5"), "{reason}");
        assert!(reason.contains("deadline 4, regret 1"), "{reason}");
        for _ in 0..WINDOW {
            standing.note(None, 0.0);
        }
        assert_eq!(standing.demotion(), None, "that is long ago");
    }

    #[test]
    fn steady_regret_is_not_let_pass() {
        let mut standing = Standing::default();
        for _ in 0..SETTLED - 1 {
            standing.note(None, 2.0 * MAX_REGRET);
        }
        assert_eq!(standing.demotion(), None, "too early to tell");
        standing.note(None, 2.0 * MAX_REGRET);
        assert!(standing.demotion().is_some());
    }
}
