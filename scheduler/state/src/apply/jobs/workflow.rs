//! Accepts workflows: sets of jobs that depend on each other by name. All jobs are validated before the first one is
//! created.

use std::sync::Arc;

use berth_types::cluster_version::RELEASE_0_3;
use berth_types::workflow::WorkflowGraph;
use berth_types::{DependencyKind, JobDependency, JobId, JobSpec, ValidationError};

use crate::JobKind;
use crate::apply::{Rejection, transition::Transition};
use crate::command::WorkflowSubmission;

impl Transition<'_> {
    /// Accepts all jobs or none. Returns the smallest id, and whether the submission is a duplicate.
    pub(in crate::apply) fn submit_workflow(
        &mut self,
        submission: &WorkflowSubmission,
    ) -> Result<(JobId, bool), Rejection> {
        if let Some(first) = self.look_up_key(submission.key, submission.hash)? {
            return Ok((first, true));
        }
        let workflow = &submission.workflow;
        let graph = workflow.graph().map_err(Rejection::BadSpec)?;
        if self.state.jobs.len().saturating_add(workflow.jobs.len()) > self.max_unfinished() {
            return Err(Rejection::QueueFull(self.max_unfinished()));
        }
        let first = JobId(self.state.next_job.max(1));
        let ids = workflow.ids(&graph, first);
        let linked = graph
            .order
            .iter()
            .map(|index| self.link_workflow_job(submission, &graph, &ids, *index));
        let specs: Vec<Arc<JobSpec>> = linked.collect::<Result<_, _>>()?;
        self.check_submit_limits(&specs)?;

        self.remember_key(submission.key, submission.hash, first);
        for (index, spec) in graph.order.iter().zip(&specs) {
            self.create_job(ids[*index], submission.key, spec);
            self.propagate_changes();
        }
        Ok((first, false))
    }

    /// Returns the validated spec of one job, with named dependencies resolved to ids.
    fn link_workflow_job(
        &self,
        submission: &WorkflowSubmission,
        graph: &WorkflowGraph,
        ids: &[JobId],
        index: usize,
    ) -> Result<Arc<JobSpec>, Rejection> {
        let workflow = &submission.workflow;
        let job = &workflow.jobs[index];
        let mut spec = JobSpec::clone(&job.spec);
        self.check_script_chunks(&spec)?;
        // Dependencies by id must refer to existing jobs, not to those of this workflow.
        self.check_dependencies(&spec.starts.after)?;

        let tolerates_unknown_ids =
            JobKind::from_spec(&spec).is_slurm() && self.state.cluster_version >= RELEASE_0_3;
        let source_key = job.spec.checkpoint.source_name();
        let mut is_one_met = false;
        for (after, target) in job.after.iter().zip(&graph.edges[index]) {
            let when = after.when;
            if let Some(target) = *target {
                let job = ids[target];
                if source_key == Some(after.name.as_str()) {
                    spec.checkpoint.set_source_job(job);
                }
                spec.starts.after.push(JobDependency { job, when });
                continue;
            }
            // The name refers to a job outside the workflow.
            let Some(&earlier) = submission.earlier.get(&after.name) else {
                return Err(Rejection::NoSuchName(after.name.clone()));
            };
            let dependency = JobDependency { job: earlier, when };
            // As in Slurm, tolerate unknown ids: chains often begin with a dummy id, or one from before the migration.
            let ignores_outcome = matches!(when, DependencyKind::Any | DependencyKind::Started);
            match self.check_dependencies(&[dependency]) {
                Ok(()) => spec.starts.after.push(dependency),
                Err(_) if tolerates_unknown_ids && ignores_outcome => is_one_met = true,
                Err(rejection) => return Err(rejection),
            }
        }
        if is_one_met && spec.starts.one_of {
            spec.starts.after.clear();
        }
        spec.starts.workflow = workflow.id(submission.key, self.state.cluster_version);

        let errors = spec.validate_for_version(self.state.cluster_version);
        if errors.is_empty() {
            return Ok(Arc::new(spec));
        }
        let qualify = |error: ValidationError| workflow.qualify_error(index, error);
        Err(Rejection::BadSpec(
            errors.into_iter().map(qualify).collect(),
        ))
    }
}
