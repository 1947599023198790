//! On a large cluster, most rounds stop at a queue depth, as with Slurm's `default_queue_depth`.
//!
//! Such a quick pass plans a prefix of what a full pass would, so no job passes another by it. Deeper jobs backfill in the next full pass.

use super::team_queue::Item;
use crate::policy::{Action, Proposal, ProposedBundle};
use crate::round::Round;

/// A quick pass ends after so many jobs in a row have not started.
pub(crate) const QUEUE_DEPTH: usize = 100;

pub(crate) struct QuickPass {
    next_full_ms: u64,
    /// Preemptions, resizes and moves that are still to come. The policy may not propose them again.
    changes_left: usize,
    bundles_planned: usize,
    depth: usize,
}

fn changes_running_jobs(bundle: &ProposedBundle) -> bool {
    !bundle.actions.iter().all(|action| {
        matches!(
            action,
            Action::Start { .. } | Action::Wait(_) | Action::Keep(_)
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

impl Round<'_> {
    /// Counts the next item. True if it and all behind it are left to the next full pass.
    pub(super) fn is_beyond_depth(&mut self, item: Item<'_>) -> bool {
        let Some(pass) = &mut self.quick_pass else {
            return false;
        };
        if pass.bundles_planned < self.plan.bundles.len() {
            (pass.bundles_planned, pass.depth) = (self.plan.bundles.len(), 0);
        }
        if pass.depth >= QUEUE_DEPTH && pass.changes_left == 0 {
            self.plan.wake_ms = Some(self.plan.wake_ms.unwrap_or(u64::MAX).min(pass.next_full_ms));
            return true;
        }
        pass.depth += 1;
        pass.changes_left -=
            usize::from(matches!(item, Item::Bundle(bundle, _) if changes_running_jobs(bundle)));
        false
    }
}
