//! Reasons that the planner cannot give, because it is not asked.

use berth_api::WhyView;
use berth_state::teams::{Allocated, Excess, TeamRoom};
use berth_state::{Job, query};
use berth_types::ExpectedStart;

use super::Snapshot;

impl Snapshot {
    /// Policies estimate starts as if the GPUs of orphans were free, a job's reservation open, and its team allowed to run it.
    pub(super) fn if_credible(
        &self,
        job: &Job,
        expected: Option<ExpectedStart>,
    ) -> Option<ExpectedStart> {
        let name = job.spec.booked(|booking| &booking.reservation);
        let is_open = name.is_empty()
            || self
                .state
                .windows
                .get(name)
                .is_some_and(|window| window.is_open(self.now_ms));
        expected
            .filter(|_| is_open && self.state.restored.orphans.is_empty() && !self.is_barred(job))
    }

    /// True if free resources would not let a job start: it needs a new budget period, or an admin.
    fn is_barred(&self, job: &Job) -> bool {
        let wanted = Allocated::least(&self.state, &job.spec);
        match TeamRoom::new(&self.state, self.now_ms).excess_of(&job.spec, &wanted) {
            Some(Excess::Budget { .. } | Excess::Job { .. }) => true,
            Some(Excess::Shared { wanted, limit, .. }) if wanted > limit => true,
            _ => self.state.suspension(&job.spec).is_some(),
        }
    }

    /// For an orphan, and for a waiting job while nothing is planned.
    pub(super) fn why_unplanned(&self, job: &Job) -> Option<WhyView> {
        let ((reason, text), unblock) = match &self.alarm {
            _ if job.is_orphaned() => (query::of_order(&self.state, job)?, ""),
            _ if job.state() == berth_types::JobState::Starting => (
                ("RoleNotReady", job.role_wait_text()?),
                "once that group is ready; its `start_timeout` ends the wait",
            ),
            _ if !job.is_pending() => return None,
            Some(alarm) => (
                ("Alarm", format!("scheduling is stopped: {alarm}")),
                "an operator who looks into the alarm",
            ),
            None if let Some(nodes) = &self.unheard => {
                let colon = if nodes.is_empty() { "" } else { ": " };
                let text = format!(
                    "the cluster was restored, and nodes have yet to report what they run{colon}{nodes}"
                );
                (
                    ("Restoring", text),
                    "once those nodes report or are drained, and ten minutes after the restore at the latest",
                )
            }
            None => return None,
        };
        Some(WhyView {
            job: job.id,
            state: job.state(),
            reason: reason.to_owned(),
            text,
            unblock: unblock.to_owned(),
            ahead: None,
            evidence: Vec::new(),
            turn: String::new(),
            expected: None,
        })
    }
}
