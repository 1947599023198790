//! A job goes where its datasets are, if it fits there as well as anywhere. It never waits for such a node.

use berth_state::{Job, State};
use berth_types::NodeId;

use crate::capacity::shape::Shape;
use crate::capacity::{Capacity, Leeway};
use crate::place::{Placed, place};

/// True if a node has all of the job's datasets.
pub(crate) fn has_datasets(state: &State, job: &Job, node: NodeId) -> bool {
    job.spec.dataset_sources().all(|source| {
        let stored = state.datasets.get(&node);
        stored.is_some_and(|stored| stored.contains(source))
    })
}

/// Places of the same sizes on nodes that have all of the job's datasets: on the same models of GPUs, which a policy may have
/// chosen, and no further apart.
pub(crate) fn near_datasets(
    (capacity, leeway, checks): (&mut Capacity, Leeway, &mut u64),
    state: &State,
    job: &Job,
    shape: &Shape<'_>,
    found: &Placed,
) -> Option<Placed> {
    if found
        .tasks
        .iter()
        .all(|task| has_datasets(state, job, task.node))
    {
        return None;
    }
    let open = capacity.seats.iter().filter(|seat| !seat.closed);
    let without: Vec<NodeId> = open
        .map(|seat| seat.id)
        .filter(|node| !has_datasets(state, job, *node))
        .collect();
    *checks += without.len() as u64;
    capacity.set_closed(&without, true);
    let near = place(capacity, shape, &found.sizes, leeway, checks);
    capacity.set_closed(&without, false);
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
