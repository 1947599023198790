//! Keeps the [resolved](crate::resolve) specs of jobs in step with queues, reservations and nodes, and moves jobs
//! between the queues that they name.

use std::sync::Arc;

use berth_types::{JobId, JobSpec};

use crate::apply::{CommandResult, transition::Transition};
use crate::query::can_ever_fit;
use crate::{Job, JobKind, replica_spec, resolve};

impl Transition<'_> {
    /// Records the original requests of the affected jobs, and returns their ids. Call this before changing a queue or
    /// reservation, and `resolve_jobs` afterwards.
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
        for id in &ids {
            self.record_request(*id);
        }
        ids
    }

    /// Stores what a job originally requested in its spec, unless the spec has that already.
    pub(super) fn record_request(&mut self, id: JobId) {
        if self.state.keeps_requests()
            && let Some(job) = self.state.job(id)
            && job.spec.requested.is_none()
        {
            let requested = resolve::with_request(self.state, &job.spec).requested;
            self.amend_spec(id, |spec| spec.requested.clone_from(&requested));
        }
    }

    /// Resolves the requests of these jobs again, each in its current queue.
    pub(in crate::apply) fn resolve_jobs(&mut self, ids: impl IntoIterator<Item = JobId>) {
        for id in ids {
            self.resolve_job(id, false);
        }
    }

    /// Resolves a job's request again. `was_moved` means that a user has just changed its queue; see
    /// [`resolve::renewed_spec`].
    pub(in crate::apply) fn resolve_job(&mut self, id: JobId, was_moved: bool) {
        let Some(job) = self.state.job(id).cloned() else {
            return;
        };
        if job.spec.requested.is_none() {
            return;
        }
        if let Some(next) = self.state.next_specs.get(&id)
            && let Some(renewed) = resolve::renewed_spec(self.state, &job, next, was_moved)
        {
            self.state.next_specs.insert(id, Arc::new(renewed));
        }
        if let Some(spec) = resolve::renewed_spec(self.state, &job, &job.spec, was_moved)
            && spec != *job.spec
        {
            self.replace_spec(&job, Arc::new(spec));
        }
        if let Some(job) = self.state.job(id).cloned()
            && is_stranded(&job)
            && let Some(spec) = job
                .spec
                .queues()
                .find_map(|queue| resolve::moved_spec(self.state, &job, queue))
        {
            self.move_job(&job, spec, "has the nodes that it requests");
        }
    }

    /// After a change of nodes, resolves the jobs whose task layouts fit no nodes, since another size may fit now.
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
            if let Some(array) = self.state.job(id).and_then(|job| job.parent()) {
                self.resolve_jobs([array, id]);
            } else {
                self.resolve_jobs([id]);
            }
        }
    }

    /// Moves jobs to another of their queues. Skips jobs that are no longer pending, or that the queue no longer
    /// accepts.
    pub(in crate::apply) fn move_jobs(&mut self, moves: &[(JobId, String)]) -> CommandResult {
        for (id, queue) in moves {
            if let Some(job) = self.state.job(*id).cloned()
                && job.is_pending()
                && job.spec.queues().any(|named| named == queue)
                && let Some(spec) = resolve::moved_spec(self.state, &job, queue)
            {
                self.move_job(&job, spec, "has room first");
            }
        }
        CommandResult::Done
    }

    fn move_job(&mut self, job: &Job, mut spec: Arc<JobSpec>, reason: &str) {
        if job.kind() == JobKind::Replica {
            spec = replica_spec(&spec);
        }
        let text = format!("moves to queue {}, which {reason}", spec.queue);
        self.job_event("job.amended", job.id, &text);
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
        // Add the new spec's references to nodes, then subtract the old one's.
        self.state.count_node_references(&job, true);
        self.state.count_node_references(before, false);
        if job.is_pending() {
            self.state.add_pending(job.id);
        }
    }
}

/// True if a waiting job requests nodes outside its current queue, and has other queues to try.
fn is_stranded(job: &Job) -> bool {
    let is_waiting = job.attempt.is_none() && !job.kind().is_parent() && !job.is_orphaned();
    is_waiting && job.spec.has_several_queues() && job.is_outside_queue()
}
