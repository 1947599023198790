//! Reads: jobs, nodes and counts as callers see them. Pure functions of the state; who may read when is the replica's.

pub(crate) mod fit;
mod ledger;
mod models;
mod pods;
mod queues;
mod reason;
mod services;
pub(crate) mod short;
mod supplies;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::{
    ArrayView, Element, Isolation, JobFilter, JobId, JobState, JobView, NodeView, Outcome,
};

use crate::health;
use crate::health::Telemetry;
use crate::records::order::element_spec;
use crate::{FinishedJob, Job, Node, State};

pub use fit::can_ever_fit;
pub use ledger::{finished_ledger, job_ledger, report};
pub use models::with_known_models;
pub use pods::pod_work;
pub use queues::{queue_views, windows};
pub use reason::{of_order, of_wait};
pub use services::routes;
pub use supplies::{importers, imports, uploads};

/// An unfinished job. `reason` is what the planner says of one that waits: its code and its text.
pub fn job_view(state: &State, job: &Job, reason: Option<(&str, &str)>) -> JobView {
    let (reason, reason_text) = reason::of(state, job, reason);
    let orphan = state.orphan_attempt(job);
    let current = job
        .attempt
        .as_deref()
        .into_iter()
        .chain(&orphan)
        .flat_map(|a| a.tasks.iter());
    let past = job.past.iter().flat_map(|p| p.nodes.iter().copied());
    let places = state.places_of(job.id);
    let holders = state.copies_of(job.id).flat_map(|(_, c)| c.holders());
    let copies = (state.speculations_of(job.id)).map(|(_, copy)| copy.task.placement.node);
    let nodes = (current.map(|t| t.placement.node))
        .chain(past)
        .chain(holders)
        .chain(copies);
    let named = nodes.filter_map(|id| Some((id, state.nodes.get(&id)?.spec.name.clone())));
    JobView {
        id: job.id,
        spec: Arc::clone(&job.spec),
        state: job.state(),
        reason,
        reason_text,
        submitted_ms: job.submitted_ms,
        started_ms: job.first_started_ms,
        ended_ms: None,
        outcome: None,
        attempt: (job.attempt.as_deref())
            .map(|a| state.with_results(job.id, a.clone()))
            .or(orphan.clone()),
        past: job.past.clone(),
        restarts: job.restarts,
        checkpoints: job.checkpoints.clone(),
        places,
        progress: job.progress.as_deref().copied(),
        node_names: named.collect(),
        at_stake_ms: None,
        saves_first: false,
        array: array_view(job),
        element: job.element,
        waits_for: job.waits_for.clone(),
        parameters: (job.element).map_or_else(BTreeMap::new, |of| state.parameters_of(of)),
        service: (job.service.as_ref()).map(|own| Box::new(services::view(state, own))),
        lent_milligpu: job.lent_milligpu(),
        replica_of: job.replica.as_ref().map(|of| of.service),
        figures: (job.curves.as_ref()).map_or_else(BTreeMap::new, |curves| curves.newest()),
        expected: None,
        steps: job.steps().cloned().collect(),
        cancelled_by: cancelled_by(job),
        position: None,
    }
}

fn cancelled_by(job: &Job) -> String {
    job.batch
        .as_ref()
        .map(|own| own.cancelled_by.clone())
        .unwrap_or_default()
}

fn array_view(job: &Job) -> Option<ArrayView> {
    let progress = job.array.as_ref()?;
    let [completed, failed, cancelled, timed_out] = progress.ended;
    Some(ArrayView {
        pending: progress.left + progress.live.saturating_sub(progress.placed),
        running: progress.placed,
        completed,
        failed,
        cancelled,
        timed_out,
        limit: progress.limit,
        jobs: progress.next,
        skipped: progress.skipped.clone(),
    })
}

/// The element that an array waits with, unless something keeps the array as a whole.
pub fn next_element<'a>(state: &'a State, array: &Job) -> Option<&'a Arc<Job>> {
    array.array.as_ref().filter(|_| array.hold.is_none())?;
    let elements = state.jobs.range(array.element_at(0)..=array.last_element());
    let mut waiting = elements
        .map(|(_, job)| job)
        .filter(|job| job.attempt.is_none());
    let first = waiting.next()?;
    // One that is held does not speak for the others.
    let free = [first]
        .into_iter()
        .chain(waiting)
        .find(|job| job.hold.is_none());
    free.or(Some(first))
}

/// An element that has yet to become a job.
pub fn element_to_come(state: &State, id: JobId) -> Option<JobView> {
    let (array, position) = state.array_of(id).filter(|_| state.is_to_come(id))?;
    let elements = array.spec.array.as_ref()?;
    let index = elements.indices.at(position)?;
    let before = (
        "Priority",
        "earlier elements of its array go first".to_owned(),
    );
    let (code, reason) = of_order(state, array)
        .filter(|_| next_element(state, array).is_none())
        .unwrap_or(before);
    Some(JobView {
        id,
        spec: element_spec(&array.spec),
        reason: code.to_owned(),
        reason_text: reason,
        state: JobState::Pending,
        array: None,
        started_ms: None,
        element: Some(Element {
            array: array.id,
            index,
        }),
        waits_for: Vec::new(),
        parameters: elements.values(index),
        ..job_view(state, array, None)
    })
}

