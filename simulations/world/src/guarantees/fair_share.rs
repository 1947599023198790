//! Checks that no job starts while an equal one waits whose user has less usage, even counting everything that the plan
//! gives that user.
//!
//! The exceptions are backfill, and an expedited job whose user's usage is at most the average of the waiting users.

use std::collections::BTreeMap;

use berth_planner::{ClusterSnapshot, Plan};
use berth_state::{Job, USAGE_WINDOW_MS, allocated_milligpu, milligpu_of};
use berth_types::JobState;

use super::{GuaranteeResult, are_interchangeable, is_left_waiting, new_starts, same_team_queue};

pub(super) fn check(view: &ClusterSnapshot, plan: &Plan) -> GuaranteeResult {
    let state = &view.state;
    // Evictions and multi-job bundles change users' allocations in the middle of a round.
    if plan
        .bundles
        .iter()
        .any(|bundle| !bundle.evictions.is_empty() || bundle.starts.len() > 1)
    {
        return Ok(());
    }
    for (job, start) in new_starts(view, plan) {
        if job.replica.is_some()
            || start.shared_with.is_some()
            || plan.backfilled_by_prediction.contains(&job.id)
            || plan.expedited.contains_key(&job.id) && is_within_share(view, job)
            || state.is_overdue(job, view.now_ms)
            || !state.has_fair_share(state.queue_name(&job.spec))
        {
            continue;
        }
        let groups = state
            .request_groups
            .iter()
            .filter(|(request, _)| request.spec().user != job.spec.user);
        for other in groups.filter_map(|(_, group)| state.job(group.get_min()?.job)) {
            let time_limits = |job: &Job| (job.spec.time_limit_ms, job.spec.grace_ms);
            // Otherwise the job may be backfill.
            let is_as_short = job.spec.expected_ms == 0
                && (job.spec.time_limit_ms == 0 || time_limits(job) == time_limits(other));
            let may_be_held = other.id > job.id
                && state
                    .overtaken
                    .range(job.pending_key()..other.pending_key())
                    .any(|key| state.is_overdue(&state.jobs[&key.job], view.now_ms));
            if is_as_short
                && !may_be_held
                // A job that declined the placement had its chance first.
                && !plan.declined.contains(&other.id)
                && are_interchangeable(view, job, other)
                && is_left_waiting(view, plan, other)
                && usage_bounds(view, plan, other).1 < usage_bounds(view, plan, job).0 && !may_be_above_share(view, other)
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

/// Whether a user with less usage has a pending job that was submitted at least 24 maximum delays ago.
pub(super) fn may_be_above_share(view: &ClusterSnapshot, job: &Job) -> bool {
    let state = &view.state;
    let past = past_usage_of_waiting_users(view, job);
    let mut waiting = state.pending.iter().map(|key| &state.jobs[&key.job]);
    !state.has_strict_fair_share(&job.spec)
        && waiting.any(|other| {
            view.now_ms.saturating_sub(other.submitted_ms) / 24 >= state.max_delay_ms(job)
                && same_team_queue(view, job, other)
                && past.get(&other.spec.user) < past.get(&job.spec.user)
        })
}

/// The usage of each user with a pending job in `job`'s team queue.
fn past_usage_of_waiting_users<'v>(
    view: &'v ClusterSnapshot,
    job: &Job,
) -> BTreeMap<&'v String, u128> {
    let state = &view.state;
    let now_ms = view.now_ms;
    let queue = state.queue_name(&job.spec);
    let mut past = BTreeMap::new();
    for group in state.request_groups.values() {
        let mut jobs = group.iter().map(|key| &state.jobs[&key.job]);
        if let Some(other) = jobs
            .find(|other| other.not_before_ms <= now_ms)
            .filter(|other| same_team_queue(view, job, other))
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
            let ran_ms = now_ms
                .saturating_sub(attempt.started_ms)
                .min(USAGE_WINDOW_MS);
            *sum += u128::from(allocated_milligpu(other).saturating_sub(other.borrowed_milligpu()))
                * u128::from(ran_ms);
        }
    }
    past
}

fn is_within_share(view: &ClusterSnapshot, job: &Job) -> bool {
    let past = past_usage_of_waiting_users(view, job);
    !view.state.has_strict_fair_share(&job.spec)
        && past
            .get(&job.spec.user)
            .is_some_and(|user_usage| user_usage * past.len() as u128 <= past.values().sum())
}

/// Lower and upper bounds on the usage of `job`'s user during the plan, in thousandths of a GPU.
fn usage_bounds(view: &ClusterSnapshot, plan: &Plan, job: &Job) -> (u64, u64) {
    let state = &view.state;
    let is_same_user = |other: &Job| {
        other.spec.user == job.spec.user && state.queue_of(&other.spec) == state.queue_of(&job.spec)
    };
    let past = state.past_usage(state.queue_name(&job.spec), &job.spec.user, view.now_ms)
        / USAGE_WINDOW_MS;
    let mut min = past;
    let mut max = past + 1;
    for other in state
        .active
        .iter()
        .map(|id| &state.jobs[id])
        .filter(|other| is_same_user(other))
    {
        let ran_ms = other
            .attempt
            .as_ref()
            .map_or(0, |attempt| view.now_ms.saturating_sub(attempt.started_ms));
        let allocated = allocated_milligpu(other);
        max += allocated + allocated * ran_ms / USAGE_WINDOW_MS + 2;
        if other.state() == JobState::Running && !other.is_checkpoint_requested() {
            min += allocated - other.borrowed_milligpu();
        }
    }
    let nominated = state
        .nominations
        .values()
        .map(|nomination| (nomination.job, &nomination.placements));
    let upcoming =
        nominated.chain(new_starts(view, plan).map(|(_, start)| (start.job, &start.placements)));
    max += upcoming
        .filter(|(id, _)| is_same_user(&state.jobs[id]))
        .map(|(_, placements)| milligpu_of(placements) + 1)
        .sum::<u64>();
    (min, max)
}
