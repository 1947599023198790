//! What an eviction costs, so that it can be chosen whom it costs least.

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
