//! Data locality: a job prefers nodes that have its datasets if it fits there equally well. It never waits for them.

use berth_state::{Job, State};
use berth_types::object_store::dataset::{is_s3, private_source};
use berth_types::{NodeId, TaskPlacement};

use crate::capacity::shape::RequestShape;
use crate::place::candidates::CandidateSearch;
use crate::place::{JobPlacement, place};

/// True if a node has all of the job's datasets, in copies that its user may read.
pub(crate) fn has_datasets(state: &State, job: &Job, node: NodeId) -> bool {
    job.spec.dataset_sources().all(|source| {
        let stored = state.datasets.get(&node);
        stored.is_some_and(|stored| {
            stored.contains(source)
                || (is_s3(source) && stored.contains(&private_source(&job.spec.user, source)))
        })
    })
}

impl CandidateSearch<'_> {
    /// Finds an alternative to `baseline` on nodes that have all of the job's datasets. It has the same sizes, no wider
    /// spread, and the same GPU models, which a policy may have chosen.
    pub(crate) fn place_near_datasets(
        &mut self,
        shape: &RequestShape<'_>,
        baseline: &JobPlacement,
    ) -> Option<JobPlacement> {
        let (state, job, mask) = (self.state, self.job, self.mask);
        let is_local = |task: &TaskPlacement| has_datasets(state, job, task.node);
        if baseline.tasks.iter().all(is_local) {
            return None;
        }
        let open = self.capacity.nodes.iter().filter(|node| !node.closed);
        let uncached: Vec<NodeId> = open
            .map(|node| node.id)
            .filter(|node| !has_datasets(state, job, *node))
            .collect();
        *self.checks += uncached.len() as u64;
        self.capacity.set_closed(&uncached, true);
        let local = place(self.capacity, shape, &baseline.sizes, mask, self.checks);
        self.capacity.set_closed(&uncached, false);

        let model = |task: &TaskPlacement| {
            let gpus = &state.nodes.get(&task.node)?.spec.gpus;
            Some(&gpus.get(usize::from(task.gpus.first()?.gpu))?.model)
        };
        let baseline_models = baseline.tasks.iter().map(model);
        local.filter(|local| {
            local.spread <= baseline.spread && local.tasks.iter().map(model).eq(baseline_models)
        })
    }
}
