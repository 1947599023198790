//! Pending reasons that arise outside the planner, and the start estimates that they invalidate.
//!
//! An orphan is an attempt that was found running after a restore, but that the backup does not know.

use berth_api::WhyView;
use berth_state::teams::{LimitExcess, ResourceTotals, TeamCapacity};
use berth_state::{Job, query};
use berth_types::{ExpectedStart, JobState};

use super::{ReadSnapshot, basic_explanation};

impl ReadSnapshot {
    /// Drops a start estimate whose assumptions fail. Policies assume that orphans' GPUs are free, that the job's
    /// reservation is open, and that its team may run it.
    pub(super) fn credible_estimate(
        &self,
        job: &Job,
        expected: Option<ExpectedStart>,
    ) -> Option<ExpectedStart> {
        let expected = expected?;
        let name = job.spec.reservation();
        let is_reservation_open = name.is_empty()
            || self
                .state
                .node_reservations
                .get(name)
                .is_some_and(|reservation| reservation.is_active(self.now_ms));
        let is_credible = is_reservation_open
            && self.state.restored.orphans.is_empty()
            && !self.is_blocked_by_team(job);
        is_credible.then_some(expected)
    }

    /// True if free resources would not let a job start: it needs a new budget period, or an admin.
    fn is_blocked_by_team(&self, job: &Job) -> bool {
        let requested = ResourceTotals::minimum(&self.state, &job.spec);
        match TeamCapacity::new(&self.state, self.now_ms).excess_if_added(&job.spec, &requested) {
            Some(LimitExcess::Budget { .. } | LimitExcess::Job { .. }) => true,
            // A shared limit frees up as other jobs end, unless this job alone exceeds it.
            Some(LimitExcess::Shared {
                requested, limit, ..
            }) if requested > limit => true,
            _ => self.state.suspension_reason(&job.spec).is_some(),
        }
    }

    /// Explains an orphan, a starting job that waits for one of its groups, or a pending job while planning is stopped.
    pub(super) fn explain_unplanned(&self, job: &Job) -> Option<WhyView> {
        let explanation = |reason: &str, text: String, unblock: &str| WhyView {
            unblock: unblock.to_owned(),
            ..basic_explanation(job.id, self.state.job_state(job), reason.to_owned(), text)
        };
        if job.is_orphaned() {
            let (reason, text) = query::blocked_reason(&self.state, job)?;
            return Some(explanation(reason, text, ""));
        }
        if job.state() == JobState::Starting {
            let unblock = "once that group is ready; its `start_timeout` ends the wait";
            return Some(explanation("RoleNotReady", job.role_wait_text()?, unblock));
        }
        if !job.is_pending() {
            return None;
        }
        if let Some(alarm) = &self.alarm {
            let text = format!("scheduling is stopped: {alarm}");
            let unblock = "an operator who looks into the alarm";
            return Some(explanation("Alarm", text, unblock));
        }

        let nodes = self.unreported_nodes.as_ref()?;
        let colon = if nodes.is_empty() { "" } else { ": " };
        let text = format!(
            "the cluster was restored, and nodes have yet to report what they run{colon}{nodes}"
        );
        let unblock = "once those nodes report or are drained, and ten minutes after the restore at the latest";
        Some(explanation("Restoring", text, unblock))
    }
}
