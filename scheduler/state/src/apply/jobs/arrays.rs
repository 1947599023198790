//! Expands and cancels job arrays. Elements are materialised as jobs only shortly before they can start, so that
//! waiting elements cost nothing.
//!
//! An element's *index* is the number that the user gave it. Its *position* counts from 0 within the array, and
//! determines its id.

use std::sync::Arc;

use berth_types::array::MAX_READY_ELEMENTS;
use berth_types::unreleased::TEMPLATES_SINCE;
use berth_types::{
    ArrayElement, AttemptEnd, DependencyKind, FinalOutcome, IndexRanges, JobDependency, JobId,
    JobSpec,
};

use crate::apply::attempts::completion::EXIT_REQUEUE;
use crate::apply::attempts::lifecycle::by_user;
use crate::apply::{Rejection, transition::Transition};
use crate::element_spec;
use crate::{ArrayStatus, Job, State};

/// More elements are materialised when fewer than this many are ready.
const REFILL_THRESHOLD: u32 = MAX_READY_ELEMENTS / 2;

impl Transition<'_> {
    /// The initial status of an array; `None` if the job is not one.
    pub(in crate::apply) fn new_array_status(&self, job: &Job) -> Option<Box<ArrayStatus>> {
        let array = job.spec.array.as_ref()?;
        let dependencies = job.spec.starts.after.iter();
        let per_element = dependencies.filter(|after| after.when == DependencyKind::Each);
        let indices = |after: &JobDependency| {
            let other = self.state.job(after.job)?;
            Some((after.job, other.spec.array.as_ref()?.indices.clone()))
        };
        Some(Box::new(ArrayStatus {
            uncreated: array.len(),
            limit: array.limit,
            elementwise_dependencies: per_element.filter_map(indices).collect(),
            follows_v8_rules: self.state.cluster_version >= TEMPLATES_SINCE,
            ..ArrayStatus::default()
        }))
    }

    /// Materialises an array's next elements, as many as may start soon.
    pub(in crate::apply) fn expand_array(&mut self, id: JobId) {
        let Some(array) = self.state.jobs.get(&id).cloned() else {
            return;
        };
        let Some(mut status) = array.array.clone() else {
            return;
        };
        let is_blocked = !array.waits_for.is_empty()
            || array.hold.is_some()
            || array.spec.unpinned_image().is_some();
        if is_blocked || status.uncreated == 0 {
            return;
        }
        // Held elements cannot start, so they do not count as ready. Counting them takes a scan, hence the flag.
        let held = if status.may_have_holds {
            count_held(self.state, &array)
        } else {
            0
        };
        let ready_count = |status: &ArrayStatus| {
            status
                .live
                .saturating_sub(status.placed)
                .saturating_sub(held)
        };
        if ready_count(&status) >= REFILL_THRESHOLD {
            return;
        }
        let Some(spec) = &array.spec.array else {
            return;
        };

        let shared_spec = element_spec(&array.spec);
        let mut created = Vec::new();
        let needs_more = |status: &ArrayStatus| {
            ready_count(status) < MAX_READY_ELEMENTS && status.is_below_limit()
        };
        while status.uncreated > 0 && needs_more(&status) {
            let position = status.next_position;
            status.next_position = status.next_position.saturating_add(1);
            if status.skipped.position(position).is_some() {
                continue;
            }
            let Some(index) = spec.indices.index_at(position) else {
                break;
            };
            let element =
                self.materialise_element(&array, &shared_spec, &mut status, position, index);
            created.push((element, element_dependencies(&status, index)));
        }
        if status.next_position >= spec.len() {
            status.skipped = IndexRanges::default();
        }

        if let Some(array) = self.state.job_mut(id) {
            array.array = Some(status);
        }
        for (element, waits_for) in created {
            self.state.set_waits_for(element, waits_for);
            self.update_eligibility(element);
        }
    }

    /// Creates the job for one element. The caller sets its dependencies.
    fn materialise_element(
        &mut self,
        array: &Job,
        spec: &Arc<JobSpec>,
        status: &mut ArrayStatus,
        position: u32,
        index: u32,
    ) -> JobId {
        status.uncreated -= 1;
        status.live += 1;
        let id = array.element_at(position);
        let mut job = Job::new(id, Arc::clone(spec), array.submitted_ms);
        job.element = Some(ArrayElement {
            array: array.id,
            index,
        });
        job.not_before_ms = array.not_before_ms;
        job.unblocked_ms = array.unblocked_ms;
        job.request_id = array.request_id;
        job.submission_shift_ms = array.submission_shift_ms;
        if status.follows_v8_rules
            && let Some(array_spec) = &array.spec.array
            && !array_spec.axes.is_empty()
        {
            job.parameters = Some(Arc::new(array_spec.parameter_map(index)));
        }
        if let Some(inherits) = &array.spec.checkpoint.inherits
            && let Some(part) = inherits.for_element(index)
        {
            Arc::make_mut(&mut job.spec).checkpoint.inherits = Some(Arc::new(part));
            self.inherit_checkpoints(&mut job);
        }
        self.state.teams.on_submitted(array.id);
        self.state.teams.on_submitted(id);
        self.state.index_job(&job);
        self.state.jobs.insert(id, Arc::new(job));
        id
    }

    /// Materialises an element out of order, because a request addresses it individually. It is held if its array is.
    pub(super) fn materialise_on_demand(&mut self, id: JobId) -> Result<(), Rejection> {
        let (array, _) = self.state.array_of(id).ok_or(Rejection::NoSuchJob(id))?;
        let is_blocked = !array.waits_for.is_empty() || array.spec.unpinned_image().is_some();
        let status = array.array.as_ref();
        if is_blocked || status.is_some_and(|status| !status.is_below_limit()) {
            return Err(Rejection::ElementNotEligible(self.state.label(id)));
        }
        self.force_materialise(id)
    }

    /// Materialises an element regardless of its array's dependencies and limit.
    pub(in crate::apply) fn force_materialise(&mut self, id: JobId) -> Result<(), Rejection> {
        let found = self.state.array_of(id).and_then(|(array, position)| {
            let index = array.spec.array.as_ref()?.indices.index_at(position)?;
            Some((Arc::clone(array), array.array.clone()?, position, index))
        });
        let (array, mut status, position, index) = found.ok_or(Rejection::NoSuchJob(id))?;
        if self.state.jobs.len() >= self.max_unfinished() {
            return Err(Rejection::QueueFull(self.max_unfinished()));
        }

        let spec = element_spec(&array.spec);
        self.materialise_element(&array, &spec, &mut status, position, index);
        let waits_for = element_dependencies(&status, index);
        // `expand_array` must not create this element a second time.
        let mut skipped: Vec<_> = status.skipped.iter().chain([position]).collect();
        skipped.sort_unstable();
        status.skipped = IndexRanges::from_sorted(skipped);
        if let Some(array) = self.state.job_mut(array.id) {
            array.array = Some(status);
        }
        self.state.set_waits_for(id, waits_for);
        if let Some(hold) = array.hold.clone() {
            self.place_hold(id, *hold);
        }
        Ok(())
    }

    /// Updates the array of an element that was just placed.
    pub(in crate::apply) fn on_element_started(&mut self, element: JobId) {
        let now = self.now();
        self.update_parent_array(element, |status| status.placed += 1);
        let member = self.state.jobs.get(&element).and_then(|job| job.element);
        let Some(array) = member.and_then(|member| self.state.job_mut(member.array)) else {
            return;
        };
        if array.first_started_ms.is_none() {
            array.first_started_ms = Some(now);
            let id = array.id;
            self.dependents_due.push(id);
        }
    }

    /// Applies `change` to the status of a job's array. Does nothing for a job that is not an element.
    pub(in crate::apply) fn update_parent_array(
        &mut self,
        job: JobId,
        change: impl FnOnce(&mut ArrayStatus),
    ) {
        let Some(element) = self.state.job(job).and_then(|job| job.element) else {
            return;
        };
        let array = self.state.job_mut(element.array);
        if let Some(status) = array.and_then(|array| array.array.as_mut()) {
            change(status);
            self.arrays_due.insert(element.array);
        }
    }

    /// After elements have started or ended, materialises more or finishes the array.
    pub(in crate::apply) fn advance_array(&mut self, id: JobId) {
        self.stop_after_failures(id);
        self.expand_array(id);
        self.wait_for_restarts(id);

        let Some(job) = self.state.job(id) else {
            return;
        };
        let max_failures = job.spec.array.as_ref().map_or(0, |spec| spec.max_failures);
        let status = job.array.as_ref();
        let Some(status) = status.filter(|status| status.is_finished()) else {
            return;
        };
        let outcome = status.outcome();
        let reason = status.final_reason(&status.failed_indices(), max_failures);
        self.finish_job(id, outcome, reason);
    }

    /// While retrying elements could still reach `max_failures`, makes unstarted elements wait for the first of them.
    fn wait_for_restarts(&mut self, id: JobId) {
        let Some(array) = self.state.jobs.get(&id).cloned() else {
            return;
        };
        let (Some(spec), Some(status)) = (&array.spec.array, &array.array) else {
            return;
        };
        if spec.max_failures == 0 {
            return;
        }
        let has_failed = |job: &Job| {
            job.past.last().is_some_and(
                |past| matches!(past.end, AttemptEnd::Failed { code, .. } if code != EXIT_REQUEUE),
            )
        };
        let retrying = element_ids(self.state, &array, has_failed);
        let may_reach = retrying.len() + status.failures() as usize >= spec.max_failures as usize;
        if retrying.is_empty() || !may_reach {
            return;
        }

        let dependency = JobDependency {
            job: retrying[0],
            when: DependencyKind::Any,
        };
        let is_unstarted = |job: &Job| has_never_started(job) && job.is_pending();
        for element in element_ids(self.state, &array, is_unstarted) {
            self.drop_nomination(element);
            self.state.remove_pending(element);
            self.state.set_waits_for(element, vec![dependency]);
        }
    }

    /// Cancels unstarted elements once `max_failures` is reached. Started ones may finish.
    fn stop_after_failures(&mut self, id: JobId) {
        let Some(array) = self.state.jobs.get(&id).cloned() else {
            return;
        };
        let (Some(spec), Some(status)) = (&array.spec.array, &array.array) else {
            return;
        };
        let has_unplaced = status.uncreated > 0 || status.live > status.placed;
        if spec.max_failures == 0 || status.failures() < spec.max_failures || !has_unplaced {
            return;
        }
        let unstarted = element_ids(self.state, &array, has_never_started);
        if unstarted.is_empty() && status.uncreated == 0 {
            return;
        }

        let text = format!(
            "starts no more elements: {} have failed, and `max_failures` is {}",
            status.failures(),
            spec.max_failures
        );
        self.job_event("job.cancelling", id, &text);
        let mut positions = self.cancel_materialised(&array, "", |position| {
            unstarted.binary_search(&array.element_at(position)).is_ok()
        });
        positions.extend(status.next_position..spec.len());
        self.skip_elements(id, positions);
    }

    /// Cancels all elements.
    pub(in crate::apply) fn cancel_array(&mut self, id: JobId, user: &str) {
        let Some(array) = self.state.jobs.get(&id).cloned() else {
            return;
        };
        let count = array.spec.array.as_ref().map_or(0, |spec| spec.len());
        let next = array
            .array
            .as_ref()
            .map_or(0, |status| status.next_position);
        let text = format!("is being cancelled{}", by_user(user));
        self.job_event("job.cancelling", id, &text);
        let status = self.state.job_mut(id).and_then(|job| job.array.as_mut());
        if let Some(status) = status {
            status.is_cancelled = true;
        }
        let mut positions = self.cancel_materialised(&array, user, |_| true);
        positions.extend(next..count);
        self.skip_elements(id, positions);
        self.arrays_due.insert(id);
    }

    /// Cancels the elements with these indices.
    pub(in crate::apply) fn cancel_elements(
        &mut self,
        id: JobId,
        indices: &IndexRanges,
        user: &str,
    ) -> Result<(), Rejection> {
        let array = Arc::clone(self.require_job(id)?);
        let (Some(spec), Some(status)) = (&array.spec.array, &array.array) else {
            return Err(Rejection::NotAnArray(id));
        };
        let positions = indices
            .iter()
            .filter_map(|index| spec.indices.position(index));
        let mut positions: Vec<u32> = positions.collect();
        if positions.is_empty() {
            return Err(Rejection::NoSuchElement(id, indices.to_string()));
        }
        positions.sort_unstable();

        let text = format!("elements {indices} are being cancelled{}", by_user(user));
        self.job_event("job.cancelling", id, &text);
        let is_unexpanded = |position: &u32| *position >= status.next_position;
        let is_selected = |position: u32| positions.binary_search(&position).is_ok();
        let mut waiting = self.cancel_materialised(&array, user, is_selected);
        waiting.extend(positions.iter().copied().filter(is_unexpanded));
        self.skip_elements(id, waiting);
        self.arrays_due.insert(id);
        Ok(())
    }

    /// Cancels the selected materialised elements. Those that never had an attempt are dematerialised instead, and
    /// their positions are returned.
    fn cancel_materialised(
        &mut self,
        array: &Job,
        user: &str,
        is_selected: impl Fn(u32) -> bool,
    ) -> Vec<u32> {
        let first = array.element_at(0);
        let position = |id: JobId| u32::try_from(id.0 - first.0).unwrap_or(u32::MAX);
        let selected = element_ids(self.state, array, |job| is_selected(position(job.id)));
        let mut waiting = Vec::new();
        for element in selected {
            let job = self.state.job(element);
            let is_unstarted =
                job.is_some_and(|job| has_never_started(job) && job.attempt.is_none());
            // An element materialised on demand is in `skipped` already, so `skip_elements` would not count it.
            let skipped = array.array.as_ref().map(|status| &status.skipped);
            let was_on_demand =
                skipped.is_some_and(|skipped| skipped.position(position(element)).is_some());
            if is_unstarted && !was_on_demand {
                self.dematerialise(element);
                waiting.push(position(element));
            } else {
                // Cannot fail, since the job exists.
                let _ = self.cancel_job(element, user);
            }
        }
        waiting
    }

    /// Removes the job record of an element that never had an attempt.
    fn dematerialise(&mut self, element: JobId) {
        self.drop_nomination(element);
        self.state.remove_pending(element);
        self.update_parent_array(element, |status| {
            status.live = status.live.saturating_sub(1);
            status.uncreated = status.uncreated.saturating_add(1);
        });
        self.state.unindex_job(element);
        self.state.jobs.remove(&element);
        self.prune_checkpoint_copies(element);
    }

    /// Counts unmaterialised elements as cancelled, so that they never become jobs.
    pub(in crate::apply) fn skip_elements(&mut self, id: JobId, positions: Vec<u32>) {
        let Some(array) = self.state.job_mut(id) else {
            return;
        };
        let total = array.spec.array.as_ref().map(|spec| spec.len());
        let Some(status) = &mut array.array else {
            return;
        };
        let is_new = |position: &u32| status.skipped.position(*position).is_none();
        let new: Vec<u32> = positions.into_iter().filter(is_new).collect();
        let count = u32::try_from(new.len()).unwrap_or(u32::MAX);
        if count == 0 {
            return;
        }
        let mut skipped: Vec<u32> = status.skipped.iter().chain(new.iter().copied()).collect();
        skipped.sort_unstable();
        status.uncreated = status.uncreated.saturating_sub(count);
        status.count_ended(FinalOutcome::Cancelled, count);
        if status.uncreated == 0 {
            status.next_position = total.unwrap_or(status.next_position);
            status.skipped = IndexRanges::default();
        } else {
            status.skipped = IndexRanges::from_sorted(skipped);
        }

        debug_assert!(new[0] <= new[new.len() - 1], "positions must be sorted");
        let runs = IndexRanges::from_sorted(new);
        let ids: Vec<(JobId, JobId)> = runs
            .ranges()
            .iter()
            .map(|run| (array.element_at(run.first), array.element_at(run.last)))
            .collect();
        self.state.cancelled_elements = self.state.cancelled_elements.saturating_add(count.into());
        for (first, last) in ids {
            self.state
                .record_outcome(first, last, FinalOutcome::Cancelled);
            let dependents = self.state.dependents.range(first..=last);
            self.dependents_due.extend(dependents.map(|(id, _)| *id));
        }
    }
}

