//! Checks that every eviction has a valid cause, and that one made purely as an optimisation neither loses work nor
//! changes the job's result.

use berth_planner::ClusterSnapshot;
use berth_state::{Eviction, Job, PlanBundle};

use super::{GuaranteeResult, same_team_queue};

pub(super) fn check(view: &ClusterSnapshot, bundle: &PlanBundle) -> GuaranteeResult {
    for eviction in &bundle.evictions {
        if let Some(violation) = view
            .state
            .job(eviction.job)
            .and_then(|victim| eviction_violation(view, bundle, eviction, victim))
        {
            return Err(format!(
                "PREEMPTION: job {} {violation} ({})",
                eviction.job, eviction.reason
            ));
        }
    }
    Ok(())
}

fn eviction_violation(
    view: &ClusterSnapshot,
    bundle: &PlanBundle,
    eviction: &Eviction,
    victim: &Job,
) -> Option<&'static str> {
    let state = &view.state;
    let attempt = victim.attempt.as_ref()?;
    let others = bundle
        .starts
        .iter()
        .filter(|start| start.job != victim.id)
        .filter_map(|start| state.job(start.job));
    let preemptors = Vec::from_iter(others.filter(|job| {
        job.spec
            .pods
            .as_ref()
            .is_none_or(|pods| !pods.never_preempts)
    }));
    if let Some(restart) = bundle.starts.iter().find(|start| start.job == victim.id) {
        let mut nodes = attempt
            .tasks
            .iter()
            .filter_map(|task| state.nodes.get(&task.placement.node));
        let drains = nodes.any(|node| node.drain.is_some());
        if drains || state.next_specs.contains_key(&victim.id) || victim.lacks_workers() {
            return None;
        }
        let can_resize = victim.generation().is_some()
            || view
                .estimates
                .get(&victim.id)
                .is_some_and(|estimate| estimate.is_resize_safe);
        if restart.placements.len() != attempt.size() && !victim.spec.borrow.unwrap_or(can_resize) {
            return Some("is resized although it has not opted in");
        }
        let is_late = |job: &Job| {
            view.now_ms - job.submitted_ms.min(view.now_ms) >= state.delay_left_ms(job, view.now_ms)
        };
        let is_recalled = victim.borrowed_milligpu() > 0
            && preemptors
                .iter()
                .any(|job| has_quota(view, job) && is_late(job));
        let is_outranked = restart.placements.len() == attempt.size()
            && preemptors.iter().any(|job| {
                same_team_queue(view, job, victim) && job.spec.priority > victim.spec.priority
            });
        return optimisation_violation(view, eviction, victim)
            .filter(|_| eviction.keeps.is_empty() && !is_recalled && !is_outranked);
    }
    if bundle.starts.is_empty() {
        return optimisation_violation(view, eviction, victim);
    }
    stop_violation(view, eviction, victim, preemptors)
}

/// Checks a victim that is stopped in favour of other jobs.
fn stop_violation(
    view: &ClusterSnapshot,
    eviction: &Eviction,
    victim: &Job,
    preemptors: Vec<&std::sync::Arc<Job>>,
) -> Option<&'static str> {
    let state = &view.state;
    let attempt = victim.attempt.as_ref()?;
    let min_run_ms = state
        .limits_for(&victim.spec)
        .map_or(0, |(_, limits)| limits.min_run_ms);
    if view.now_ms.saturating_sub(attempt.started_ms) < min_run_ms {
        return Some("is stopped before its minimum run time");
    }
    if state.is_preemptible(&victim.spec) == Some(false) {
        return Some("is stopped although it is not preemptible");
    } else if preemptors
        .iter()
        .any(|job| state.yields_to_class(&victim.spec, &job.spec))
    {
        return None;
    }
    let (same_queue, other_queues): (Vec<_>, Vec<_>) = preemptors
        .into_iter()
        .partition(|job| same_team_queue(view, job, victim));
    let highest = same_queue.iter().map(|job| job.spec.priority).max();
    if highest > Some(victim.spec.priority) || other_queues.iter().any(|job| has_quota(view, job)) {
        None
    } else if highest < Some(victim.spec.priority) {
        Some("is stopped for jobs that may not preempt it")
    } else if state.delay_left_ms(victim, view.now_ms) == 0
        && same_queue
            .iter()
            .all(|job| job.id > victim.id && job.replica.is_none())
    {
        Some("is stopped for later jobs, which have delayed it for as long as they may")
    } else {
        optimisation_violation(view, eviction, victim)
    }
}

/// Checks an eviction made only for speed, which must not cost the victim any work.
fn optimisation_violation(
    view: &ClusterSnapshot,
    eviction: &Eviction,
    victim: &Job,
) -> Option<&'static str> {
    let spec = &victim.spec;
    if spec.runs_once() || spec.pods.is_some() || spec.preemptible == Some(false) {
        Some("is stopped for speed although it must not be")
    } else if victim.replica.is_some() {
        None
    } else {
        let is_stale =
            victim.ignores_checkpoint_requests() && !victim.has_fresh_checkpoint(view.now_ms);
        (!eviction.at_checkpoint || is_stale)
            .then_some("is stopped for speed away from a checkpoint")
    }
}

fn has_quota(view: &ClusterSnapshot, job: &Job) -> bool {
    let queue = view.state.queues.get(view.state.queue_name(&job.spec));
    queue.is_some_and(|queue| (1..=queue.quota.quota_milligpu).contains(&job.spec.min_milligpu()))
        || view
            .state
            .teams
            .tree
            .lineage(job.spec.team())
            .any(|team| (1..=team.quota.values().sum()).contains(&job.spec.min_milligpu()))
}
