//! The goodput ledger follows what happens to jobs: whoever changes a job's attempt says so to its account.

use std::sync::Arc;

use berth_types::{AttemptPhase, JobId, Ledger};

use crate::apply::transition::Transition;
use crate::ledger::{Account, Settled};

impl Transition<'_> {
    /// Changes a job's account, if it has one, and books for the cluster what that settles.
    pub(in crate::apply) fn account(
        &mut self,
        id: JobId,
        change: impl FnOnce(&mut Account, u64) -> Vec<Settled>,
    ) {
        let now = self.now();
        let Some(account) = self.state.accounts.get_mut(&id) else {
            return;
        };
        let settled = change(Arc::make_mut(account), now);
        if let Some(job) = self.state.jobs.get(&id) {
            let (queue, user) = (&job.spec.queue, &job.spec.user);
            self.state.hours.book(now, queue, user, &settled);
        }
    }

    /// An attempt was placed: its time is accounted for from now on.
    pub(in crate::apply) fn open_account(&mut self, id: JobId) {
        let Some(attempt) = self
            .state
            .jobs
            .get(&id)
            .and_then(|job| job.attempt.as_ref())
        else {
            return;
        };
        let (milligpu, step) = (attempt.held_milligpu(), attempt.resumed_step);
        if self.state.keeps_ledger() {
            self.state.accounts.entry(id).or_default();
            self.account(id, |account, now| account.begin(now, milligpu, step));
        }
    }

    /// Every master keeps a ledger now. It begins with what runs.
    pub(in crate::apply) fn open_accounts(&mut self) {
        let active: Vec<JobId> = self.state.active.iter().copied().collect();
        for id in active {
            self.open_account(id);
            let attempt = self
                .state
                .jobs
                .get(&id)
                .and_then(|job| job.attempt.as_ref());
            if attempt.is_some_and(|attempt| attempt.phase != AttemptPhase::Starting) {
                self.account(id, Account::on_running);
            }
        }
    }

    /// The job is over: what its attempts held, and for what.
    pub(in crate::apply) fn close_account(&mut self, id: JobId) -> Option<Ledger> {
        self.account(id, |account, _| account.close());
        let account = self.state.accounts.remove(&id).unwrap_or_default();
        self.state.hours.finished.add(&account.ledger);
        (self.state.keeps_ledger()).then_some(account.ledger)
    }
}
