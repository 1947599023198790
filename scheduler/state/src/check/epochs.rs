//! Checks that job ids were issued, and that epochs (attempt numbers) only grow: the current attempt has the newest,
//! past attempts are older and in order, and no checkpoint is newer.

use super::{ViolationReport, current_epoch};
use crate::{MAX_PAST_ATTEMPTS, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, job) in &state.jobs {
        let is_valid_id = *id == job.id && state.was_issued(*id);
        report.expect(is_valid_id, "JOB_ID", || {
            format!("job {id} was never issued")
        });
        let current = current_epoch(job);
        let is_newest = current.is_none_or(|epoch| epoch == job.epoch);
        report.expect(is_newest, "EPOCH_CURRENT", || {
            format!("job {id} runs epoch {current:?}, newest {}", job.epoch)
        });

        let ordered = job.past.is_sorted_by(|a, b| a.epoch < b.epoch);
        let are_older = job.past.last().is_none_or(|last| match current {
            Some(current) => last.epoch < current,
            None => last.epoch == job.epoch,
        });
        let bounded = job.past.len() <= MAX_PAST_ATTEMPTS;
        report.expect(ordered && are_older && bounded, "EPOCH_PAST", || {
            format!("past epochs of job {id} are out of order or too many")
        });
        // Epoch 0 means that the job has never started.
        let is_accounted = current.is_some() || job.epoch.0 == 0 || !job.past.is_empty();
        report.expect(is_accounted, "EPOCH_LOST", || {
            format!("epoch {} of job {id} is nowhere", job.epoch)
        });

        let checkpoints = &job.checkpoints;
        let newest_first = checkpoints.is_sorted_by(|a, b| (a.epoch, a.step) > (b.epoch, b.step));
        let issued = checkpoints.iter().all(|record| record.epoch <= job.epoch);
        report.expect(newest_first && issued, "CHECKPOINTS", || {
            format!("checkpoints of job {id} are out of order or of epochs to come")
        });
    }
}