fn has_never_started(job: &Job) -> bool {
    job.epoch.0 == 0
}

/// The ids of an array's materialised elements that match `predicate`, in ascending order.
fn element_ids(state: &State, array: &Job, predicate: impl Fn(&Job) -> bool) -> Vec<JobId> {
    let elements = state.jobs.range(array.element_at(0)..=array.last_element());
    let matching = elements.filter(|(_, job)| predicate(job));
    matching.map(|(id, _)| *id).collect()
}

fn count_held(state: &State, array: &Job) -> u32 {
    let elements = state.jobs.range(array.element_at(0)..=array.last_element());
    let held = elements.filter(|(_, job)| job.hold.is_some() && job.attempt.is_none());
    u32::try_from(held.count()).unwrap_or(u32::MAX)
}

/// The elements of other arrays that element `index` depends on through `each`.
fn element_dependencies(status: &ArrayStatus, index: u32) -> Vec<JobDependency> {
    let dependencies = status
        .elementwise_dependencies
        .iter()
        .filter_map(|(array, indices)| {
            let position = indices.position(index)?;
            // Element ids follow their array's id, as in `Job::element_at`.
            Some(JobDependency {
                job: JobId(array.0.saturating_add(1).saturating_add(position.into())),
                when: DependencyKind::Ok,
            })
        });
    dependencies.collect()
}
