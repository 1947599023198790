//! Every eviction has a ground, and one that nobody has asked for changes neither the job's work nor its result.

use berth_planner::View;
use berth_state::{Bundle, Eviction, Job};

use super::{Checked, same_lane};

pub(super) fn check(view: &View, bundle: &Bundle) -> Checked {
    for eviction in &bundle.evictions {
        if let Some(what) = view
            .state
            .job(eviction.job)
            .and_then(|victim| fault(view, bundle, eviction, victim))
        {
            return Err(format!(
                "PREEMPTION: job {} {what} ({})",
                eviction.job, eviction.reason
            ));
        }
    }
    Ok(())
}

fn fault(view: &View, bundle: &Bundle, eviction: &Eviction, victim: &Job) -> Option<&'static str> {
    let (state, attempt) = (&view.state, victim.attempt.as_ref()?);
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
        let mut nodes =
            (attempt.tasks.iter()).filter_map(|task| state.nodes.get(&task.placement.node));
        let drains = nodes.any(|node| node.drain.is_some());
        if drains || state.next_specs.contains_key(&victim.id) || victim.is_short() {
            return None;
        }
        let is_known = victim.generation().is_some()
            || view
                .insights
                .get(&victim.id)
                .is_some_and(|insight| insight.resizes);
        if restart.placements.len() != attempt.size() && !victim.spec.borrow.unwrap_or(is_known) {
            return Some("is resized although it has not opted in");
        }
        let is_late = |job: &Job| {
            view.now_ms - job.submitted_ms.min(view.now_ms) >= state.delay_left_ms(job, view.now_ms)
        };
        let is_recalled = victim.lent_milligpu() > 0
            && preemptors
                .iter()
                .any(|job| has_quota(view, job) && is_late(job));
        let is_outranked = restart.placements.len() == attempt.size()
            && preemptors.iter().any(|job| {
                same_lane(view, job, victim) && job.spec.priority > victim.spec.priority
            });
        return loss(view, eviction, victim)
            .filter(|_| eviction.keeps.is_empty() && !is_recalled && !is_outranked);
    }
    if bundle.starts.is_empty() {
        return loss(view, eviction, victim);
    }
    stop_fault(view, eviction, victim, preemptors)
}

/// Of a job that stops for others.
fn stop_fault(
    view: &View,
    eviction: &Eviction,
    victim: &Job,
    preemptors: Vec<&std::sync::Arc<Job>>,
) -> Option<&'static str> {
    let (state, attempt) = (&view.state, victim.attempt.as_ref()?);
    let min_run_ms = state
        .terms_of(&victim.spec)
        .map_or(0, |(_, terms)| terms.min_run_ms);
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
    let (rivals, foreign): (Vec<_>, Vec<_>) = preemptors
        .into_iter()
        .partition(|job| same_lane(view, job, victim));
    let highest = rivals.iter().map(|job| job.spec.priority).max();
    if highest > Some(victim.spec.priority) || foreign.iter().any(|job| has_quota(view, job)) {
        None
    } else if highest < Some(victim.spec.priority) {
        Some("is stopped for jobs that may not preempt it")
    } else if state.delay_left_ms(victim, view.now_ms) == 0
        && rivals
            .iter()
            .all(|job| job.id > victim.id && job.replica.is_none())
    {
        Some("is stopped for later jobs, which have delayed it for as long as they may")
    } else {
        loss(view, eviction, victim)
    }
}

/// What a restart that nobody has asked for would cost.
fn loss(view: &View, eviction: &Eviction, victim: &Job) -> Option<&'static str> {
    let spec = &victim.spec;
    if spec.runs_once() || spec.pods.is_some() || spec.preemptible == Some(false) {
        Some("is stopped for speed although it must not be")
    } else if victim.replica.is_some() {
        None
    } else {
        let is_stale = victim.saves_on_own_schedule() && !victim.has_just_saved(view.now_ms);
        (!eviction.at_checkpoint || is_stale)
            .then_some("is stopped for speed away from a checkpoint")
    }
}

fn has_quota(view: &View, job: &Job) -> bool {
    let queue = view.state.queues.get(view.state.queue_name(&job.spec));
    queue.is_some_and(|queue| (1..=queue.rules.quota_milligpu).contains(&job.spec.min_milligpu()))
        || (view.state.teams.tree.lineage(job.spec.team()))
            .any(|team| (1..=team.quota.values().sum()).contains(&job.spec.min_milligpu()))
}
