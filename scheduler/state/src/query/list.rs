//! Pages of unfinished jobs. A page resumes at a key, in the smallest index that its filter allows.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{JobFilter, JobId, JobState};
use imbl::OrdSet;

use super::final_state;
use crate::{FinishedJob, Job, PendingKey, State};

/// The number of jobs taken from the planner's order: twice as many as it ranks. The rest follow by priority and
/// arrival.
const HEAD_LEN: usize = 2_000;
const MAX_JOB_ID: JobId = JobId(u64::MAX);

type JobIter<'s> = Box<dyn Iterator<Item = &'s Arc<Job>> + 's>;

/// A superset of the jobs that pass a filter.
enum CandidateSet<'s> {
    All,
    Ids(Vec<JobId>),
    User(&'s OrdSet<JobId>),
    Elements(&'s Job),
    /// Jobs with an attempt, and the kinds that run without one.
    Placed,
}

impl<'s> CandidateSet<'s> {
    /// Returns the smallest candidate set for a filter, and its size.
    fn smallest(state: &'s State, filter: &JobFilter) -> (Self, usize) {
        let none = || (Self::Ids(Vec::new()), 0);
        let by_user = filter.user.as_deref().map(|user| {
            let jobs = state.index.by_user.get(user);
            jobs.map_or_else(none, |jobs| (Self::User(jobs), jobs.len()))
        });
        let by_parent = filter.array.map(|id| match state.job(id) {
            Some(job) if let Some(array) = &job.array => (Self::Elements(job), array.live as usize),
            Some(job) if let Some(service) = &job.service => (
                Self::Ids(service.replicas.iter().copied().collect()),
                service.replicas.len(),
            ),
            _ => none(),
        });
        let placed = state.active.len()
            + state.arrays.len()
            + state.services.len()
            + state.restored.orphans.len();
        let by_state = match () {
            () if matches_state(filter, JobState::Pending) => (Self::All, state.jobs.len()),
            () if filter.states.iter().all(|job_state| job_state.is_final()) => none(),
            () => (Self::Placed, placed),
        };
        let others = by_user.into_iter().chain(by_parent);
        others.fold(
            by_state,
            |best, next| if next.1 < best.1 { next } else { best },
        )
    }

    /// Returns the set's jobs with ids in `from..to`.
    fn jobs(&self, state: &'s State, from: JobId, to: JobId, newest_first: bool) -> JobIter<'s> {
        let job = |id: &JobId| state.job(*id);
        let from_set = |ids: &'s OrdSet<JobId>| {
            in_direction(ids.range(from..to).filter_map(job), newest_first)
        };
        match self {
            _ if from >= to => Box::new(std::iter::empty()),
            Self::All => in_direction(state.jobs.range(from..to).map(|(_, job)| job), newest_first),
            Self::Ids(ids) => {
                let ids = ids
                    .clone()
                    .into_iter()
                    .filter(move |id| (from..to).contains(id));
                in_direction(ids.filter_map(|id| state.job(id)), newest_first)
            }
            Self::User(ids) => from_set(ids),
            Self::Elements(array) => {
                let end = JobId(array.last_element().0.saturating_add(1));
                Self::All.jobs(state, from.max(array.id), to.min(end), newest_first)
            }
            Self::Placed => {
                let few = state
                    .services
                    .values()
                    .flatten()
                    .chain(state.restored.orphans.keys());
                let few = Self::Ids(BTreeSet::from_iter(few.copied()).into_iter().collect());
                let many = merge(
                    from_set(&state.active),
                    from_set(&state.arrays),
                    newest_first,
                );
                merge(many, few.jobs(state, from, to, newest_first), newest_first)
            }
        }
    }
}

fn in_direction<'s>(
    jobs: impl DoubleEndedIterator<Item = &'s Arc<Job>> + 's,
    newest_first: bool,
) -> JobIter<'s> {
    if newest_first {
        Box::new(jobs.rev())
    } else {
        Box::new(jobs)
    }
}

/// The union of two sorted sequences.
fn merge<'s>(left: JobIter<'s>, right: JobIter<'s>, newest_first: bool) -> JobIter<'s> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    Box::new(std::iter::from_fn(move || {
        let heads = left
            .peek()
            .into_iter()
            .chain(right.peek())
            .map(|job| job.id);
        let id = if newest_first {
            heads.max()
        } else {
            heads.min()
        }?;
        let from_right = right.next_if(|job| job.id == id);
        left.next_if(|job| job.id == id).or(from_right)
    }))
}

/// Returns how many jobs [`list_jobs`] visits for all pages together.
pub fn candidate_count(state: &State, filter: &JobFilter) -> usize {
    CandidateSet::smallest(state, filter).1
}

/// Returns up to `limit` matching unfinished jobs with ids below `before`, newest first, and whether there are more.
pub fn list_jobs<'s>(
    state: &'s State,
    filter: &JobFilter,
    before: Option<JobId>,
    limit: usize,
) -> (Vec<&'s Arc<Job>>, bool) {
    let jobs = CandidateSet::smallest(state, filter).0.jobs(
        state,
        JobId(0),
        before.unwrap_or(MAX_JOB_ID),
        true,
    );
    let mut matching = jobs.filter(|job| matches(filter, job));
    let page = matching.by_ref().take(limit).collect();
    (page, matching.next().is_some())
}

