//! No start delays a job of its queue that has a higher priority, or is overdue and earlier.
//!
//! The first such job must fit no later by the time limits than it did without the start. Each of them must still fit, and keep its part of the
//! queue's limit, if the start never ends.
//!
//! Where predictions count, that holds only for the first overdue job, and not during its window. The window must be in the log.

use berth_planner::{Capacity, Leeway, Plan, View, held, kept_size};
use berth_state::{BackfillPhase, Job, Start, milligpu_of};
use berth_types::{AttemptPhase, TaskPlacement};

use super::{Checked, fits, is_left_waiting, limit, same_lane, starts};

/// Most waiting jobs that are tried for each start.
const MAX_TRIED: usize = 8;
/// The longest window, in maximum delays, as `docs/operate/priorities.md` states it.
const MAX_WINDOW_DELAYS: u64 = 36;
const NEVER: u64 = u64::MAX;

/// Places that are held, and when they are free at the latest.
type Held<'a> = (u64, &'a Job, Vec<TaskPlacement>);

pub(super) fn check(view: &View, plan: &Plan) -> Checked {
    for (job, start) in starts(view, plan) {
        let passed = passed_by(view, job);
        let first_overdue =
            passed.partition_point(|waiting| waiting.spec.priority > job.spec.priority);
        for (at, waiting) in passed.into_iter().enumerate().take(MAX_TRIED) {
            if at >= first_overdue && may_be_delayed(view, plan, waiting, at == first_overdue) {
                continue;
            }
            if !is_left_waiting(view, plan, waiting) || kept_size(view, waiting).is_some() {
                continue;
            }
            let [without, with] = soonest(view, plan, (job, start), waiting);
            let is_endless = job.spec.time_limit_ms == 0;
            let has_room = |queue: &berth_state::Queue| {
                queue.held_milligpu() + planned(plan) + waiting.spec.min_milligpu()
                    <= queue.rules.limit_milligpu
            };
            let is_first = at == 0
                && view
                    .state
                    .queues
                    .get(view.state.queue_name(&job.spec))
                    .is_none_or(has_room);
            let takes_limit =
                milligpu_of(&start.placements) + waiting.spec.min_milligpu() > limit(view, job);
            let is_delayed = is_first && with > without
                || is_endless && (takes_limit || with.is_none() && limit(view, job) == NEVER);
            if without.is_some() && is_delayed {
                return Err(format!(
                    "BACKFILL: job {} delays job {} from {without:?} to {with:?}",
                    job.id, waiting.id
                ));
            }
        }
    }
    Ok(())
}

fn may_be_delayed(view: &View, plan: &Plan, overdue: &Job, is_first: bool) -> bool {
    let longest_ms = MAX_WINDOW_DELAYS.saturating_mul(view.state.max_delay_ms(overdue));
    match view.state.backfill_phase(overdue, view.now_ms) {
        BackfillPhase::Strict => false,
        _ if !is_first => true,
        BackfillPhase::Unopened => plan.backfill_windows.contains_key(&overdue.id),
        BackfillPhase::Open | BackfillPhase::Late => overdue
            .delay
            .window
            .as_ref()
            .is_some_and(|window| view.now_ms.saturating_sub(window.opened_ms) < longest_ms),
        BackfillPhase::Closed => false,
    }
}

fn planned(plan: &Plan) -> u64 {
    milligpu_of(
        plan.bundles
            .iter()
            .flat_map(|bundle| &bundle.starts)
            .flat_map(|start| &start.placements),
    )
}

/// The waiting jobs that a job must not delay, in their order.
fn passed_by<'a>(view: &'a View, job: &Job) -> Vec<&'a Job> {
    let state = &view.state;
    let higher = state
        .pending
        .iter()
        .take_while(|key| key.priority.0 > job.spec.priority);
    let equal = state.passed.iter().filter(|key| {
        key.priority.0 == job.spec.priority && key.job < job.id && job.replica.is_none()
    });
    let all = higher
        .chain(equal)
        .filter_map(|key| state.job(key.job))
        .map(|other| &**other);
    let is_overdue = |other: &Job| state.is_overdue(other, view.now_ms);
    let mut passed = Vec::from_iter(all.filter(|other| {
        same_lane(view, other, job)
            && (other.spec.priority > job.spec.priority || is_overdue(other))
    }));
    passed.sort_by_key(|other| (other.pending_key().priority, !is_overdue(other)));
    passed
}

/// When `waiting` fits at the latest, without a start and with it. Jobs without a time limit end last, and that start never.
fn soonest<'a>(
    view: &'a View,
    plan: &'a Plan,
    (job, start): (&'a Job, &Start),
    waiting: &'a Job,
) -> [Option<u64>; 2] {
    let (state, now_ms) = (&view.state, view.now_ms);
    let mut capacity = Capacity::of(state).later();
    let mut all: Vec<Held<'_>> = state
        .active
        .iter()
        .map(|id| &*state.jobs[id])
        .map(|other| (end_ms(other, now_ms), other, held(other)))
        .collect();
    for (id, reservation) in &state.reservations {
        all.push((
            end_from(&state.jobs[id], now_ms),
            &state.jobs[id],
            reservation.placements.clone(),
        ));
    }
    let earlier = plan
        .bundles
        .iter()
        .flat_map(|bundle| &bundle.starts)
        .take_while(|other| other.job != job.id);
    for other in earlier.filter(|other| !state.reservations.contains_key(&other.job)) {
        let record = &state.jobs[&other.job];
        capacity.take(&record.spec.groups, &other.placements, Leeway::ALL);
        all.push((end_from(record, now_ms), record, other.placements.clone()));
    }
    // Nobody can count on the end of a service.
    all.retain(|(end_ms, other, _)| *end_ms < NEVER || other.replica.is_none());
    let without = first_fit(capacity.clone(), &mut all, waiting, now_ms);
    capacity.take(&job.spec.groups, &start.placements, Leeway::ALL);
    all.extend(
        (job.spec.time_limit_ms > 0)
            .then(|| (end_from(job, now_ms), job, start.placements.clone())),
    );
    [without, first_fit(capacity, &mut all, waiting, now_ms)]
}

fn first_fit<'a>(
    mut capacity: Capacity,
    all: &mut [Held<'a>],
    job: &'a Job,
    now_ms: u64,
) -> Option<u64> {
    if fits(&capacity, job) {
        return Some(now_ms);
    }
    all.sort_by_key(|(end_ms, ..)| *end_ms);
    let mut ends = all.chunk_by(|a, b| a.0 == b.0);
    let enough = ends.find(|together| {
        together
            .iter()
            .for_each(|(_, other, places)| capacity.give(&other.spec.groups, places));
        fits(&capacity, job)
    });
    enough.map(|together| together[0].0)
}

fn end_from(job: &Job, start_ms: u64) -> u64 {
    match job.spec.time_limit_ms {
        0 => NEVER,
        limit_ms => start_ms
            .saturating_add(limit_ms)
            .saturating_add(job.spec.grace_ms),
    }
}

fn end_ms(job: &Job, now_ms: u64) -> u64 {
    match &job.attempt {
        Some(attempt) if !matches!(attempt.phase, AttemptPhase::Stopping(_)) => {
            end_from(job, attempt.started_ms + job.uncounted_ms).max(now_ms)
        }
        _ => now_ms + job.spec.grace_ms,
    }
}
