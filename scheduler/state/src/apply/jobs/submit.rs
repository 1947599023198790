//! Jobs come in.

use std::sync::Arc;

use berth_types::{Fault, JobId, JobSpec, Outcome, QueueTerms};

use crate::apply::transition::short;
use crate::apply::{Rejection, transition::Transition};
use crate::resolve::{is_plain_and_current, renewed, resolves_alike};
use crate::{HoldCause, Job};

/// Most unfinished jobs up to cluster version 16; bounds a master's memory.
pub const MAX_UNFINISHED: usize = 1_000_000;
/// Later versions take so many more, so that a million can wait while a large cluster is full.
const ROOM_FOR_RUNNING: usize = 200_000;

impl Transition<'_> {
    pub(in crate::apply) fn max_unfinished(&self) -> usize {
        match self.state.keeps_requests() {
            true => MAX_UNFINISHED + ROOM_FOR_RUNNING,
            false => MAX_UNFINISHED,
        }
    }

    /// Accepts a job: its id, and whether this very submission had been accepted before.
    pub(in crate::apply) fn submit_job(
        &mut self,
        key: u128,
        hash: u128,
        spec: &Arc<JobSpec>,
    ) -> Result<(JobId, bool), Rejection> {
        if let Some(job) = self.known_key(key, hash)? {
            return Ok((job, true));
        }
        let mut faults = spec.faults_at(self.state.cluster_version);
        let mut pods = spec.pods.iter().flat_map(|pods| &pods.members);
        if let Some(job) = pods.find_map(|pod| self.state.pods.get(&pod.uid)) {
            faults.push(Fault::new(
                "pods",
                format!("job {job} has one of them"),
                "wait for its end",
            ));
        }
        if !faults.is_empty() {
            return Err(Rejection::BadSpec(faults));
        }
        if self.state.jobs.len() >= self.max_unfinished() {
            return Err(Rejection::QueueFull(self.max_unfinished()));
        }
        self.check_submitted([spec])?;
        self.check_pieces(spec)?;
        self.check_dependencies(&spec.starts.after)?;
        let id = JobId(self.state.next_job.max(1));
        self.remember_key(key, hash, id);
        self.accept(id, spec);
        Ok((id, false))
    }

    /// Checked here, since the leader cannot count the submissions that are on their way.
    pub(super) fn check_submitted<'s>(
        &self,
        specs: impl IntoIterator<Item = &'s Arc<JobSpec>>,
    ) -> Result<(), Rejection> {
        let fault = self.state.submission_fault(specs);
        fault.map_or(Ok(()), |fault| {
            Err(Rejection::TooManySubmitted(Box::new(fault)))
        })
    }

    /// The last job with a piece may have ended since the leader left the piece out.
    pub(super) fn check_pieces(&self, spec: &JobSpec) -> Result<(), Rejection> {
        let is_whole = spec
            .batch
            .as_ref()
            .is_none_or(|batch| self.state.pieces.has_all(&batch.parcel));
        is_whole.then_some(()).ok_or(Rejection::PieceGone)
    }

    /// Makes a job, with the next free id, of a spec that has passed every check.
    pub(super) fn accept(&mut self, id: JobId, spec: &Arc<JobSpec>) {
        self.state.next_job = spec.id_behind(id).0;
        let mut job = Job::new(id, self.with_needs(spec), self.now());
        // Its queue may have changed since the leader resolved it.
        let inherits = self
            .state
            .terms_of(spec)
            .is_some_and(|(_, terms)| !resolves_alike(terms, &QueueTerms::default()));
        if (spec.requested.is_some()
            || self.state.teams.is_active()
            || inherits && self.state.keeps_requests())
            && (inherits || !is_plain_and_current(self.state, spec))
            && let Some(renewed) = renewed(self.state, &job, &job.spec, false)
        {
            job.spec = Arc::new(renewed);
        }
        if let Some(batch) = spec.batch.as_ref().filter(|own| !own.parcel.0.is_empty()) {
            job.batch.get_or_insert_default().parcel = Some(self.state.pieces.store(&batch.parcel));
        }
        self.inherit(&mut job);
        self.state.share_spec(&mut job);
        job.array = self.begin_array(&job);
        self.init_service(&mut job);
        job.not_before_ms = spec.starts.begin_ms;
        let waits_for = self.dependencies_of(spec);
        let is_ready = waits_for.is_empty() && !spec.starts.held && job.is_pending();
        self.state.teams.on_submitted(id);
        self.state.derive_order(&job);
        self.state.jobs.insert(id, Arc::new(job));
        let text = format!("was submitted by {} to queue {}", spec.user, spec.queue);
        self.job_event("job.submitted", id, &text);
        // Most jobs are, and each look at the record is a walk through the tree of all jobs.
        if is_ready {
            return self.state.join_pending(id);
        }
        self.state.set_waits_for(id, waits_for);
        if spec.awaited_image().is_some() {
            self.job_event(crate::JobEvent::Importing.name(), id, "waits for its image");
        }
        if spec.starts.held {
            self.hold(id, HoldCause::User, "held since it was submitted");
        }
        self.consider(id);
    }

    /// A job that wanted to start now or never could not.
    pub(in crate::apply) fn reject_job(
        &mut self,
        job: JobId,
        reason: &str,
    ) -> Result<(), Rejection> {
        let record = self.known_job(job)?;
        let never_started = record.epoch.0 == 0 && record.is_pending();
        if !record.spec.start_now || !never_started {
            return Err(Rejection::NotRejectable(job));
        }
        self.finish(job, Outcome::Rejected, short(reason));
        Ok(())
    }

    /// An unfinished job, or what to say about its id.
    pub(in crate::apply) fn known_job(&self, job: JobId) -> Result<&Arc<Job>, Rejection> {
        self.state.jobs.get(&job).ok_or({
            if !self.state.was_issued(job) {
                Rejection::NoSuchJob(job)
            } else {
                Rejection::AlreadyFinished(job)
            }
        })
    }
}
