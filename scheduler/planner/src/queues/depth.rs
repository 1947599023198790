//! On a large cluster, most rounds stop at a queue depth, as with Slurm's `default_queue_depth`.
//!
//! Such a quick pass plans a prefix of what a full pass would, so no job overtakes another. Deeper jobs backfill in the
//! next full pass.

use super::team_queue::QueueItem;
use crate::policy::{PolicyAction, Proposal, ProposedBundle};
use crate::round::SchedulingRound;

/// A quick pass ends after this many consecutive jobs fail to start.
pub(crate) const QUEUE_DEPTH: usize = 100;

pub(crate) struct QuickPass {
    /// When the next full pass is due.
    next_full_ms: u64,
    /// Number of proposed preemptions, resizes and moves not yet examined. The pass must reach them, since the policy
    /// might not propose them again.
    changes_left: usize,
    /// The size of the plan at the previous item, for noticing that it has grown.
    bundles_planned: usize,
    /// Number of items examined since the plan last grew.
    depth: usize,
}

fn changes_running_jobs(bundle: &ProposedBundle) -> bool {
    !bundle.actions.iter().all(|action| {
        matches!(
            action,
            PolicyAction::Start { .. } | PolicyAction::Wait(_) | PolicyAction::Keep(_)
        )
    })
}

impl QuickPass {
    pub(crate) fn new(proposal: &Proposal, next_full_ms: u64) -> Self {
        Self {
            next_full_ms,
            changes_left: proposal
                .bundles
                .iter()
                .filter(|bundle| changes_running_jobs(bundle))
                .count(),
            bundles_planned: 0,
            depth: 0,
        }
    }
}

impl SchedulingRound<'_> {
    /// Counts the next item. Returns true if it and all later items are left to the next full pass.
    pub(super) fn is_beyond_depth(&mut self, item: QueueItem<'_>) -> bool {
        let Some(pass) = &mut self.quick_pass else {
            return false;
        };
        if pass.bundles_planned < self.plan.bundles.len() {
            pass.bundles_planned = self.plan.bundles.len();
            pass.depth = 0;
        }
        if pass.depth >= QUEUE_DEPTH && pass.changes_left == 0 {
            let next_full_ms = pass.next_full_ms;
            self.request_round_by(next_full_ms);
            return true;
        }
        pass.depth += 1;
        if let QueueItem::Bundle(bundle, _) = item
            && changes_running_jobs(bundle)
        {
            pass.changes_left -= 1;
        }
        false
    }
}
