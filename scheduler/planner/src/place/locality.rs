//! A job goes where its datasets are, if it fits there as well as anywhere. It never waits for such a node.

use berth_state::Job;
use berth_types::NodeId;

use crate::capacity::Leeway;
use crate::capacity::shape::ShapeId;
use crate::place::{Placed, place};
use crate::round::Round;

impl Round<'_> {
    /// Places of the same sizes on nodes that have all of the job's datasets: on the same models of GPUs, which a policy may have
    /// chosen, and no further apart.
    pub(crate) fn near_datasets(
        &mut self,
        job: &Job,
        shape: ShapeId,
        found: &Placed,
        leeway: Leeway,
    ) -> Option<Placed> {
        job.spec.dataset_sources().next()?;
        let state = &self.view.state;
        let has_all = |node: NodeId| {
            let stored = state.datasets.get(&node);
            stored.is_some_and(|stored| {
                job.spec
                    .dataset_sources()
                    .all(|source| stored.contains(source))
            })
        };
        if found.tasks.iter().all(|task| has_all(task.node)) {
            return None;
        }
        let open = self.capacity.seats.iter().filter(|seat| !seat.closed);
        let without: Vec<NodeId> = open
            .map(|seat| seat.id)
            .filter(|node| !has_all(*node))
            .collect();
        self.checks += without.len() as u64;
        self.capacity.set_closed(&without, true);
        let near = place(
            &self.capacity,
            self.shapes.get(shape),
            &found.sizes,
            leeway,
            &mut self.checks,
        );
        self.capacity.set_closed(&without, false);
        let models = |placed: &Placed| -> Vec<_> {
            let tasks = placed.tasks.iter();
            tasks
                .map(|task| {
                    let gpus = &state.nodes.get(&task.node)?.spec.gpus;
                    Some(&gpus.get(usize::from(task.gpus.first()?.gpu))?.model)
                })
                .collect()
        };
        near.filter(|near| near.spread <= found.spread && models(near) == models(found))
    }
}
