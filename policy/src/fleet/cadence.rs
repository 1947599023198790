//! The decision interval of policies that reallocate all jobs at once.

use berth_planner::PlanLimits;
use berth_planner::policy::{PolicyAction, ProposedBundle};

/// Even with an interval of 0, the timer wakes the policy no sooner than this.
const MIN_WAKE_INTERVAL_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DecisionTimer {
    interval_ms: u64,
    last_decision_ms: Option<u64>,
}

impl DecisionTimer {
    /// With an interval of 0, a decision is due in every round.
    pub fn new(interval_ms: u64) -> Self {
        Self {
            interval_ms,
            last_decision_ms: None,
        }
    }

    pub fn interval_ms(&self) -> u64 {
        self.interval_ms
    }

    /// Also true before the first decision, and if the clock has gone back past the last one.
    pub fn has_elapsed(&self, now_ms: u64) -> bool {
        self.last_decision_ms
            .is_none_or(|last| now_ms < last || now_ms >= last.saturating_add(self.interval_ms))
    }

    /// Returns whether a decision is due, and if so starts the next interval.
    pub fn restart_if_due(&mut self, now_ms: u64) -> bool {
        let due = self.has_elapsed(now_ms);
        if due {
            self.restart(now_ms);
        }
        due
    }

    /// Records a decision at `now_ms`.
    pub fn restart(&mut self, now_ms: u64) {
        self.last_decision_ms = Some(now_ms);
    }

    /// Returns when the next decision is due if no event comes first.
    pub fn wake_ms(&self) -> Option<u64> {
        let interval_ms = self.interval_ms.max(MIN_WAKE_INTERVAL_MS);
        self.last_decision_ms
            .map(|last| last.saturating_add(interval_ms))
    }

    /// Makes the next decision due at once.
    pub fn expire(&mut self) {
        self.last_decision_ms = None;
    }

    /// Makes the next decision due at once if the starts in `bundles` do not fit into one plan.
    pub fn expire_if_plan_overflows(&mut self, bundles: &[ProposedBundle]) {
        let actions = bundles.iter().flat_map(|bundle| &bundle.actions);
        let starts = actions.filter(|action| {
            matches!(
                action,
                PolicyAction::Start { slots: Some(_), .. }
                    | PolicyAction::Resize { slots: Some(_), .. }
            )
        });
        if starts.count() > PlanLimits::default().max_starts {
            self.expire();
        }
    }
}
