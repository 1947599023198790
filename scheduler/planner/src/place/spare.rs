//! Places for copies of tasks. One that only saves time goes where nobody waits to start.

use std::collections::BTreeSet;

use berth_types::{Attempt, GroupSpec, JobSpec, NodeId, TaskPhase, TaskPlacement};

use crate::capacity::shape::Shapes;
use crate::capacity::{Capacity, Leeway};
use crate::place::place;
use berth_state::{Job, PendingKey, State};

/// Who has waited for less may only wait for the next plan.
const WAITS_MS: u64 = 2_000;

/// What is free on nodes that no pending job could use.
pub struct Spare<'a> {
    state: &'a State,
    capacity: Capacity,
    /// Classes of nodes that somebody waits for.
    wanted: BTreeSet<u32>,
}

/// Looks at everything that is free and at everybody who waits.
pub fn spare_places(state: &State, now_ms: u64) -> Spare<'_> {
    let mut capacity = Capacity::of(state);
    let (mut shapes, mut wanted) = (Shapes::new(), BTreeSet::new());
    let waits = |key: &PendingKey| {
        let since_ms = state
            .job(key.job)
            .map(|job| job.submitted_ms.max(job.not_before_ms));
        since_ms.is_some_and(|since_ms| since_ms.saturating_add(WAITS_MS) <= now_ms)
    };
    for (asked, _) in state
        .lines
        .iter()
        .filter(|(_, line)| line.iter().any(waits))
    {
        let shape = shapes.intern(asked.spec(), &capacity);
        wanted.extend(shapes.get(shape).classes());
    }
    for seat in &mut capacity.seats {
        seat.closed = wanted.contains(&seat.class);
    }
    Spare {
        state,
        capacity,
        wanted,
    }
}

/// Looks at everything that is free, whoever waits.
pub fn free_places(state: &State) -> Spare<'_> {
    Spare {
        state,
        capacity: Capacity::of(state),
        wanted: BTreeSet::new(),
    }
}

impl Spare<'_> {
    /// True if a pending job could use this node, were it free.
    pub fn is_wanted(&self, node: NodeId) -> bool {
        let seat = self.capacity.seat_of(node);
        let seat = seat.and_then(|seat| self.capacity.seats.get(seat as usize));
        seat.is_some_and(|seat| self.wanted.contains(&seat.class))
    }

    /// A second place for a task of a job that runs: on another node, and on none where a task of its attempt has failed.
    pub fn place(
        &mut self,
        job: &Job,
        attempt: &Attempt,
        original: &TaskPlacement,
    ) -> Option<TaskPlacement> {
        let copies = self
            .state
            .speculations_of(job.id)
            .map(|(_, copy)| &copy.task);
        let failed = (attempt.tasks.iter().chain(copies))
            .filter(|task| matches!(task.phase, TaskPhase::Ended { code, .. } if code != 0));
        // An agent that has stopped one rank's lost copy starts no rank of the attempt again.
        let copies = self.state.speculations_of(job.id);
        let away = failed
            .map(|task| task.placement.node)
            .chain(copies.flat_map(|(_, copy)| copy.nodes_before.iter().copied()))
            .chain([original.node]);
        let away: Vec<NodeId> = away.filter(|node| !self.is_wanted(*node)).collect();
        let group = job.spec.groups.get(usize::from(original.group))?;
        let one = JobSpec {
            groups: vec![GroupSpec {
                min_workers: 1,
                max_workers: 1,
                ..group.clone()
            }],
            ..JobSpec::default()
        };
        self.capacity.set_closed(&away, true);
        let mut shapes = Shapes::new();
        let shape = shapes.intern(&one, &self.capacity);
        let placed = place(&self.capacity, shapes.get(shape), &[1], Leeway::ALL, &mut 0);
        self.capacity.set_closed(&away, false);
        let found = placed?.tasks.into_iter().next()?;
        Some(TaskPlacement {
            rank: original.rank,
            group: original.group,
            ..found
        })
    }
}
