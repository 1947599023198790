//! Validates and accepts job submissions.

use std::sync::Arc;

use berth_types::cluster_version::{RELEASE_0_5, REQUESTS_SINCE};
use berth_types::{FinalOutcome, JobId, JobSpec, QueueLimits, RequestId, ValidationError};

use crate::apply::Rejection;
use crate::apply::transition::{Transition, truncate_reason};
use crate::resolve::{is_plain_and_current, renewed_spec, resolves_alike};
use crate::{HoldCause, Job, JobEvent};

/// Maximum number of unfinished jobs up to cluster version 16; bounds a master's memory.
pub const MAX_UNFINISHED: usize = 1_000_000;
/// Additional jobs that later versions accept, so that a million can be pending while a large cluster is full.
const RUNNING_HEADROOM: usize = 200_000;

impl Transition<'_> {
    pub(in crate::apply) fn max_unfinished(&self) -> usize {
        if self.state.cluster_version >= REQUESTS_SINCE {
            MAX_UNFINISHED + RUNNING_HEADROOM
        } else {
            MAX_UNFINISHED
        }
    }

    /// Accepts a job. Returns its id, and whether the submission is a duplicate.
    pub(in crate::apply) fn submit_job(
        &mut self,
        key: u128,
        hash: u128,
        spec: &Arc<JobSpec>,
    ) -> Result<(JobId, bool), Rejection> {
        if let Some(job) = self.look_up_key(key, hash)? {
            return Ok((job, true));
        }
        let mut errors = spec.validate_for_version(self.state.cluster_version);
        let mut pods = spec.pods.iter().flat_map(|pods| &pods.members);
        if let Some(job) = pods.find_map(|pod| self.state.pods.get(&pod.uid)) {
            let problem = format!("job {job} has one of them");
            errors.push(ValidationError::new("pods", problem, "wait for its end"));
        }
        if !errors.is_empty() {
            return Err(Rejection::BadSpec(errors));
        }
        if self.state.jobs.len() >= self.max_unfinished() {
            return Err(Rejection::QueueFull(self.max_unfinished()));
        }
        self.check_submit_limits([spec])?;
        self.check_script_chunks(spec)?;
        self.check_dependencies(&spec.starts.after)?;

        let id = JobId(self.state.next_job.max(1));
        self.remember_key(key, hash, id);
        self.create_job(id, key, spec);
        Ok((id, false))
    }

    /// Enforces limits on submitted jobs. This happens here because the leader cannot count uncommitted submissions.
    pub(super) fn check_submit_limits<'s>(
        &self,
        specs: impl IntoIterator<Item = &'s Arc<JobSpec>>,
    ) -> Result<(), Rejection> {
        match self.state.submission_error(specs) {
            Some(error) => Err(Rejection::TooManySubmitted(Box::new(error))),
            None => Ok(()),
        }
    }

    /// Checks that the script chunks that the leader omitted as duplicates are still stored. The last job that used one
    /// may have ended since.
    pub(super) fn check_script_chunks(&self, spec: &JobSpec) -> Result<(), Rejection> {
        if let Some(batch) = &spec.batch
            && !self.state.script_chunks.has_all(&batch.payload)
        {
            return Err(Rejection::ScriptChunkGone);
        }
        Ok(())
    }

    /// True if a submitted spec must be resolved again, since its queue may have changed after the leader resolved it.
    fn may_be_outdated(&self, spec: &JobSpec) -> bool {
        let is_resolved = spec.requested.is_some() || self.state.teams.is_active();
        let inherits_from_queue = self
            .state
            .limits_for(spec)
            .is_some_and(|(_, limits)| !resolves_alike(limits, &QueueLimits::default()));
        if inherits_from_queue {
            is_resolved || self.state.keeps_requests()
        } else {
            // The queue contributes nothing now, but it may have when the spec was resolved.
            is_resolved && !is_plain_and_current(self.state, spec)
        }
    }

    /// Creates a job from a fully validated spec. `id` must be the next free id.
    pub(super) fn create_job(&mut self, id: JobId, key: u128, spec: &Arc<JobSpec>) {
        self.state.next_job = spec.next_free_id(id).0;
        let mut job = Job::new(id, self.with_admission_needs(spec), self.now());
        if self.state.cluster_version >= RELEASE_0_5 {
            job.request_id = Some(RequestId::from_key(key));
        }
        let was_moved = false;
        if self.may_be_outdated(spec)
            && let Some(renewed) = renewed_spec(self.state, &job, &job.spec, was_moved)
        {
            job.spec = Arc::new(renewed);
        }
        if let Some(batch) = &spec.batch
            && !batch.payload.0.is_empty()
        {
            job.batch.get_or_insert_default().payload =
                Some(self.state.script_chunks.store(&batch.payload));
        }
        self.inherit_checkpoints(&mut job);
        self.state.share_spec(&mut job);
        job.array = self.new_array_status(&job);
        self.init_service(&mut job);
        job.not_before_ms = spec.starts.begin_ms;

        let waits_for = self.dependencies_of(spec);
        let is_ready = waits_for.is_empty() && !spec.starts.held && job.is_pending();
        self.state.teams.on_submitted(id);
        self.state.index_job(&job);
        // `concat` allocates once, where `format!` would grow the text several times.
        let (label, name) = (job.label(), job.spec.name.as_str());
        let (user, queue) = (spec.user.as_str(), spec.queue.as_str());
        let text = [
            "job ",
            label.as_str(),
            " `",
            name,
            "` was submitted by ",
            user,
            " to queue ",
            queue,
        ]
        .concat();
        self.state.jobs.insert(id, Arc::new(job));
        self.event("job.submitted", Some(id), None, text);

        // Fast path: most jobs are ready, and each step below looks the job up in the tree of all jobs.
        if is_ready {
            return self.state.add_pending(id);
        }
        self.state.set_waits_for(id, waits_for);
        if spec.unpinned_image().is_some() {
            self.job_event(JobEvent::Importing.name(), id, "waits for its image");
        }
        if spec.starts.held {
            self.hold_and_notify(id, HoldCause::User, "held since it was submitted");
        }
        self.update_eligibility(id);
    }

    /// Rejects a `start_now` job that could not start.
    pub(in crate::apply) fn reject_job(
        &mut self,
        job: JobId,
        reason: &str,
    ) -> Result<(), Rejection> {
        let record = self.require_job(job)?;
        let never_started = record.epoch.0 == 0 && record.is_pending();
        if !record.spec.start_now || !never_started {
            return Err(Rejection::NotRejectable(job));
        }
        self.finish_job(job, FinalOutcome::Rejected, truncate_reason(reason));
        Ok(())
    }
}