/// A job of the history.
pub fn finished_view(finished: &FinishedJob) -> JobView {
    let job = &finished.job;
    JobView {
        id: job.id,
        spec: Arc::clone(&job.spec),
        state: final_state(finished.outcome),
        reason: reason::of_end(finished).to_owned(),
        reason_text: finished.reason.clone(),
        submitted_ms: job.submitted_ms,
        started_ms: job.first_started_ms,
        ended_ms: Some(finished.ended_ms),
        outcome: Some(finished.outcome),
        attempt: None,
        past: job.past.clone(),
        restarts: job.restarts,
        checkpoints: job.checkpoints.clone(),
        places: finished.places.clone(),
        progress: job.progress.as_deref().copied(),
        node_names: finished.node_names.iter().cloned().collect(),
        at_stake_ms: None,
        saves_first: false,
        array: array_view(job),
        element: job.element,
        waits_for: Vec::new(),
        parameters: job.parameters.as_deref().cloned().unwrap_or_default(),
        service: (job.service.as_ref()).map(|own| Box::new(services::outline(own))),
        replica_of: job.replica.as_ref().map(|of| of.service),
        figures: (job.curves.as_ref()).map_or_else(BTreeMap::new, |curves| curves.newest()),
        expected: None,
        lent_milligpu: 0,
        steps: job.steps().cloned().collect(),
        cancelled_by: cancelled_by(job),
        position: None,
    }
}

/// The state in which a finished job is shown.
pub fn final_state(outcome: Outcome) -> JobState {
    match outcome {
        Outcome::Completed => JobState::Completed,
        Outcome::Failed { .. } | Outcome::NodeLost | Outcome::Rejected => JobState::Failed,
        Outcome::Cancelled => JobState::Cancelled,
        Outcome::TimedOut => JobState::TimedOut,
    }
}

/// Unfinished jobs that match, newest first, with ids below `before`: at most `limit`, and whether there may be more.
pub fn list_jobs(
    state: &State,
    filter: &JobFilter,
    before: Option<JobId>,
    limit: usize,
) -> (Vec<Arc<Job>>, bool) {
    let before = before.unwrap_or(JobId(u64::MAX));
    let mut found: Vec<Arc<Job>> = Vec::new();
    // Jobs that run are few among many that wait, so a list of those does not look at the queue.
    let only_active = !filter.states.is_empty()
        && filter.states.iter().all(|s| {
            matches!(
                s,
                JobState::Starting | JobState::Running | JobState::Stopping | JobState::Fencing
            ) || s.is_final()
        });
    // Arrays and services have no attempts of their own.
    let only_active = only_active
        && state.arrays.is_empty()
        && state.served.is_empty()
        && state.restored.orphans.is_empty();
    let mut jobs: Box<dyn Iterator<Item = &Arc<Job>>> = if only_active {
        let active = state.active.range(..before).rev();
        Box::new(active.filter_map(|id| state.jobs.get(id)))
    } else {
        Box::new(state.jobs.range(..before).rev().map(|(_, job)| job))
    };
    let mut matching = jobs.by_ref().filter(|job| matches(filter, job));
    while found.len() < limit {
        match matching.next() {
            Some(job) => found.push(Arc::clone(job)),
            None => return (found, false),
        }
    }
    let more = matching.next().is_some();
    (found, more)
}

/// Unfinished jobs that match, after the first `skip`: those that wait for room in this order, then the others from
/// the oldest on. At most `limit`, and whether there are more.
pub fn list_in_turn(
    state: &State,
    order: impl Iterator<Item = JobId>,
    filter: &JobFilter,
    skip: usize,
    limit: usize,
) -> (Vec<Arc<Job>>, bool) {
    // An array takes the turn of its next element.
    let (mut arrays, mut seen) = (BTreeSet::new(), BTreeSet::new());
    let pending = order.filter_map(|id| {
        let job = state.jobs.get(&id)?;
        match job.element.filter(|_| filter.array.is_none()) {
            Some(of) => state.jobs.get(&of.array).filter(|_| seen.insert(of.array)),
            None => Some(job),
        }
    });
    let mut found: Vec<&Arc<Job>> = Vec::new();
    let wanted = skip.saturating_add(limit).saturating_add(1);
    for job in pending.filter(|job| matches(filter, job)).take(wanted) {
        arrays.extend(job.array.is_some().then_some(job.id));
        found.push(job);
    }
    let others = state.jobs.values();
    let others = others.filter(|job| !job.is_pending() && !arrays.contains(&job.id));
    let left = wanted - found.len();
    found.extend(others.filter(|job| matches(filter, job)).take(left));
    let more = found.len() == wanted;
    (
        found.into_iter().skip(skip).take(limit).cloned().collect(),
        more,
    )
}

