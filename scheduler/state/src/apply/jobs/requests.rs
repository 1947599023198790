//! Keeps the [resolved](crate::resolve) specs of jobs in step with queues, reservations and nodes.

use std::sync::Arc;

use berth_types::{JobId, JobSpec};

use crate::apply::{CommandResult, transition::Transition};
use crate::query::can_ever_fit;
use crate::{Job, resolve};

impl Transition<'_> {
    /// Before a change that these jobs depend on: records what they have requested, and returns them.
    pub(in crate::apply) fn dependants(
        &mut self,
        depends: impl Fn(&JobSpec) -> bool,
    ) -> Vec<JobId> {
        if !self.state.keeps_requests() {
            return Vec::new();
        }
        let ids = Vec::from_iter(
            self.state
                .jobs
                .values()
                .filter(|job| depends(&job.spec))
                .map(|job| job.id),
        );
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

    /// Resolves a job's request anew. See [`resolve::renewed`].
    pub(in crate::apply) fn renew(&mut self, id: JobId, was_moved: bool) {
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
            next.and_then(|next| resolve::renewed(self.state, &job, next, was_moved))
        {
            self.state.next_specs.insert(id, Arc::new(next));
        }
        if let Some(spec) = resolve::renewed(self.state, &job, &job.spec, was_moved)
            .filter(|spec| *spec != *job.spec)
        {
            self.replace_spec(&job, Arc::new(spec));
        }
        let is_stranded = |job: &&Arc<Job>| {
            let waits = job.attempt.is_none()
                && job.array.is_none()
                && job.service.is_none()
                && !job.is_orphaned();
            waits && job.spec.has_several_queues() && job.is_outside_queue()
        };
        if let Some(job) = self.state.job(id).filter(is_stranded).cloned()
            && let Some(spec) = job
                .spec
                .queues()
                .find_map(|queue| resolve::moved(self.state, &job, queue))
        {
            self.move_job(&job, spec, "has the nodes that it requests");
        }
    }

    /// A node has joined or changed, so a layout that no nodes could hold may have a size now.
    pub(in crate::apply) fn resize_layouts(&mut self) {
        let lines = self.state.lines.iter().filter(|(asked, _)| {
            asked.has_layout() && can_ever_fit(self.state, asked.spec()).is_err()
        });
        let mut ids = Vec::from_iter(lines.flat_map(|(_, line)| line).map(|key| key.job));
        // The order of lines may differ between binaries.
        ids.sort_unstable();
        for id in ids {
            let array = self.state.job(id).and_then(|job| job.parent());
            array
                .into_iter()
                .chain([id])
                .for_each(|id| self.renew(id, false));
        }
    }

    /// A job that no longer waits, or that the queue no longer takes, stays where it is.
    pub(in crate::apply) fn move_jobs(&mut self, moves: &[(JobId, String)]) -> CommandResult {
        for (id, queue) in moves {
            let may_move =
                |job: &&Arc<Job>| job.is_pending() && job.spec.queues().any(|named| named == queue);
            if let Some(job) = self.state.job(*id).filter(may_move).cloned()
                && let Some(spec) = resolve::moved(self.state, &job, queue)
            {
                self.move_job(&job, spec, "has room first");
            }
        }
        CommandResult::Done
    }

    fn move_job(&mut self, job: &Job, mut spec: Arc<JobSpec>, why: &str) {
        if job.replica.is_some() {
            spec = crate::replica_spec(&spec);
        }
        self.job_event(
            "job.amended",
            job.id,
            &format!("moves to queue {}, which {why}", spec.queue),
        );
        self.replace_spec(job, spec);
    }

    /// The spec may name other nodes, and for a job without an attempt another queue.
    pub(super) fn replace_spec(&mut self, before: &Job, spec: Arc<JobSpec>) {
        self.state.teams.touch(before.id);
        self.drop_reservation(before.id);
        self.state.leave_pending(before.id);
        let Some(job) = self.state.job_mut(before.id) else {
            return;
        };
        job.spec = spec;
        let job = job.clone();
        self.state.name_nodes(&job, true);
        self.state.name_nodes(before, false);
        if job.is_pending() {
            self.state.join_pending(job.id);
        }
    }
}
