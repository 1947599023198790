//! Of a workflow there are all jobs or none, whoever dies while it is submitted.

use std::collections::BTreeMap;

use berth_state::FinishedJob;

use super::Checked;
use crate::report::Violation;

const PROMISE: &str = "a workflow is accepted whole or not at all";

/// What clients have sent and were told.
#[derive(Debug, Default)]
pub(crate) struct Workflows {
    /// By id: how many jobs it has, and whether it was accepted, if its client has lived to hear that.
    sent: BTreeMap<String, (usize, Option<bool>)>,
}

impl Workflows {
    pub(crate) fn on_sent(&mut self, id: String, jobs: usize) {
        self.sent.insert(id, (jobs, None));
    }

    pub(crate) fn on_answered(&mut self, id: &str, is_accepted: bool) {
        if let Some((_, answer)) = self.sent.get_mut(id) {
            *answer = Some(is_accepted);
        }
    }

    /// When every job is over.
    pub(crate) fn check<'a>(&self, finished: impl Iterator<Item = &'a FinishedJob>) -> Checked {
        let own = finished.filter(|done| done.job.element.is_none());
        self.check_counts(own.map(|done| done.job.spec.starts.workflow.as_str()))
    }

    fn check_counts<'a>(&self, workflow_of_each: impl Iterator<Item = &'a str>) -> Checked {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for id in workflow_of_each {
            *counts.entry(id).or_default() += 1;
        }
        for (id, (jobs, answer)) in &self.sent {
            let count = counts.get(id.as_str()).copied().unwrap_or(0);
            // An earlier try of a call that was refused may have come through.
            let is_kept = count == *jobs || (count == 0 && *answer != Some(true));
            Violation::unless(is_kept, PROMISE, || {
                format!("{id} has {count} of {jobs} jobs; accepted: {answer:?}")
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Workflows;

    #[test]
    fn a_part_of_a_workflow_and_a_lost_one_are_found() {
        let mut known = Workflows::default();
        known.on_sent("w".into(), 2);
        assert!(known.check_counts([].into_iter()).is_ok());
        assert!(known.check_counts(["w", "", "w"].into_iter()).is_ok());
        assert!(known.check_counts(["w"].into_iter()).is_err());
        assert!(known.check_counts(["w"; 4].into_iter()).is_err());
        known.on_answered("w", true);
        assert!(known.check_counts([].into_iter()).is_err());
    }
}
