//! Maintains the goodput ledger, which classifies allocated GPU time as productive, start-up, rework and so on. Every
//! transition that changes an attempt also updates its job's account.

use std::sync::Arc;

use berth_types::{AttemptPhase, GoodputLedger, JobId, JobSpec};

use crate::apply::transition::Transition;
use crate::ledger::{JobAccount, SettledTime};

impl Transition<'_> {
    /// Calls `change` with the job's account, if any, and the current time. `change` returns the time whose class
    /// is now final, which is added to the cluster's hourly totals.
    pub(in crate::apply) fn update_account(
        &mut self,
        id: JobId,
        change: impl FnOnce(&mut JobAccount, u64) -> Vec<SettledTime>,
    ) {
        let now = self.now();
        let Some(account) = self.state.accounts.get_mut(&id) else {
            return;
        };
        let settled = change(Arc::make_mut(account), now);
        if let Some(job) = self.state.jobs.get(&id) {
            let JobSpec { queue, user, .. } = &*job.spec;
            self.state.hours.record(now, queue, user, &settled);
        }
    }

    /// Starts accounting for an attempt that was just placed.
    pub(in crate::apply) fn open_account(&mut self, id: JobId) {
        if self.state.keeps_ledger()
            && let Some(job) = self.state.job(id)
            && let Some(attempt) = &job.attempt
        {
            let milligpu = attempt.allocated_milligpu();
            let step = attempt.resumed_step;
            self.state.accounts.entry(id).or_default();
            self.update_account(id, |account, now| account.begin(now, milligpu, step));
        }
    }

    /// Opens accounts for all active jobs, when a new cluster version enables the ledger.
    pub(in crate::apply) fn open_accounts(&mut self) {
        let active: Vec<JobId> = self.state.active.iter().copied().collect();
        for id in active {
            self.open_account(id);
            let attempt = self.state.job(id).and_then(|job| job.attempt.as_ref());
            if attempt.is_some_and(|attempt| attempt.phase != AttemptPhase::Starting) {
                self.update_account(id, JobAccount::on_running);
            }
        }
    }

    /// Closes a finished job's account, and returns its ledger; `None` if the cluster's version keeps none.
    pub(in crate::apply) fn close_account(&mut self, id: JobId) -> Option<GoodputLedger> {
        self.update_account(id, |account, _| account.close());
        let account = self.state.accounts.remove(&id).unwrap_or_default();
        self.state.hours.finished.add(&account.ledger);
        self.state.keeps_ledger().then_some(account.ledger)
    }
}
