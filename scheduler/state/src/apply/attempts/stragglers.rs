//! What a leader saw of an attempt's pace: told to people; a hang that lasts ends the attempt, and its time is counted as
//! hung from the last progress on.

use berth_types::{AttemptEnd, AttemptPhase, Epoch, JobId, TimeClass};

use crate::apply::{Rejection, transition::Transition, transition::short};
use crate::command::{PaceNote, Straggling};

impl Transition<'_> {
    pub(in crate::apply) fn record_pace(
        &mut self,
        job: JobId,
        epoch: Epoch,
        note: PaceNote,
        text: &str,
    ) -> Result<(), Rejection> {
        let known = self.known_job(job)?;
        let attempt = known.attempt.as_ref().filter(|a| a.epoch == epoch);
        let attempt = attempt.ok_or(Rejection::StaleEpoch { job, epoch })?;
        let started_ms = attempt.started_ms;
        if matches!(attempt.phase, AttemptPhase::Stopping(_)) {
            return Ok(());
        }
        let (kind, verb) = match note {
            PaceNote::Slow => ("job.slow", ""),
            PaceNote::Recovered => ("job.recovered", ""),
            PaceNote::Cured => ("job.cured", ""),
            PaceNote::Hangs => ("job.hangs", "hangs: "),
            PaceNote::Hung => ("job.hung", "has hung for too long: "),
        };
        let reason = short(text);
        self.job_event(kind, job, &format!("{verb}{reason}"));
        if note == PaceNote::Hung {
            let newest = self
                .state
                .jobs
                .get(&job)
                .and_then(|job| job.progress.as_deref().copied());
            if let Some(progress) = newest.filter(|progress| progress.at_ms >= started_ms) {
                self.account(job, |account, now| {
                    account.spend(now, progress.at_ms, TimeClass::Hung)
                });
            }
            self.stop(job, AttemptEnd::Hung { reason });
            self.review(job);
        }
        Ok(())
    }

    /// Part of what looked like work was waiting for slow ranks.
    pub(in crate::apply) fn record_straggling(
        &mut self,
        job: JobId,
        waited: Straggling,
    ) -> Result<(), Rejection> {
        let Straggling {
            epoch,
            since_ms,
            lost_ms,
        } = waited;
        let attempt = self.known_job(job)?.attempt.as_ref();
        if attempt.is_none_or(|attempt| attempt.epoch != epoch) {
            return Err(Rejection::StaleEpoch { job, epoch });
        }
        self.account(job, |account, now| account.straggle(now, since_ms, lost_ms));
        Ok(())
    }
}
