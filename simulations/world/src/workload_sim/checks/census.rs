//! Checks that every submitted job is pending, running or finished, and that it finishes once and never runs again.

use std::collections::BTreeSet;

use berth_state::apply::ApplyOutput;
use berth_types::JobId;

use super::{EngineSnapshot, InvariantResult};

#[derive(Debug, Default)]
pub(super) struct JobCensus {
    ended: BTreeSet<JobId>,
}

impl JobCensus {
    pub(super) fn on_applied(&mut self, applied: &ApplyOutput) -> InvariantResult {
        for finished in &applied.finished {
            let id = finished.job.id;
            if !self.ended.insert(id) {
                return Err(format!("CENSUS: job {id} has ended for the second time"));
            }
        }
        Ok(())
    }

    pub(super) fn check(&self, engine: &EngineSnapshot<'_>) -> InvariantResult {
        let unfinished = engine.state.jobs.len();
        let arrived = engine.arrived;
        let ended = self.ended.len();
        if unfinished + ended != arrived {
            return Err(format!(
                "CENSUS: {arrived} jobs arrived, {unfinished} are unfinished, {ended} have ended"
            ));
        }
        if ended != engine.finished {
            let counted = engine.finished;
            return Err(format!(
                "CENSUS: {ended} jobs have ended, but {counted} were counted"
            ));
        }
        let active = engine.state.active.iter().copied();
        let waiting = engine.state.pending.iter().map(|key| key.job);
        if let Some(job) = active.chain(waiting).find(|job| self.ended.contains(job)) {
            return Err(format!(
                "CENSUS: job {job} has ended but is still active or pending"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use berth_state::FinishedJob;
    use berth_types::{FinalOutcome, GoodputLedger};

    use super::*;
    use crate::workload_sim::checks::fixtures::{self, State, add_running_job, state};

    fn finishing(job: u64) -> ApplyOutput {
        ApplyOutput {
            finished: vec![FinishedJob {
                seq: job,
                job: fixtures::job(job, 1),
                outcome: FinalOutcome::Completed,
                reason: String::new(),
                ended_ms: 1,
                node_names: Vec::new(),
                ledger: None,
                checkpoint_locations: Vec::new(),
                durable: None,
            }],
            ..ApplyOutput::default()
        }
    }

    fn snapshot(state: &State, arrived: usize, finished: usize) -> EngineSnapshot<'_> {
        EngineSnapshot {
            state,
            arrived,
            finished,
            ledger: GoodputLedger::default(),
            running: Vec::new(),
        }
    }

    #[test]
    fn lost_or_miscounted_job_is_detected() {
        let mut state = state();
        add_running_job(&mut state, 1, &[(1, &[])]);
        let mut census = JobCensus::default();
        census.on_applied(&finishing(2)).unwrap();
        // Two jobs have arrived: job 1 is running, and job 2 has finished.
        assert_eq!(census.check(&snapshot(&state, 2, 1)), Ok(()));
        let lost = census.check(&snapshot(&state, 3, 1)).unwrap_err();
        assert!(lost.contains("3 jobs arrived, 1 are unfinished, 1 have ended"));
        let miscounted = census.check(&snapshot(&state, 2, 2)).unwrap_err();
        assert!(miscounted.contains("2 were counted"));
    }

    #[test]
    fn job_that_ends_twice_is_detected() {
        let mut census = JobCensus::default();
        census.on_applied(&finishing(1)).unwrap();
        let twice = census.on_applied(&finishing(1)).unwrap_err();
        assert!(twice.contains("second time"));
    }

    #[test]
    fn job_that_runs_after_its_end_is_detected() {
        let mut census = JobCensus::default();
        census.on_applied(&finishing(1)).unwrap();
        let mut state = state();
        add_running_job(&mut state, 1, &[(1, &[])]);
        let revived = census.check(&snapshot(&state, 2, 1)).unwrap_err();
        assert!(revived.contains("job 1 has ended but is still active"));
    }
}
