//! Two jobs on the same whole GPUs. [`State::may_start_beside`](berth_state::State::may_start_beside) says who may.

use berth_state::command::{Bundle, Eviction, Start};
use berth_types::{JobId, TaskPlacement};

use crate::capacity::shape::Shape;
use crate::capacity::{Capacity, Leeway};
use crate::evict::held;
use crate::guarantees::preemption::{can_restart, needs_checkpoint};
use crate::place::{Placed, slots};
use crate::round::Round;

/// The places of another job, if every hard rule holds there but that the GPUs are taken.
pub fn place_beside(
    capacity: &mut Capacity,
    shape: &Shape<'_>,
    tasks: &[TaskPlacement],
) -> Option<Placed> {
    // Without groups, only GPUs change hands.
    capacity.give(&[], tasks);
    let placed = slots::check(capacity, shape, tasks, Leeway::ALL);
    capacity.take(&[], tasks, Leeway::ALL);
    placed
}

impl Round<'_> {
    /// A job that cannot start there goes on waiting.
    pub(crate) fn start_beside(&mut self, job: JobId, beside: JobId, why: &str) {
        self.promise_deferred();
        let Some((guest, host)) = self.startable(job).zip(self.evictable(beside)) else {
            return;
        };
        if !self.view.state.may_start_beside(guest, host) {
            self.plan.stats.refused += 1;
            return;
        }
        let tasks = held(host);
        self.hold_ahead_of(guest);
        let mut promised = self.promises.iter().flat_map(|promise| &promise.told.nodes);
        let is_promised = promised.any(|node| tasks.iter().any(|task| task.node == *node));
        if is_promised
            || self.stopped
            || !self.team_allows(guest, &tasks)
            || guest.spec.min_milligpu() > self.headroom(guest)
        {
            return;
        }
        self.search_behind_holds(guest);
        let shape = self.shape_of(guest);
        let placed = place_beside(&mut self.capacity, self.shapes.get(shape), &tasks);
        let Some(start) = placed.and_then(|placed| self.start(guest, &placed, why)) else {
            return;
        };
        self.take(guest, &tasks, Leeway::ALL);
        self.decided.insert(beside);
        self.push(Bundle {
            evictions: Vec::new(),
            starts: vec![Start {
                beside: Some(beside),
                because: why.to_owned(),
                ..start
            }],
        });
    }

    pub(crate) fn part(&mut self, job: JobId, why: &str) {
        let leaves = self.evictable(job);
        let stays = leaves.and_then(|job| self.evictable(self.view.state.neighbour(job)?.id));
        let Some((leaves, stays)) = leaves.zip(stays) else {
            self.plan.stats.refused += 1;
            return;
        };
        if !can_restart(self.view, leaves) {
            return;
        }
        self.queues.evict(leaves);
        self.decided.insert(stays.id);
        self.push(Bundle {
            evictions: vec![Eviction {
                keeps: Vec::new(),
                at_checkpoint: needs_checkpoint(&self.view.state, leaves),
                job,
                epoch: leaves.epoch,
                reason: why.to_owned(),
            }],
            starts: Vec::new(),
        });
    }
}
