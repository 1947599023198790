//! Checks that workflows are submitted atomically, whichever process crashes meanwhile.

use std::collections::BTreeMap;

use berth_state::FinishedJob;

use super::CheckResult;
use crate::report::ChaosViolation;

const INVARIANT: &str = "a workflow is accepted whole or not at all";

#[derive(Debug)]
struct TrackedWorkflow {
    jobs: usize,
    /// `None` if the client got no response.
    is_accepted: Option<bool>,
}

#[derive(Debug, Default)]
pub(crate) struct WorkflowChecker {
    /// By workflow name.
    sent: BTreeMap<String, TrackedWorkflow>,
}

impl WorkflowChecker {
    pub(crate) fn on_sent(&mut self, id: String, jobs: usize) {
        let workflow = TrackedWorkflow {
            jobs,
            is_accepted: None,
        };
        self.sent.insert(id, workflow);
    }

    pub(crate) fn on_answered(&mut self, id: &str, is_accepted: bool) {
        if let Some(workflow) = self.sent.get_mut(id) {
            workflow.is_accepted = Some(is_accepted);
        }
    }

    /// Call this only after all jobs have ended.
    pub(crate) fn check<'a>(&self, finished: impl Iterator<Item = &'a FinishedJob>) -> CheckResult {
        // An array counts as one job, so its elements are left out.
        let top_level = finished.filter(|record| record.job.element.is_none());
        self.check_counts(top_level.map(|record| record.job.spec.starts.workflow.as_str()))
    }

    /// `workflow_ids` has one item per job, which is empty for a job outside any workflow.
    fn check_counts<'a>(&self, workflow_ids: impl Iterator<Item = &'a str>) -> CheckResult {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for id in workflow_ids {
            let name = id.split('-').next().unwrap_or_default();
            *counts.entry(name).or_default() += 1;
        }
        for (id, TrackedWorkflow { jobs, is_accepted }) in &self.sent {
            let count = counts.get(id.as_str()).copied().unwrap_or(0);
            // Even if the call was refused, an earlier try may have succeeded.
            let is_atomic = count == *jobs || (count == 0 && *is_accepted != Some(true));
            ChaosViolation::ensure(is_atomic, INVARIANT, || {
                format!("{id} has {count} of {jobs} jobs; accepted: {is_accepted:?}")
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::WorkflowChecker;

    #[test]
    fn partial_or_lost_workflow_is_a_violation() {
        let mut checker = WorkflowChecker::default();
        checker.on_sent("w".into(), 2);
        // Without a response, either none or both of the jobs may exist.
        assert!(checker.check_counts([].into_iter()).is_ok());
        assert!(checker.check_counts(["w", "", "w"].into_iter()).is_ok());
        assert!(checker.check_counts(["w"].into_iter()).is_err());
        assert!(checker.check_counts(["w"; 4].into_iter()).is_err());
        // Once the workflow is accepted, they must.
        checker.on_answered("w", true);
        assert!(checker.check_counts([].into_iter()).is_err());
    }
}
