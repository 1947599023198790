//! Checkers of the scheduling guarantees. They judge a plan by the view that it was made from, in chaos and on traces, and share with
//! the planner only its search for a placement.
//!
//! | file | guarantee |
//! | --- | --- |
//! | `preemption` | who is stopped or resized for whom, and only at a checkpoint unless a priority, a quota or a person demands it |
//! | `backfill` | no start delays a higher priority or, outside its backfill window, the first overdue job |
//! | `delay` | the oldest job that is passed gets its first-come turn |
//! | `fair_share` | of two equal jobs, that of the user who has had far less starts first, unless the other user is within their share |
//! | `teams` | no start passes a limit of a team or a QOS, or a spent budget |
//! | this one | a round that changes nothing does not ask for the next at once |

mod backfill;
mod delay;
mod fair_share;
mod preemption;
mod teams;

use berth_planner::{Capacity, Leeway, Plan, Shapes, View, place};
use berth_state::{Job, Start};

/// What is broken, if anything.
type Checked = Result<(), String>;

/// Checks one plan.
///
/// # Errors
/// With the guarantee that it breaks.
pub fn check(view: &View, plan: &Plan) -> Checked {
    if !view.state.has_guarantees() {
        return Ok(());
    }
    if plan.bundles.is_empty() {
        return progress(view, plan);
    }
    let moved =
        (!plan.moves.is_empty()).then(|| berth_planner::WhatIf::with_moves(view, &plan.moves));
    let view = moved.as_ref().map_or(view, |moved| moved.view());
    plan.bundles
        .iter()
        .try_for_each(|bundle| preemption::check(view, bundle))?;
    teams::check(view, plan)?;
    backfill::check(view, plan)?;
    delay::check(view, plan)?;
    fair_share::check(view, plan)
}

fn progress(view: &View, plan: &Plan) -> Checked {
    let state = &view.state;
    let Some(wake_ms) = plan.wake_ms.filter(|at_ms| *at_ms < view.now_ms + 1_000) else {
        return Ok(());
    };
    let is_timer = state.jobs.values().any(|job| job.not_before_ms == wake_ms)
        || !state.resizable.is_empty()
        || !state.windows.is_empty()
        || state.teams.is_active() && wake_ms == berth_types::Period::Day.around(view.now_ms).end;
    match is_timer && wake_ms > view.now_ms {
        true => Ok(()),
        false => Err(format!(
            "PROGRESS: a round has changed nothing, and wants the next at {wake_ms} ms"
        )),
    }
}

/// The waiting jobs that a plan gives a place that was not reserved for them before.
fn starts<'a>(view: &'a View, plan: &'a Plan) -> impl Iterator<Item = (&'a Job, &'a Start)> {
    let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
    let new = starts.filter(|start| !view.state.reservations.contains_key(&start.job));
    new.filter_map(|start| {
        Some((
            &**view.state.job(start.job).filter(|job| job.is_pending())?,
            start,
        ))
    })
}

/// The jobs that wait before and after a plan, by priority and arrival, and could have started if there had been room.
fn left_waiting<'a>(view: &'a View, plan: &'a Plan) -> impl Iterator<Item = &'a Job> {
    let pending = view
        .state
        .pending
        .iter()
        .filter_map(|key| view.state.job(key.job));
    pending
        .map(|job| &**job)
        .filter(|job| is_left_waiting(view, plan, job))
}

fn is_left_waiting(view: &View, plan: &Plan, job: &Job) -> bool {
    let state = &view.state;
    let has_user_limits = state
        .terms_of(&job.spec)
        .is_some_and(|(_, terms)| terms.user_limit_jobs > 0 || terms.user_limit_milligpu > 0);
    job.not_before_ms <= view.now_ms
        && !(job.spec.start_now && job.epoch.0 == 0)
        && !has_user_limits
        && state.suspension(&job.spec).is_none()
        && state.scopes(&job.spec).all(|(_, limits)| limits.is_empty())
        && teams::lineage(state, job).all(|(_, team)| team.budget.is_none())
        && job.spec.min_milligpu() <= limit(view, job)
        && job.spec.booked(|booking| &booking.reservation).is_empty()
        && state
            .windows
            .values()
            .all(|window| !state.bars(window, &job.spec, view.now_ms))
        && !state.reservations.contains_key(&job.id)
        && plan
            .bundles
            .iter()
            .flat_map(|bundle| &bundle.starts)
            .all(|start| start.job != job.id)
}

/// The limit of a job's queue.
fn limit(view: &View, job: &Job) -> u64 {
    let queue = view.state.queues.get(view.state.queue_name(&job.spec));
    queue.map_or(u64::MAX, |queue| queue.rules.limit_milligpu)
}

fn same_lane(view: &View, one: &Job, other: &Job) -> bool {
    view.state.lane_of(&one.spec) == view.state.lane_of(&other.spec)
}

/// True if two jobs of one queue and priority ask for the same fixed size, so that either fits where the other does.
fn are_alike(view: &View, one: &Job, other: &Job) -> bool {
    one.spec.priority == other.spec.priority
        && berth_state::Request(&one.spec.groups) == berth_state::Request(&other.spec.groups)
        && one
            .spec
            .groups
            .iter()
            .all(|group| group.min_workers == group.max_workers)
        && same_lane(view, one, other)
}

fn fits(capacity: &Capacity, job: &Job) -> bool {
    let mut shapes = Shapes::new();
    let shape = shapes.intern(&job.spec, capacity);
    let shape = shapes.get(shape);
    place(capacity, shape, &shape.least(), Leeway::ALL, &mut 0).is_some()
}