/// True if an unfinished job passes the filter.
pub fn matches(filter: &JobFilter, job: &Job) -> bool {
    matches_state(filter, job.state()) && matches_job(filter, job)
}

/// True if a finished job passes the filter, which must ask for finished ones.
pub fn matches_finished(filter: &JobFilter, finished: &FinishedJob) -> bool {
    let state = final_state(finished.outcome);
    let wanted = filter.finished || filter.states.contains(&state);
    wanted && matches_state(filter, state) && matches_job(filter, &finished.job)
}

fn matches_state(filter: &JobFilter, state: JobState) -> bool {
    filter.states.is_empty() || filter.states.contains(&state)
}

fn matches_job(filter: &JobFilter, job: &Job) -> bool {
    let same = |wanted: &Option<String>, is: &str| wanted.as_ref().is_none_or(|w| w == is);
    let name = filter.name_prefix.as_ref();
    let id = filter.id_prefix.as_ref();
    let workflow = filter.workflow.as_ref();
    (job.parent() == filter.array || (filter.elements && filter.array.is_none()))
        && workflow.is_none_or(|name| *name == job.spec.starts.workflow)
        && same(&filter.user, &job.spec.user)
        && (same(&filter.queue, &job.spec.queue)
            || job.first_started_ms.is_none()
                && job.spec.queues().any(|queue| same(&filter.queue, queue)))
        && name.is_none_or(|prefix| job.spec.name.starts_with(prefix))
        && id.is_none_or(|prefix| job.id.to_string().starts_with(prefix))
}

/// Why a node takes no work; empty if it does.
pub fn node_reason(state: &State, node: &Node, connected: bool) -> String {
    let machine = || Some(state.health.get(&node.id)?.machine.why_now(state.time_ms));
    match (node.lost, &node.drain) {
        (true, _) => node.reason.clone(),
        (false, Some(drain)) => drain.reason.clone(),
        (false, None) if node.resting => machine().unwrap_or_default(),
        (false, None) if !connected => node.reason.clone(),
        (false, None) => String::new(),
    }
}

/// A node; `connected` is what the leader knows, and how it isolates tasks is for the leader to add.
pub fn node_view(state: &State, node: &Node, connected: bool, telemetry: &Telemetry) -> NodeView {
    let mut used_milligpu = Vec::from_iter(
        node.gpus
            .iter()
            .map(|gpu| gpu.milligpu.min(berth_types::MILLI)),
    );
    let orphans = node
        .orphans
        .iter()
        .filter_map(|key| state.orphan_task(node.id, *key));
    for share in orphans.flat_map(|task| &task.record.placement.gpus) {
        if let Some(used) = used_milligpu.get_mut(usize::from(share.gpu)) {
            *used = share.milligpu;
        }
    }
    let jobs = node
        .jobs
        .keys()
        .copied()
        .chain(node.orphans.iter().map(|key| key.job));
    NodeView {
        id: node.id,
        spec: Arc::clone(&node.spec),
        state: node.state(),
        reason: node_reason(state, node, connected),
        since_ms: node.since_ms,
        used_milligpu,
        used_millicpu: node.used_millicpu,
        used_mem_bytes: node.used_mem_bytes,
        tasks: u32::try_from(node.tasks() + node.orphans.len()).unwrap_or(u32::MAX),
        jobs: BTreeSet::from_iter(jobs).into_iter().collect(),
        connected,
        isolation: Isolation::default(),
        health: health::views(state, node.id, state.time_ms),
        telemetry: telemetry.get(&node.id).map_or(Vec::new(), |t| t.to_vec()),
    }
}

/// Jobs without a place, with the elements that are no jobs yet.
pub fn waiting(state: &State) -> u64 {
    let services: usize = state.served.values().map(|ids| ids.len()).sum();
    let running = state.active.len() + state.restored.orphans.len();
    (state.jobs.len() - running - state.arrays.len() - services) as u64 + state.index.elements_left
}

/// Number of jobs in each state; finished ones since the cluster's start.
pub fn jobs_by_state(state: &State) -> BTreeMap<JobState, u64> {
    let mut counts = BTreeMap::new();
    let mut add = |state: JobState, count: u64| {
        if count > 0 {
            *counts.entry(state).or_insert(0) += count;
        }
    };
    add(JobState::Pending, waiting(state));
    add(JobState::Running, state.restored.orphans.len() as u64);
    for (active, count) in &state.index.active_by_state {
        add(*active, *count);
    }
    let [completed, failed, cancelled, timed_out] = state.finished_by_class;
    add(JobState::Completed, completed);
    add(JobState::Failed, failed);
    add(JobState::Cancelled, cancelled);
    add(JobState::TimedOut, timed_out);
    counts
}
