//! Another place for a job that runs, away from some nodes or from those that are lost.

use berth_types::{NodeId, TaskPlacement};

use crate::capacity::shape::Shapes;
use crate::capacity::{Capacity, Leeway};
use crate::evict::{held, is_evictable};
use crate::guarantees::preemption::{can_move, needs_checkpoint};
use crate::place::place;
use berth_state::command::{Bundle, Eviction, Start};
use berth_state::{Job, State};

/// Moves a job of as many workers off these nodes, if there is room for it elsewhere: what it holds itself counts as free.
/// Nobody has asked for the move, so it happens at a checkpoint or not at all.
pub fn relocate(
    state: &State,
    job: &Job,
    away: &[NodeId],
    why: &str,
    now_ms: u64,
) -> Option<Bundle> {
    if !is_evictable(state, job) || !can_move(state, job, false, now_ms) {
        return None;
    }
    let attempt = job.attempt.as_ref()?;
    let mut sizes = vec![0; job.spec.groups.len()];
    for task in attempt.workers() {
        *sizes.get_mut(usize::from(task.placement.group))? += 1;
    }
    let held: Vec<TaskPlacement> = held(job);
    let mut capacity = Capacity::of(state);
    capacity.give(&job.spec.groups, &held);
    capacity.set_closed(away, true);
    let mut shapes = Shapes::new();
    let shape = shapes.intern(&job.spec, &capacity);
    let placed = place(&capacity, shapes.get(shape), &sizes, Leeway::ALL, &mut 0)?;
    let eviction = Eviction {
        job: job.id,
        epoch: attempt.epoch,
        reason: why.to_owned(),
        keeps: Vec::new(),
        at_checkpoint: needs_checkpoint(state, job),
    };
    let start = Start {
        job: job.id,
        epoch: state.next_epoch(job)?,
        placements: placed.tasks,
        // A reservation keeps no port: one is leased when it is redeemed.
        master_port: 0,
        because: why.to_owned(),
        beside: None,
    };
    Some(Bundle {
        evictions: vec![eviction],
        starts: vec![start],
    })
}
