//! Elements of arrays become jobs shortly before there is room for them, so that those that wait cost nothing.

use std::sync::Arc;

use berth_types::array::READY_ELEMENTS;
use berth_types::unreleased::AS_WRITTEN_SINCE;
use berth_types::{AttemptEnd, Dependency, Element, Indices, JobId, JobSpec, Outcome, When};

use crate::apply::attempts::completion::EXIT_REQUEUE;
use crate::apply::attempts::lifecycle::by;
use crate::apply::{Rejection, transition::Transition};
use crate::records::eligibility::element_spec;
use crate::{ArrayProgress, Job};

/// More elements become jobs once so few are ready.
const FEW: u32 = READY_ELEMENTS / 2;

impl Transition<'_> {
    /// A new array's progress.
    pub(in crate::apply) fn begin_array(&self, job: &Job) -> Option<Box<ArrayProgress>> {
        let array = job.spec.array.as_ref()?;
        let each = job
            .spec
            .starts
            .after
            .iter()
            .filter(|d| d.when == When::Each);
        let indices = |d: &Dependency| {
            let other = self.state.jobs.get(&d.job)?;
            Some((d.job, other.spec.array.as_ref()?.indices.clone()))
        };
        Some(Box::new(ArrayProgress {
            left: array.len(),
            limit: array.limit,
            each: each.filter_map(indices).collect(),
            has_values: self.state.cluster_version >= AS_WRITTEN_SINCE,
            ..ArrayProgress::default()
        }))
    }

    /// Makes jobs of an array's next elements, as far as they may start soon.
    pub(in crate::apply) fn unfold(&mut self, id: JobId) {
        let Some(array) = self.state.jobs.get(&id).cloned() else {
            return;
        };
        let Some(mut progress) = array.array.clone() else {
            return;
        };
        let waits = !array.waits_for.is_empty()
            || array.hold.is_some()
            || array.spec.awaited_image().is_some();
        if waits || progress.left == 0 {
            return;
        }
        let held = self.held_elements(&array);
        let ready = |progress: &ArrayProgress| {
            progress
                .live
                .saturating_sub(progress.placed)
                .saturating_sub(held)
        };
        if ready(&progress) >= FEW {
            return;
        }
        let Some(spec) = &array.spec.array else {
            return;
        };
        let of_element = element_spec(&array.spec);
        let mut made = Vec::new();
        let has_room = |progress: &ArrayProgress| {
            ready(progress) < READY_ELEMENTS && progress.is_below_limit()
        };
        while progress.left > 0 && has_room(&progress) {
            let position = progress.next;
            progress.next = progress.next.saturating_add(1);
            if progress.skipped.position(position).is_some() {
                continue;
            }
            let Some(index) = spec.indices.at(position) else {
                break;
            };
            made.push(self.make_element(&array, &of_element, &mut progress, (position, index)));
        }
        if progress.next as usize >= spec.len() as usize {
            progress.skipped = Indices::default();
        }
        if let Some(array) = self.state.job_mut(id) {
            array.array = Some(progress);
        }
        for (element, waits_for) in made {
            self.state.set_waits_for(element, waits_for);
            self.consider(element);
        }
    }

    fn held_elements(&self, array: &Job) -> u32 {
        if !array
            .array
            .as_ref()
            .is_some_and(|progress| progress.has_held)
        {
            return 0;
        }
        let elements = self
            .state
            .jobs
            .range(array.element_at(0)..=array.last_element());
        let held = elements.filter(|(_, job)| job.hold.is_some() && job.attempt.is_none());
        u32::try_from(held.count()).unwrap_or(u32::MAX)
    }

    /// Returns its id, and what it is to wait for.
    fn make_element(
        &mut self,
        array: &Job,
        spec: &Arc<JobSpec>,
        progress: &mut ArrayProgress,
        (position, index): (u32, u32),
    ) -> (JobId, Vec<Dependency>) {
        progress.left -= 1;
        progress.live += 1;
        let id = array.element_at(position);
        let mut job = Job::new(id, Arc::clone(spec), array.submitted_ms);
        job.element = Some(Element {
            array: array.id,
            index,
        });
        job.not_before_ms = array.not_before_ms;
        job.unblocked_ms = array.unblocked_ms;
        let whole = array.spec.array.as_ref();
        let whole = whole.filter(|own| progress.has_values && !own.axes.is_empty());
        job.parameters = whole.map(|own| Arc::new(own.values(index)));
        if let Some(part) = array
            .spec
            .checkpoint
            .inherits
            .as_ref()
            .and_then(|all| all.of_element(index))
        {
            Arc::make_mut(&mut job.spec).checkpoint.inherits = Some(Arc::new(part));
            self.inherit(&mut job);
        }
        self.state.teams.on_submitted(array.id);
        self.state.teams.on_submitted(id);
        self.state.derive_order(&job);
        self.state.jobs.insert(id, Arc::new(job));
        (id, waits_of(progress, index))
    }

    /// Makes a job of an element out of its turn, because somebody wants something of it alone. It is held if its array is.
    pub(super) fn summon(&mut self, id: JobId) -> Result<(), Rejection> {
        let (array, _) = self.state.array_of(id).ok_or(Rejection::NoSuchJob(id))?;
        let waits = !array.waits_for.is_empty() || array.spec.awaited_image().is_some();
        if waits
            || array
                .array
                .as_ref()
                .is_some_and(|progress| !progress.is_below_limit())
        {
            return Err(Rejection::NotItsTurn(self.state.label(id)));
        }
        self.make_out_of_turn(id)
    }

    /// Makes a job of an element, whatever its array waits for.
    pub(in crate::apply) fn make_out_of_turn(&mut self, id: JobId) -> Result<(), Rejection> {
        let found = self.state.array_of(id).and_then(|(array, position)| {
            let index = array.spec.array.as_ref()?.indices.at(position)?;
            Some((Arc::clone(array), array.array.clone()?, position, index))
        });
        let (array, mut progress, position, index) = found.ok_or(Rejection::NoSuchJob(id))?;
        if self.state.jobs.len() >= self.max_unfinished() {
            return Err(Rejection::QueueFull(self.max_unfinished()));
        }
        let spec = element_spec(&array.spec);
        let (_, waits_for) = self.make_element(&array, &spec, &mut progress, (position, index));
        let mut skipped = Vec::from_iter(progress.skipped.iter().chain([position]));
        skipped.sort_unstable();
        progress.skipped = Indices::of_numbers(skipped);
        if let Some(array) = self.state.job_mut(array.id) {
            array.array = Some(progress);
        }
        self.state.set_waits_for(id, waits_for);
        if let Some(hold) = array.hold.clone() {
            self.keep_back(id, *hold);
        }
        Ok(())
    }

    /// An element has a place.
    pub(in crate::apply) fn array_starts(&mut self, element: JobId) {
        let now = self.now();
        self.of_array(element, |progress| progress.placed += 1);
        let of = self.state.jobs.get(&element).and_then(|job| job.element);
        let Some(array) = of.and_then(|of| self.state.job_mut(of.array)) else {
            return;
        };
        if array.first_started_ms.is_none() {
            array.first_started_ms = Some(now);
            let id = array.id;
            self.ended.push(id);
        }
    }

    /// Changes the progress of the array that a job is an element of.
    pub(in crate::apply) fn of_array(
        &mut self,
        job: JobId,
        change: impl FnOnce(&mut ArrayProgress),
    ) {
        let element = self.state.jobs.get(&job).and_then(|job| job.element);
        let Some(element) = element else {
            return;
        };
        let array = self.state.job_mut(element.array);
        if let Some(progress) = array.and_then(|array| array.array.as_mut()) {
            change(progress);
            self.arrays_due.insert(element.array);
        }
    }

    /// Elements of an array have ended or started: others may follow, or it is over.
    pub(in crate::apply) fn review_array(&mut self, id: JobId) {
        self.stop_after_failures(id);
        self.unfold(id);
        self.wait_for_restarts(id);
        let most = self
            .state
            .jobs
            .get(&id)
            .and_then(|job| job.spec.array.as_ref());
        let most = most.map_or(0, |spec| spec.max_failures);
        let progress = self.state.jobs.get(&id).and_then(|job| job.array.as_ref());
        let Some(progress) = progress.filter(|progress| progress.is_over()) else {
            return;
        };
        let (outcome, mut told) = (progress.outcome(), progress.told());
        if (1..=progress.failures()).contains(&most) {
            told += &format!("; `max_failures` is {most}");
        }
        self.finish(id, outcome, told);
    }

    /// While the elements that are being tried again may still reach `max_failures`, new ones wait for the first of them.
    fn wait_for_restarts(&mut self, id: JobId) {
        let Some(array) = self.state.jobs.get(&id).cloned() else {
            return;
        };
        let spec = array
            .spec
            .array
            .as_ref()
            .filter(|spec| spec.max_failures > 0);
        let (Some(spec), Some(progress)) = (spec, &array.array) else {
            return;
        };
        let elements = || {
            self.state
                .jobs
                .range(array.element_at(0)..=array.last_element())
        };
        let has_failed = |job: &Job| {
            (job.past.last()).is_some_and(
                |past| matches!(past.end, AttemptEnd::Failed { code, .. } if code != EXIT_REQUEUE),
            )
        };
        let again: Vec<JobId> = elements()
            .filter(|(_, job)| has_failed(job))
            .map(|(id, _)| *id)
            .collect();
        let may_reach = again.len() + progress.failures() as usize >= spec.max_failures as usize;
        let Some(first) = again.first().filter(|_| may_reach) else {
            return;
        };
        let is_new = |job: &Job| job.epoch.0 == 0 && job.is_pending();
        let new: Vec<JobId> = elements()
            .filter(|(_, job)| is_new(job))
            .map(|(id, _)| *id)
            .collect();
        for element in new {
            self.drop_reservation(element);
            self.state.leave_pending(element);
            let (job, when) = (*first, When::Any);
            self.state
                .set_waits_for(element, vec![Dependency { job, when }]);
        }
    }

    /// With `max_failures`, elements that have never started do not. Those that have may finish.
    fn stop_after_failures(&mut self, id: JobId) {
        let Some(array) = self.state.jobs.get(&id).cloned() else {
            return;
        };
        let (Some(spec), Some(progress)) = (&array.spec.array, &array.array) else {
            return;
        };
        let waits = progress.left > 0 || progress.live > progress.placed;
        if spec.max_failures == 0 || progress.failures() < spec.max_failures || !waits {
            return;
        }
        let first = array.element_at(0);
        let elements = self.state.jobs.range(first..=array.last_element());
        let new = elements.filter(|(_, job)| job.epoch.0 == 0);
        let new = new.map(|(id, _)| u32::try_from(id.0 - first.0).unwrap_or(u32::MAX));
        let new: Vec<u32> = new.collect();
        if new.is_empty() && progress.left == 0 {
            return;
        }
        let text = format!(
            "starts no more elements: {} have failed, and `max_failures` is {}",
            progress.failures(),
            spec.max_failures
        );
        self.job_event("job.cancelling", id, &text);
        let mut positions = self.cancel_live(&array, "", |at| new.binary_search(&at).is_ok());
        positions.extend(progress.next..spec.len());
        self.skip(id, positions);
    }

    /// Cancels all elements.
    pub(in crate::apply) fn cancel_array(&mut self, id: JobId, user: &str) {
        let Some(array) = self.state.jobs.get(&id).cloned() else {
            return;
        };
        let count = array.spec.array.as_ref().map_or(0, |spec| spec.len());
        let next = array.array.as_ref().map_or(0, |progress| progress.next);
        self.job_event(
            "job.cancelling",
            id,
            &format!("is being cancelled{}", by(user)),
        );
        let own = self.state.job_mut(id).and_then(|job| job.array.as_mut());
        if let Some(progress) = own {
            progress.stops = true;
        }
        let mut positions = self.cancel_live(&array, user, |_| true);
        positions.extend(next..count);
        self.skip(id, positions);
        self.arrays_due.insert(id);
    }

    /// Cancels some elements.
    pub(in crate::apply) fn cancel_elements(
        &mut self,
        id: JobId,
        indices: &Indices,
        user: &str,
    ) -> Result<(), Rejection> {
        let array = Arc::clone(self.known_job(id)?);
        let (Some(spec), Some(progress)) = (&array.spec.array, &array.array) else {
            return Err(Rejection::NoArray(id));
        };
        let positions = indices
            .iter()
            .filter_map(|index| spec.indices.position(index));
        let mut positions: Vec<u32> = positions.collect();
        if positions.is_empty() {
            return Err(Rejection::NoSuchElement(id, indices.to_string()));
        }
        positions.sort_unstable();
        let text = format!("elements {indices} are being cancelled{}", by(user));
        self.job_event("job.cancelling", id, &text);
        let to_come = |position: &u32| *position >= progress.next;
        let wanted = |position: u32| positions.binary_search(&position).is_ok();
        let mut waiting = self.cancel_live(&array, user, wanted);
        waiting.extend(positions.iter().copied().filter(to_come));
        self.skip(id, waiting);
        self.arrays_due.insert(id);
        Ok(())
    }

    /// Cancels elements that are jobs. Those that never had an attempt count as if they had yet to become jobs: returns where they
    /// stand.
    fn cancel_live(&mut self, array: &Job, user: &str, wanted: impl Fn(u32) -> bool) -> Vec<u32> {
        let first = array.element_at(0);
        let elements = self.state.jobs.range(first..=array.last_element());
        let position = |id: JobId| u32::try_from(id.0 - first.0).unwrap_or(u32::MAX);
        let live: Vec<JobId> = elements
            .map(|(id, _)| *id)
            .filter(|id| wanted(position(*id)))
            .collect();
        let mut waiting = Vec::new();
        for element in live {
            let is_new = (self.state.jobs.get(&element))
                .is_some_and(|job| job.epoch.0 == 0 && job.attempt.is_none());
            let skipped = array.array.as_ref().map(|progress| &progress.skipped);
            let was_summoned = skipped.is_some_and(|own| own.position(position(element)).is_some());
            if is_new && !was_summoned {
                self.take_back(element);
                waiting.push(position(element));
            } else {
                // It is there, so nothing can be wrong with that.
                let _ = self.cancel_job(element, user);
            }
        }
        waiting
    }

    /// An element that never had an attempt is a job no more.
    fn take_back(&mut self, element: JobId) {
        self.drop_reservation(element);
        self.state.leave_pending(element);
        self.of_array(element, |progress| {
            progress.live = progress.live.saturating_sub(1);
            progress.left = progress.left.saturating_add(1);
        });
        self.state.leave_order(element);
        self.state.jobs.remove(&element);
        self.forget_copies(element);
    }

    /// Elements that are no jobs never will be.
    pub(in crate::apply) fn skip(&mut self, id: JobId, positions: Vec<u32>) {
        let Some(array) = self.state.job_mut(id) else {
            return;
        };
        let all_left = array.spec.array.as_ref().map(|spec| spec.len());
        let Some(progress) = &mut array.array else {
            return;
        };
        let is_new = |position: &u32| progress.skipped.position(*position).is_none();
        let new: Vec<u32> = positions.into_iter().filter(is_new).collect();
        let count = u32::try_from(new.len()).unwrap_or(u32::MAX);
        if count == 0 {
            return;
        }
        let mut skipped: Vec<u32> = progress.skipped.iter().chain(new.iter().copied()).collect();
        skipped.sort_unstable();
        progress.left = progress.left.saturating_sub(count);
        progress.count(Outcome::Cancelled, count);
        if progress.left == 0 {
            progress.next = all_left.unwrap_or(progress.next);
            progress.skipped = Indices::default();
        } else {
            progress.skipped = Indices::of_numbers(skipped);
        }
        let (first, last) = (new.first().copied(), new.last().copied());
        let runs = Indices::of_numbers(new);
        let ids: Vec<(JobId, JobId)> = (runs.ranges().iter())
            .map(|run| (array.element_at(run.first), array.element_at(run.last)))
            .collect();
        debug_assert!(first <= last, "they ascend");
        self.state.never_jobs = self.state.never_jobs.saturating_add(count.into());
        for (first, last) in ids {
            self.state.note_miss(first, last, Outcome::Cancelled);
            let followers = self.state.followers.range(first..=last);
            let followers: Vec<JobId> = followers.map(|(id, _)| *id).collect();
            self.ended.extend(followers);
        }
    }
}

/// The elements that go before this one.
fn waits_of(progress: &ArrayProgress, index: u32) -> Vec<Dependency> {
    let before = progress.each.iter().filter_map(|(array, indices)| {
        let position = indices.position(index)?;
        Some(Dependency {
            job: JobId(array.0.saturating_add(1).saturating_add(position.into())),
            when: When::Ok,
        })
    });
    before.collect()
}