/// Where a page of [`list_in_queue_order`] begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobListCursor {
    /// At an index of the planner's order.
    Head(usize),
    /// Among the other jobs that wait for resources.
    Tail(PendingKey),
    /// Among the jobs that do not wait for resources.
    Rest(JobId),
}

/// Returns up to `limit` matching unfinished jobs, and the cursor of the next page. Jobs that wait for resources come
/// first, in the planner's `order`, then the others, oldest first.
pub fn list_in_queue_order<'s>(
    state: &'s State,
    order: impl Iterator<Item = JobId>,
    filter: &JobFilter,
    from: JobListCursor,
    limit: usize,
) -> (Vec<&'s Arc<Job>>, Option<JobListCursor>) {
    let (source, size) = CandidateSet::smallest(state, filter);
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    let needed = limit.saturating_add(1);
    // An array takes the position of its next element.
    let listed = |job: &'s Arc<Job>| match job.element.filter(|_| filter.array.is_none()) {
        Some(element) => state.job(element.array),
        None => Some(job),
    };
    let mut accept = |job: &Job| matches(filter, job) && seen.insert(job.id);
    if !matches!(from, JobListCursor::Rest(_)) {
        let head = order
            .take(HEAD_LEN)
            .enumerate()
            .filter_map(|(index, id)| Some((JobListCursor::Head(index), listed(state.job(id)?)?)));
        found.extend(
            head.filter(|(cursor, job)| accept(job) && from <= *cursor)
                .take(needed),
        );
    }
    if !matches!(from, JobListCursor::Rest(_)) && found.len() < needed {
        // Sorting costs the size of the source. Walking the queue costs the gaps between its jobs.
        let should_sort = size.saturating_mul(size) <= needed.saturating_mul(state.pending.len());
        let job_at = |key: &PendingKey| state.job(key.job);
        let jobs: JobIter<'s> = match from {
            _ if should_sort => source.jobs(state, JobId(0), MAX_JOB_ID, false),
            JobListCursor::Tail(key) => Box::new(state.pending.range(key..).filter_map(job_at)),
            _ => Box::new(state.pending.iter().filter_map(job_at)),
        };
        let tail = jobs.filter_map(listed).filter(|job| accept(job));
        let tail =
            tail.filter_map(|job| Some((JobListCursor::Tail(first_pending_key(state, job)?), job)));
        found.extend(
            tail.filter(|(cursor, _)| from <= *cursor)
                .take(if should_sort { usize::MAX } else { needed }),
        );
        found.sort_by_key(|(cursor, _)| *cursor);
    }
    let first = if let JobListCursor::Rest(id) = from {
        id
    } else {
        JobId(0)
    };
    let rest = source.jobs(state, first, MAX_JOB_ID, false).filter(|job| {
        !job.is_pending() && matches(filter, job) && first_pending_key(state, job).is_none()
    });
    found.extend(
        rest.map(|job| (JobListCursor::Rest(job.id), job))
            .take(needed.saturating_sub(found.len())),
    );
    let next = found.get(limit).map(|(cursor, _)| *cursor);
    (
        found.into_iter().take(limit).map(|(_, job)| job).collect(),
        next,
    )
}

/// The key of a job that waits for resources, or of an array's first element that does.
fn first_pending_key(state: &State, job: &Job) -> Option<PendingKey> {
    let key = |job: &Job| job.is_pending().then(|| job.pending_key());
    match job.array {
        Some(_) => state
            .jobs
            .range(job.id..=job.last_element())
            .filter_map(|(_, job)| key(job))
            .min(),
        None => key(job),
    }
}

/// True if an unfinished job passes the filter.
pub fn matches(filter: &JobFilter, job: &Job) -> bool {
    matches_state(filter, job.state()) && matches_job(filter, job)
}

/// True if a finished job passes the filter, which must ask for finished ones.
pub fn matches_finished(filter: &JobFilter, finished: &FinishedJob) -> bool {
    let state = final_state(finished.outcome);
    let is_requested = filter.finished || filter.states.contains(&state);
    is_requested
        && finished.ended_ms >= filter.ended_since_ms
        && matches_state(filter, state)
        && matches_job(filter, &finished.job)
}

fn matches_state(filter: &JobFilter, state: JobState) -> bool {
    filter.states.is_empty() || filter.states.contains(&state)
}

fn matches_job(filter: &JobFilter, job: &Job) -> bool {
    let passes =
        |expected: &Option<String>, actual: &str| expected.as_ref().is_none_or(|w| w == actual);
    let name = filter.name_prefix.as_ref();
    let id = filter.id_prefix.as_ref();
    let workflow = filter.workflow.as_ref();
    (job.parent() == filter.array || (filter.elements && filter.array.is_none()))
        && workflow.is_none_or(|name| *name == job.spec.starts.workflow)
        && passes(&filter.user, &job.spec.user)
        && (passes(&filter.queue, &job.spec.queue)
            // Each element of an array may start in any of its queues.
|| (job.first_started_ms.is_none() || job.array.is_some())
                && job.spec.queues().any(|queue| passes(&filter.queue, queue)))
        && name.is_none_or(|prefix| job.spec.name.starts_with(prefix))
        && id.is_none_or(|prefix| job.id.to_string().starts_with(prefix))
}
