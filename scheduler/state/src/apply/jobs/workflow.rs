//! Several jobs come in together. Everything is checked before the first of them exists.

use std::sync::Arc;

use berth_types::job_rules::RELEASE_0_3;
use berth_types::workflow::Graph;
use berth_types::{Dependency, Fault, JobId, JobSpec, When};

use crate::apply::{Rejection, transition::Transition};
use crate::command::WorkflowOrder;

impl Transition<'_> {
    /// Accepts all jobs or none: the smallest of their ids, and whether this very submission had been accepted before.
    pub(in crate::apply) fn submit_workflow(
        &mut self,
        order: &WorkflowOrder,
    ) -> Result<(JobId, bool), Rejection> {
        if let Some(first) = self.known_key(order.key, order.hash)? {
            return Ok((first, true));
        }
        let workflow = &order.workflow;
        let graph = workflow.graph().map_err(Rejection::BadSpec)?;
        if self.state.jobs.len().saturating_add(workflow.jobs.len()) > self.max_unfinished() {
            return Err(Rejection::QueueFull(self.max_unfinished()));
        }
        let first = JobId(self.state.next_job.max(1));
        let ids = workflow.ids(&graph, first);
        let linked = (graph.order.iter()).map(|index| self.linked(order, &graph, &ids, *index));
        let specs: Vec<Arc<JobSpec>> = linked.collect::<Result<_, _>>()?;
        self.check_submitted(&specs)?;
        self.remember_key(order.key, order.hash, first);
        for (index, spec) in graph.order.iter().zip(&specs) {
            self.accept(ids[*index], spec);
            self.follow();
        }
        Ok((first, false))
    }

    /// A sound spec that has ids in the place of names.
    fn linked(
        &self,
        order: &WorkflowOrder,
        graph: &Graph,
        ids: &[JobId],
        index: usize,
    ) -> Result<Arc<JobSpec>, Rejection> {
        let workflow = &order.workflow;
        let refused = |faults: Vec<Fault>| {
            let faults = faults.into_iter();
            Rejection::BadSpec(faults.map(|f| workflow.fault_of(index, f)).collect())
        };
        let job = &workflow.jobs[index];
        let mut spec = JobSpec::clone(&job.spec);
        self.check_pieces(&spec)?;
        // These name jobs that exist already, never one that is about to.
        self.check_dependencies(&spec.starts.after)?;
        let mut is_met = false;
        for (after, meant) in job.after.iter().zip(&graph.meant[index]) {
            let earlier = || order.earlier.get(&after.name).copied();
            let Some(job) = meant.map(|index| ids[index]).or_else(earlier) else {
                return Err(Rejection::NoSuchName(after.name.clone()));
            };
            let when = after.when;
            let dependency = Dependency { job, when };
            // As under Slurm, where chains begin with any number, or with one from before the move.
            let is_lenient = spec.batch.is_some()
                && self.state.cluster_version >= RELEASE_0_3
                && matches!(when, When::Any | When::Started);
            match meant.map_or_else(|| self.check_dependencies(&[dependency]), |_| Ok(())) {
                Ok(()) => spec.starts.after.push(dependency),
                Err(_) if is_lenient => is_met = true,
                Err(rejection) => return Err(rejection),
            }
        }
        if is_met && spec.starts.one_of {
            spec.starts.after.clear();
        }
        spec.starts.workflow = workflow.id(order.key);
        let faults = spec.faults_at(self.state.cluster_version);
        match faults.is_empty() {
            true => Ok(Arc::new(spec)),
            false => Err(refused(faults)),
        }
    }
}
