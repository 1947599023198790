//! Places speculative copies of tasks. A copy that only saves time uses nodes that no pending job is waiting for.

use std::collections::BTreeSet;

use berth_state::{Job, PendingKey, State};
use berth_types::{Attempt, GroupSpec, JobSpec, NodeId, TaskPhase, TaskPlacement};

use crate::capacity::shape::ShapeTable;
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::place::place;

/// A job that has been pending for less than this may just be waiting for the next round.
const MIN_WAIT_MS: u64 = 2_000;

/// The free capacity available to speculative copies.
pub struct SpareCapacity<'a> {
    state: &'a State,
    capacity: ClusterCapacity,
    /// Node classes that some pending job waits for.
    contended: BTreeSet<u32>,
}

/// Returns the free capacity of the nodes that no pending job could use.
pub fn uncontended_capacity(state: &State, now_ms: u64) -> SpareCapacity<'_> {
    let mut capacity = ClusterCapacity::from_state(state);
    let mut shapes = ShapeTable::new();
    let mut contended = BTreeSet::new();
    let has_waited = |key: &PendingKey| {
        state.job(key.job).is_some_and(|job| {
            let since_ms = job.submitted_ms.max(job.not_before_ms);
            since_ms.saturating_add(MIN_WAIT_MS) <= now_ms
        })
    };
    for (request, group) in state.request_groups.iter() {
        if group.iter().any(has_waited) {
            let shape = shapes.intern(request.spec(), &capacity);
            contended.extend(shapes.get(shape).classes());
        }
    }
    for entry in &mut capacity.nodes {
        entry.closed = contended.contains(&entry.class);
    }
    SpareCapacity {
        state,
        capacity,
        contended,
    }
}

/// Returns all free capacity, regardless of pending jobs.
pub fn all_free_capacity(state: &State) -> SpareCapacity<'_> {
    SpareCapacity {
        state,
        capacity: ClusterCapacity::from_state(state),
        contended: BTreeSet::new(),
    }
}

impl SpareCapacity<'_> {
    /// True if a pending job could use this node, were it free.
    pub fn is_contended(&self, node: NodeId) -> bool {
        let node_index = self.capacity.node_index(node);
        let entry = node_index.and_then(|index| self.capacity.nodes.get(index as usize));
        entry.is_some_and(|entry| self.contended.contains(&entry.class))
    }

    /// Places a copy of a running task on another node, avoiding nodes where a task of the attempt has failed.
    pub fn place_copy(
        &mut self,
        job: &Job,
        attempt: &Attempt,
        original: &TaskPlacement,
    ) -> Option<TaskPlacement> {
        let state = self.state;
        let copies = || state.speculations_of(job.id).map(|(_, copy)| copy);
        let failed = attempt
            .tasks
            .iter()
            .chain(copies().map(|copy| &copy.task))
            .filter(|task| matches!(task.phase, TaskPhase::Ended { code, .. } if code != 0));
        // An agent that has stopped one rank's lost copy never starts another rank of that attempt.
        let earlier_nodes = copies().flat_map(|copy| copy.nodes_before.iter().copied());
        let avoided: Vec<NodeId> = failed
            .map(|task| task.placement.node)
            .chain(earlier_nodes)
            .chain([original.node])
            // Contended nodes are already closed, and must not be reopened below.
            .filter(|node| !self.is_contended(*node))
            .collect();

        let group = job.spec.groups.get(usize::from(original.group))?;
        let single_worker = JobSpec {
            groups: vec![GroupSpec {
                min_workers: 1,
                max_workers: 1,
                ..group.clone()
            }]
            .into(),
            ..JobSpec::default()
        };
        self.capacity.set_closed(&avoided, true);
        let mut shapes = ShapeTable::new();
        let shape_id = shapes.intern(&single_worker, &self.capacity);
        let shape = shapes.get(shape_id);
        let placement = place(&self.capacity, shape, &[1], BackfillMask::ALL, &mut 0);
        self.capacity.set_closed(&avoided, false);
        let found = placement?.tasks.into_iter().next()?;
        Some(TaskPlacement {
            rank: original.rank,
            group: original.group,
            ..found
        })
    }
}
