//! Keeps the [resolved](crate::resolve) specs of jobs in step with queues, reservations and nodes.

use std::sync::Arc;

use berth_types::{JobId, JobSpec};

use crate::apply::{CommandResult, transition::Transition};
use crate::query::can_ever_fit;
use crate::{Job, resolve};

impl Transition<'_> {
    /// Records the original requests of the affected jobs, and returns their ids. Call this before changing a queue or
    /// reservation, and `resolve_job` afterwards.
    pub(in crate::apply) fn prepare_to_resolve(
        &mut self,
        is_affected: impl Fn(&JobSpec) -> bool,
    ) -> Vec<JobId> {
        if !self.state.keeps_requests() {
            return Vec::new();
        }
        let ids: Vec<_> = self
            .state
            .jobs
            .values()
            .filter(|job| is_affected(&job.spec))
            .map(|job| job.id)
            .collect();
        ids.iter().for_each(|id| self.record_request(*id));
        ids
    }

    pub(super) fn record_request(&mut self, id: JobId) {
        if let Some(job) = self
            .state
            .job(id)
            .filter(|job| job.spec.requested.is_none() && self.state.keeps_requests())
        {
            let requested = resolve::with_request(self.state, &job.spec).requested;
            self.amend_spec(id, |spec| spec.requested.clone_from(&requested));
        }
    }

    /// Resolves a job's request again. See [`resolve::renewed_spec`].
    pub(in crate::apply) fn resolve_job(&mut self, id: JobId, was_moved: bool) {
        let Some(job) = self
            .state
            .job(id)
            .filter(|job| job.spec.requested.is_some())
            .cloned()
        else {
            return;
        };
        let next = self.state.next_specs.get(&id);
        if let Some(next) =
            next.and_then(|next| resolve::renewed_spec(self.state, &job, next, was_moved))
        {
            self.state.next_specs.insert(id, Arc::new(next));
        }
        if let Some(spec) = resolve::renewed_spec(self.state, &job, &job.spec, was_moved)
            .filter(|spec| *spec != *job.spec)
        {
            self.replace_spec(&job, Arc::new(spec));
        }
        let is_stranded = |job: &&Arc<Job>| {
            let is_waiting = job.attempt.is_none()
                && job.array.is_none()
                && job.service.is_none()
                && !job.is_orphaned();
            is_waiting && job.spec.has_several_queues() && job.is_outside_queue()
        };
        if let Some(job) = self.state.job(id).filter(is_stranded).cloned()
            && let Some(spec) = job
                .spec
                .queues()
                .find_map(|queue| resolve::moved_spec(self.state, &job, queue))
        {
            self.move_job(&job, spec, "has the nodes that it requests");
        }
    }

    /// Resolves the layouts that fitted no nodes again, after a node has joined or changed.
    pub(in crate::apply) fn resize_layouts(&mut self) {
        let groups = self.state.request_groups.iter().filter(|(request, _)| {
            request.has_layout() && can_ever_fit(self.state, request.spec()).is_err()
        });
        let mut ids: Vec<_> = groups
            .flat_map(|(_, group)| group)
            .map(|key| key.job)
            .collect();
        // The order of request groups may differ between binaries.
        ids.sort_unstable();
        for id in ids {
            let array = self.state.job(id).and_then(|job| job.parent());
            array
                .into_iter()
                .chain([id])
                .for_each(|id| self.resolve_job(id, false));
        }
    }

    /// Moves jobs to another of their queues. Skips jobs that are no longer pending, or that the queue no longer
    /// accepts.
    pub(in crate::apply) fn move_jobs(&mut self, moves: &[(JobId, String)]) -> CommandResult {
        for (id, queue) in moves {
            let may_move =
                |job: &&Arc<Job>| job.is_pending() && job.spec.queues().any(|named| named == queue);
            if let Some(job) = self.state.job(*id).filter(may_move).cloned()
                && let Some(spec) = resolve::moved_spec(self.state, &job, queue)
            {
                self.move_job(&job, spec, "has room first");
            }
        }
        CommandResult::Done
    }

    fn move_job(&mut self, job: &Job, mut spec: Arc<JobSpec>, reason: &str) {
        if job.replica.is_some() {
            spec = crate::replica_spec(&spec);
        }
        self.job_event(
            "job.amended",
            job.id,
            &format!("moves to queue {}, which {reason}", spec.queue),
        );
        self.replace_spec(job, spec);
    }

    /// Replaces a job's spec. The new one may list other nodes and, if the job has no attempt, another queue.
    pub(super) fn replace_spec(&mut self, before: &Job, spec: Arc<JobSpec>) {
        self.state.teams.mark_dirty(before.id);
        self.drop_nomination(before.id);
        self.state.remove_pending(before.id);
        let Some(job) = self.state.job_mut(before.id) else {
            return;
        };
        job.spec = spec;
        let job = job.clone();
        self.state.count_node_references(&job, true);
        self.state.count_node_references(before, false);
        if job.is_pending() {
            self.state.add_pending(job.id);
        }
    }
}
