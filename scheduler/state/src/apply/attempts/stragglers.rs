//! Records the stragglers and hangs that the leader detects, as events. A persistent hang also ends the attempt, and
//! the time since its last progress is accounted as hung.

use berth_types::{AttemptEnd, Epoch, JobId, TimeClass};

use crate::apply::Rejection;
use crate::apply::transition::{Transition, is_stopping, require_attempt, truncate_reason};
use crate::command::{StragglerDelay, StragglerEvent};

impl Transition<'_> {
    pub(in crate::apply) fn record_straggler_event(
        &mut self,
        job: JobId,
        epoch: Epoch,
        event: StragglerEvent,
        text: &str,
    ) -> Result<(), Rejection> {
        let record = self.require_job(job)?;
        let attempt = require_attempt(record, epoch)?;
        if is_stopping(attempt) {
            return Ok(());
        }
        let started_ms = attempt.started_ms;
        let progress_ms = record.progress.as_ref().map(|progress| progress.at_ms);

        let (kind, prefix) = match event {
            StragglerEvent::Slow => ("job.slow", ""),
            StragglerEvent::Recovered => ("job.recovered", ""),
            StragglerEvent::Mitigated => ("job.cured", ""),
            StragglerEvent::Hangs => ("job.hangs", "hangs: "),
            StragglerEvent::Hung => ("job.hung", "has hung for too long: "),
        };
        let reason = truncate_reason(text);
        self.job_event(kind, job, &format!("{prefix}{reason}"));

        if event == StragglerEvent::Hung {
            // Older progress belongs to an earlier attempt.
            if let Some(progress_ms) = progress_ms
                && progress_ms >= started_ms
            {
                self.update_account(job, |account, now| {
                    account.reclassify(now, progress_ms, TimeClass::Hung)
                });
            }
            self.stop_attempt(job, AttemptEnd::Hung { reason });
            self.advance_attempt(job);
        }
        Ok(())
    }

    /// Reclassifies productive time as time spent waiting for stragglers.
    pub(in crate::apply) fn record_straggling(
        &mut self,
        job: JobId,
        delay: StragglerDelay,
    ) -> Result<(), Rejection> {
        require_attempt(self.require_job(job)?, delay.epoch)?;
        self.update_account(job, |account, now| {
            account.on_straggling(now, delay.since_ms, delay.lost_ms)
        });
        Ok(())
    }
}
