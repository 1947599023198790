//! Checks that no start delays a job of the same queue that has a higher priority, or is overdue and was submitted
//! earlier.
//!
//! Judging by time limits, the first such job must fit no later than it would without the start. If the started job has
//! no time limit, every such job must still fit, on the nodes and within the queue's limit.
//!
//! With prediction-based backfill, only the first overdue job is protected, and not during its backfill window. That
//! window must be in the log.

use berth_planner::{
    BackfillMask, ClusterCapacity, ClusterSnapshot, Plan, live_placements, required_size,
};
use berth_state::{BackfillPhase, Job, JobStart, milligpu_of};
use berth_types::{AttemptPhase, TaskPlacement};

use super::{GuaranteeResult, fits, is_left_waiting, new_starts, queue_limit, same_team_queue};

/// Limit on the waiting jobs checked per start.
const MAX_CHECKED_JOBS: usize = 8;
/// The longest backfill window, as a multiple of the maximum delay. See `docs/operate/priorities.md`.
const MAX_WINDOW_DELAYS: u64 = 36;
const NEVER: u64 = u64::MAX;

/// The latest end time of an allocation, its job and its placements.
type TimedAllocation<'a> = (u64, &'a Job, Vec<TaskPlacement>);

pub(super) fn check(view: &ClusterSnapshot, plan: &Plan) -> GuaranteeResult {
    for (job, start) in new_starts(view, plan) {
        let protected = protected_jobs(view, job);
        let first_overdue =
            protected.partition_point(|waiting| waiting.spec.priority > job.spec.priority);
        for (index, waiting) in protected.into_iter().enumerate().take(MAX_CHECKED_JOBS) {
            if index >= first_overdue && may_be_delayed(view, plan, waiting, index == first_overdue)
            {
                continue;
            }
            if !is_left_waiting(view, plan, waiting)
                || required_size(view, waiting).is_some()
                || completes_awaited_gang(view, plan, job, waiting)
            {
                continue;
            }
            let [without, with] = worst_case_starts(view, plan, (job, start), waiting);
            let is_endless = job.spec.time_limit_ms == 0;
            let is_within_limit = |queue: &berth_state::Queue| {
                queue.allocated_milligpu() + planned_milligpu(plan) + waiting.spec.min_milligpu()
                    <= queue.quota.limit_milligpu
            };
            let is_first = index == 0
                && view
                    .state
                    .queues
                    .get(view.state.queue_name(&job.spec))
                    .is_none_or(is_within_limit);
            let exhausts_limit = milligpu_of(&start.placements) + waiting.spec.min_milligpu()
                > queue_limit(view, job);
            let is_delayed = is_first && with > without
                || is_endless
                    && (exhausts_limit || with.is_none() && queue_limit(view, job) == NEVER);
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

/// True if `waiting` waits for a gang of pods that cannot end until `job` has started.
fn completes_awaited_gang(view: &ClusterSnapshot, plan: &Plan, job: &Job, waiting: &Job) -> bool {
    let reservations = plan.reservation.iter().chain(&plan.other_reservations);
    let mut awaited = reservations
        .filter(|reservation| reservation.job == waiting.id)
        .flat_map(|reservation| &reservation.waits_for)
        .filter_map(|id| view.state.job(*id));
    job.spec
        .pods
        .as_ref()
        .is_some_and(|pods| pods.completes_gang)
        && awaited.any(|other| other.spec.user == job.spec.user && other.spec.name == job.spec.name)
}

fn may_be_delayed(view: &ClusterSnapshot, plan: &Plan, overdue: &Job, is_first: bool) -> bool {
    let max_window_ms = MAX_WINDOW_DELAYS.saturating_mul(view.state.max_delay_ms(overdue));
    match view.state.backfill_phase(overdue, view.now_ms) {
        BackfillPhase::Strict => false,
        _ if !is_first => true,
        BackfillPhase::Unopened => plan.backfill_windows.contains_key(&overdue.id),
        BackfillPhase::Open | BackfillPhase::Late => overdue
            .delay
            .window
            .as_ref()
            .is_some_and(|window| view.now_ms.saturating_sub(window.opened_ms) < max_window_ms),
        BackfillPhase::Closed => false,
    }
}

fn planned_milligpu(plan: &Plan) -> u64 {
    milligpu_of(
        plan.bundles
            .iter()
            .flat_map(|bundle| &bundle.starts)
            .flat_map(|start| &start.placements),
    )
}

/// The waiting jobs that `job` must not delay, in queue order.
fn protected_jobs<'a>(view: &'a ClusterSnapshot, job: &Job) -> Vec<&'a Job> {
    let state = &view.state;
    let higher = state
        .pending
        .iter()
        .take_while(|key| key.priority.0 > job.spec.priority);
    let equal = state.overtaken.iter().filter(|key| {
        key.priority.0 == job.spec.priority && key.job < job.id && job.replica.is_none()
    });
    let candidates = higher
        .chain(equal)
        .filter_map(|key| state.job(key.job))
        .map(|other| &**other);
    let is_overdue = |other: &Job| state.is_overdue(other, view.now_ms);
    let mut protected = Vec::from_iter(candidates.filter(|other| {
        same_team_queue(view, other, job)
            && (other.spec.priority > job.spec.priority || is_overdue(other))
    }));
    protected.sort_by_key(|other| (other.pending_key().priority, !is_overdue(other)));
    protected
}

/// The latest time at which `waiting` fits, without `start` and with it. Other jobs without a time limit are assumed to
/// end last; if `job` has none, it never ends.
fn worst_case_starts<'a>(
    view: &'a ClusterSnapshot,
    plan: &'a Plan,
    (job, start): (&'a Job, &JobStart),
    waiting: &'a Job,
) -> [Option<u64>; 2] {
    let state = &view.state;
    let now_ms = view.now_ms;
    let mut capacity = ClusterCapacity::from_state(state).with_future_access();
    let mut allocations: Vec<TimedAllocation<'_>> = state
        .active
        .iter()
        .map(|id| &*state.jobs[id])
        .map(|other| (end_ms(other, now_ms), other, live_placements(other)))
        .collect();
    for (id, nomination) in &state.nominations {
        allocations.push((
            end_from(&state.jobs[id], now_ms),
            &state.jobs[id],
            nomination.placements.clone(),
        ));
    }
    let earlier = plan
        .bundles
        .iter()
        .flat_map(|bundle| &bundle.starts)
        .take_while(|other| other.job != job.id);
    for other in earlier.filter(|other| !state.nominations.contains_key(&other.job)) {
        let record = &state.jobs[&other.job];
        capacity.allocate(&record.spec.groups, &other.placements, BackfillMask::ALL);
        allocations.push((end_from(record, now_ms), record, other.placements.clone()));
    }
    // A service replica cannot be expected to end.
    allocations.retain(|(end_ms, other, _)| *end_ms < NEVER || other.replica.is_none());
    let without = first_fit_ms(capacity.clone(), &mut allocations, waiting, now_ms);
    capacity.allocate(&job.spec.groups, &start.placements, BackfillMask::ALL);
    allocations.extend(
        (job.spec.time_limit_ms > 0)
            .then(|| (end_from(job, now_ms), job, start.placements.clone())),
    );
    [
        without,
        first_fit_ms(capacity, &mut allocations, waiting, now_ms),
    ]
}

fn first_fit_ms<'a>(
    mut capacity: ClusterCapacity,
    allocations: &mut [TimedAllocation<'a>],
    job: &'a Job,
    now_ms: u64,
) -> Option<u64> {
    if fits(&capacity, job) {
        return Some(now_ms);
    }
    allocations.sort_by_key(|(end_ms, ..)| *end_ms);
    let mut ends = allocations.chunk_by(|a, b| a.0 == b.0);
    let enough = ends.find(|batch| {
        batch
            .iter()
            .for_each(|(_, other, placements)| capacity.release(&other.spec.groups, placements));
        fits(&capacity, job)
    });
    enough.map(|batch| batch[0].0)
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
