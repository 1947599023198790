//! A job does not start while an equal one waits whose user has had less, and would hold fewer GPUs even with all that the plan gives them.
//!
//! The exceptions are backfill, and an expedited job of a user who has had no more than the average of those who wait.

use std::collections::BTreeMap;

use berth_planner::{Plan, View};
use berth_state::{COUNTED_MS, Job, held_milligpu, milligpu_of};
use berth_types::JobState;

use super::{Checked, are_alike, is_left_waiting, same_lane, starts};

pub(super) fn check(view: &View, plan: &Plan) -> Checked {
    let state = &view.state;
    // Evictions and bundles of several jobs change what users hold in the middle of a round.
    if plan
        .bundles
        .iter()
        .any(|bundle| !bundle.evictions.is_empty() || bundle.starts.len() > 1)
    {
        return Ok(());
    }
    for (job, start) in starts(view, plan) {
        if job.replica.is_some()
            || start.beside.is_some()
            || plan.backfilled_by_prediction.contains(&job.id)
            || plan.expedited.contains_key(&job.id) && is_within_share(view, job)
            || state.is_overdue(job, view.now_ms)
            || !state.has_fair_share(state.queue_name(&job.spec))
        {
            continue;
        }
        let lines = state
            .lines
            .iter()
            .filter(|(asked, _)| asked.spec().user != job.spec.user);
        for other in lines.filter_map(|(_, line)| state.job(line.get_min()?.job)) {
            let lasts = |job: &Job| (job.spec.time_limit_ms, job.spec.grace_ms);
            // Otherwise the job may be backfill.
            let is_as_short = job.spec.expected_ms == 0
                && (job.spec.time_limit_ms == 0 || lasts(job) == lasts(other));
            let may_be_held = other.id > job.id
                && state
                    .passed
                    .range(job.pending_key()..other.pending_key())
                    .any(|key| state.is_overdue(&state.jobs[&key.job], view.now_ms));
            if is_as_short
                && !may_be_held
                // It was offered the placement first.
                && !plan.declined.contains(&other.id)
                && are_alike(view, job, other)
                && is_left_waiting(view, plan, other)
                && usage(view, plan, other).1 < usage(view, plan, job).0 && !may_be_above_share(view, other)
            {
                return Err(format!(
                    "FAIR_SHARE: job {} of {} starts before job {} of {}, who has had less",
                    job.id, job.spec.user, other.id, other.spec.user
                ));
            }
        }
    }
    Ok(())
}

/// True if a user who has had less has a job that was submitted 24 maximum delays ago.
pub(super) fn may_be_above_share(view: &View, job: &Job) -> bool {
    let (state, past) = (&view.state, past_usage_of_waiting_users(view, job));
    let mut waiting = state.pending.iter().map(|key| &state.jobs[&key.job]);
    !state.has_strict_fair_share(&job.spec)
        && waiting.any(|other| {
            view.now_ms.saturating_sub(other.submitted_ms) / 24 >= state.max_delay_ms(job)
                && same_lane(view, job, other)
                && past.get(&other.spec.user) < past.get(&job.spec.user)
        })
}

/// In a job's lane.
fn past_usage_of_waiting_users<'v>(view: &'v View, job: &Job) -> BTreeMap<&'v String, u128> {
    let (state, now_ms) = (&view.state, view.now_ms);
    let queue = state.queue_name(&job.spec);
    let mut past = BTreeMap::new();
    for line in state.lines.values() {
        let mut jobs = line.iter().map(|key| &state.jobs[&key.job]);
        if let Some(other) = jobs
            .find(|other| other.not_before_ms <= now_ms)
            .filter(|other| same_lane(view, job, other))
        {
            past.insert(
                &other.spec.user,
                u128::from(state.past_usage(queue, &other.spec.user, now_ms)),
            );
        }
    }
    for other in state
        .active_jobs()
        .filter(|other| state.queue_name(&other.spec) == queue)
    {
        if let Some((sum, attempt)) = past.get_mut(&other.spec.user).zip(other.attempt.as_ref()) {
            let ran_ms = now_ms.saturating_sub(attempt.started_ms).min(COUNTED_MS);
            *sum += u128::from(held_milligpu(other).saturating_sub(other.lent_milligpu()))
                * u128::from(ran_ms);
        }
    }
    past
}

fn is_within_share(view: &View, job: &Job) -> bool {
    let past = past_usage_of_waiting_users(view, job);
    !view.state.has_strict_fair_share(&job.spec)
        && past
            .get(&job.spec.user)
            .is_some_and(|own| own * past.len() as u128 <= past.values().sum())
}

/// The least and the most that a job's user may count for during the plan, in thousandths of GPUs.
fn usage(view: &View, plan: &Plan, job: &Job) -> (u64, u64) {
    let state = &view.state;
    let is_own = |other: &Job| {
        other.spec.user == job.spec.user && state.queue_of(&other.spec) == state.queue_of(&job.spec)
    };
    let past =
        state.past_usage(state.queue_name(&job.spec), &job.spec.user, view.now_ms) / COUNTED_MS;
    let (mut least, mut most) = (past, past + 1);
    for other in state
        .active
        .iter()
        .map(|id| &state.jobs[id])
        .filter(|other| is_own(other))
    {
        let ran_ms = other
            .attempt
            .as_ref()
            .map_or(0, |attempt| view.now_ms.saturating_sub(attempt.started_ms));
        let held = held_milligpu(other);
        most += held + held * ran_ms / COUNTED_MS + 2;
        if other.state() == JobState::Running && !other.is_asked_to_save() {
            least += held - other.lent_milligpu();
        }
    }
    let reserved = state
        .reservations
        .values()
        .map(|reservation| (reservation.job, &reservation.placements));
    let coming =
        reserved.chain(starts(view, plan).map(|(_, start)| (start.job, &start.placements)));
    most += coming
        .filter(|(id, _)| is_own(&state.jobs[id]))
        .map(|(_, places)| milligpu_of(places) + 1)
        .sum::<u64>();
    (least, most)
}
