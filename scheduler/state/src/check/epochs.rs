//! Checks that epochs only grow: the current attempt has the newest, past attempts are older and in order, and no
//! checkpoint is newer.

use super::ViolationReport;
use crate::{MAX_PAST_ATTEMPTS, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, job) in &state.jobs {
        let is_valid_id = *id == job.id && state.was_issued(*id);
        report.expect(is_valid_id, "JOB_ID", || {
            format!("job {id} was never issued")
        });
        let current = job
            .attempt
            .as_ref()
            .map(|a| a.epoch)
            .or(job.is_orphaned().then_some(job.epoch));
        report.expect(
            current.is_none_or(|e| e == job.epoch),
            "EPOCH_CURRENT",
            || format!("job {id} runs epoch {current:?}, newest {}", job.epoch),
        );
        let ordered = job.past.windows(2).all(|p| p[0].epoch < p[1].epoch);
        let are_older = job.past.last().is_none_or(|p| match current {
            Some(current) => p.epoch < current,
            None => p.epoch == job.epoch,
        });
        let bounded = job.past.len() <= MAX_PAST_ATTEMPTS;
        report.expect(ordered && are_older && bounded, "EPOCH_PAST", || {
            format!("past epochs of job {id} are out of order or too many")
        });
        let is_accounted = current.is_some() || job.epoch.0 == 0 || !job.past.is_empty();
        report.expect(is_accounted, "EPOCH_LOST", || {
            format!("epoch {} of job {id} is nowhere", job.epoch)
        });
        let order = |c: &berth_types::CheckpointRecord| (c.epoch, c.step);
        let newest_first = job
            .checkpoints
            .windows(2)
            .all(|c| order(&c[0]) > order(&c[1]));
        let issued = job.checkpoints.iter().all(|c| c.epoch <= job.epoch);
        report.expect(newest_first && issued, "CHECKPOINTS", || {
            format!("checkpoints of job {id} are out of order or of epochs to come")
        });
    }
}
