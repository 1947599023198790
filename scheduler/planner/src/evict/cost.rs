//! What an eviction costs, so that it can be chosen whom it costs least.

use berth_state::JobKind;
use berth_types::MILLI;

use crate::policy::View;
use berth_state::Job;

/// GPU-milliseconds that evicting a job throws away: the work that no checkpoint has kept, and the start of its next
/// attempt. The [ledger](berth_state::ledger) knows both; of a job without an account the whole attempt counts as lost.
pub fn lost_gpu_ms(victim: &Job, view: &View) -> u64 {
    let Some(attempt) = &victim.attempt else {
        return 0;
    };
    let held = attempt.held_milligpu();
    let account = view.state.accounts.get(&victim.id);
    let unsaved = account.map_or_else(
        || (view.now_ms.saturating_sub(attempt.started_ms)).saturating_mul(held),
        |account| account.unsaved(view.now_ms),
    );
    unsaved.saturating_add(start_ms(victim, view).saturating_mul(held)) / u64::from(MILLI)
}

/// What the start of a job's next attempt takes, as far as that is known.
pub fn start_ms(job: &Job, view: &View) -> u64 {
    let account = view.state.accounts.get(&job.id);
    let told_ms = view.insights.get(&job.id).map_or(0, |i| i.restart_ms);
    account.map_or(0, |account| account.start_ms()).max(told_ms)
}

/// What a change in place is taken to cost a job that has had none.
const USUAL_PAUSE_MS: u64 = 1_000;

/// For how long another number of workers keeps a job from working.
pub fn resize_ms(job: &Job, view: &View) -> u64 {
    let last = view
        .insights
        .get(&job.id)
        .and_then(|insight| insight.change);
    match (job.generation(), last) {
        (Some(own), _) => own.pause_ms.unwrap_or(USUAL_PAUSE_MS),
        (None, Some(change)) => change.ms,
        (None, None) => start_ms(job, view),
    }
}

/// More unsaved work than this is too much to lose, in milliseconds.
const MOST_LOST_MS: u64 = 600_000;

pub(crate) fn has_much_unsaved(job: &Job, view: &View) -> bool {
    let known = view.state.accounts.get(&job.id).zip(job.attempt.as_ref());
    known.is_some_and(|(account, attempt)| {
        account.unsaved(view.now_ms) / attempt.held_milligpu().max(1) > MOST_LOST_MS
    })
}

/// True if stopping a job now would throw too much of its work away. One that has saved is taken to save on request until it has missed one.
pub fn would_lose(job: &Job, view: &View) -> bool {
    if job.attempt.is_none() || !view.state.accounts.contains_key(&job.id) {
        return false;
    }
    let is_told = view
        .insights
        .get(&job.id)
        .is_some_and(|insight| insight.saves);
    let saves = match job.saves_on_own_schedule() {
        true => job.has_just_saved(view.now_ms),
        false => {
            is_told
                || job.generation().is_some()
                || (!job.checkpoints.is_empty() && job.spec.grace_ms > 0)
        }
    };
    let is_fragile = || match job.kind() {
        JobKind::Command | JobKind::Pods => has_much_unsaved(job, view),
        // Slurm never stops a job of its own accord, so scripts are not written to run twice.
        JobKind::Script | JobKind::Allocation => true,
        JobKind::Service => false,
    };
    job.spec.runs_once() || job.resumes_badly() || (!saves && is_fragile())
}
