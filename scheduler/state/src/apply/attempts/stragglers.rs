//! Records the stragglers and hangs that the leader detects, as events. A persistent hang also ends the attempt, and
//! the time since its last progress is accounted as hung.

use berth_types::{AttemptEnd, AttemptPhase, Epoch, JobId, TimeClass};

use crate::apply::{Rejection, transition::Transition, transition::truncate_reason};
use crate::command::{StragglerDelay, StragglerEvent};

impl Transition<'_> {
    pub(in crate::apply) fn record_step_rate(
        &mut self,
        job: JobId,
        epoch: Epoch,
        event: StragglerEvent,
        text: &str,
    ) -> Result<(), Rejection> {
        let record = self.require_job(job)?;
        let attempt = record.attempt.as_ref().filter(|a| a.epoch == epoch);
        let attempt = attempt.ok_or(Rejection::StaleEpoch { job, epoch })?;
        let started_ms = attempt.started_ms;
        if matches!(attempt.phase, AttemptPhase::Stopping(_)) {
            return Ok(());
        }
        let (kind, verb) = match event {
            StragglerEvent::Slow => ("job.slow", ""),
            StragglerEvent::Recovered => ("job.recovered", ""),
            StragglerEvent::Mitigated => ("job.cured", ""),
            StragglerEvent::Hangs => ("job.hangs", "hangs: "),
            StragglerEvent::Hung => ("job.hung", "has hung for too long: "),
        };
        let reason = truncate_reason(text);
        self.job_event(kind, job, &format!("{verb}{reason}"));
        if event == StragglerEvent::Hung {
            let newest = self
                .state
                .jobs
                .get(&job)
                .and_then(|job| job.progress.as_deref().copied());
            if let Some(progress) = newest.filter(|progress| progress.at_ms >= started_ms) {
                self.update_account(job, |account, now| {
                    account.reclassify(now, progress.at_ms, TimeClass::Hung)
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
        straggling: StragglerDelay,
    ) -> Result<(), Rejection> {
        let StragglerDelay {
            epoch,
            since_ms,
            lost_ms,
        } = straggling;
        let attempt = self.require_job(job)?.attempt.as_ref();
        if attempt.is_none_or(|attempt| attempt.epoch != epoch) {
            return Err(Rejection::StaleEpoch { job, epoch });
        }
        self.update_account(job, |account, now| {
            account.on_straggling(now, since_ms, lost_ms)
        });
        Ok(())
    }
}
