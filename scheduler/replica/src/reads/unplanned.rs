//! Pending reasons that arise outside the planner.

use berth_api::WhyView;
use berth_state::teams::{LimitExcess, ResourceTotals, TeamCapacity};
use berth_state::{Job, query};
use berth_types::ExpectedStart;

use super::ReadSnapshot;

impl ReadSnapshot {
    /// Drops a start estimate whose assumptions fail. Policies assume that orphans' GPUs are free, that the job's
    /// reservation is open, and that its team may run it.
    pub(super) fn credible_estimate(
        &self,
        job: &Job,
        expected: Option<ExpectedStart>,
    ) -> Option<ExpectedStart> {
        let name = job
            .spec
            .accounting_field(|accounting| &accounting.reservation);
        let is_open = name.is_empty()
            || self
                .state
                .node_reservations
                .get(name)
                .is_some_and(|reservation| reservation.is_active(self.now_ms));
        expected.filter(|_| {
            is_open && self.state.restored.orphans.is_empty() && !self.is_blocked_by_team(job)
        })
    }

    /// True if free resources would not let a job start: it needs a new budget period, or an admin.
    fn is_blocked_by_team(&self, job: &Job) -> bool {
        let requested = ResourceTotals::minimum(&self.state, &job.spec);
        match TeamCapacity::new(&self.state, self.now_ms).excess_if_added(&job.spec, &requested) {
            Some(LimitExcess::Budget { .. } | LimitExcess::Job { .. }) => true,
            Some(LimitExcess::Shared {
                requested, limit, ..
            }) if requested > limit => true,
            _ => self.state.suspension_reason(&job.spec).is_some(),
        }
    }

    /// Explains an orphan, a job that waits for a role, or a pending job while planning is stopped.
    pub(super) fn explain_unplanned(&self, job: &Job) -> Option<WhyView> {
        let ((reason, text), unblock) = match &self.alarm {
            _ if job.is_orphaned() => (query::blocked_reason(&self.state, job)?, ""),
            _ if job.state() == berth_types::JobState::Starting => (
                ("RoleNotReady", job.role_wait_text()?),
                "once that group is ready; its `start_timeout` ends the wait",
            ),
            _ if !job.is_pending() => return None,
            Some(alarm) => (
                ("Alarm", format!("scheduling is stopped: {alarm}")),
                "an operator who looks into the alarm",
            ),
            None if let Some(nodes) = &self.unreported_nodes => {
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
            ranking: String::new(),
            expected: None,
        })
    }
}
