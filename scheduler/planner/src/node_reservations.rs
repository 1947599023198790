//! Enforces node reservations, which exclude jobs from nodes regardless of the policy.

use berth_state::{Job, State};
use berth_types::JobSpec;

use crate::capacity::shape::{RequestShape, ShapeId};
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::index::RuntimeMeasure;
use crate::place::place;
use crate::round::SchedulingRound;

/// Returns a bit for each node reservation that excludes the job from its nodes.
pub fn excluding_reservations(state: &State, spec: &JobSpec, now_ms: u64) -> u64 {
    let bits = state.node_reservations.values().zip(0..u64::BITS);
    bits.filter(|(reservation, _)| state.is_excluded_by(reservation, spec, now_ms))
        .fold(0, |mask, (_, bit)| mask | 1 << bit)
}

/// Returns the node indexes of the reservations in `bits`.
fn reserved_nodes(capacity: &ClusterCapacity, state: &State, bits: u64) -> Vec<u32> {
    let mut indexes = Vec::new();
    let reservations = state.node_reservations.values().zip(0..u64::BITS);
    for (reservation, _) in reservations.filter(|(_, bit)| bits >> bit & 1 == 1) {
        if reservation.nodes.is_empty() {
            return (0..).take(capacity.nodes.len()).collect();
        }
        let nodes = reservation
            .nodes
            .iter()
            .filter_map(|name| state.node_ids.get(name));
        indexes.extend(nodes.filter_map(|node| capacity.node_index(*node)));
    }
    indexes
}

impl ClusterCapacity {
    /// Excludes exactly the nodes of the reservations in `bits`, as returned by [`excluding_reservations`], from
    /// searches.
    pub fn exclude_reserved(&mut self, state: &State, bits: u64) {
        self.set_excluded(reserved_nodes(self, state, bits));
    }
}

/// True if a shape fits the empty cluster outside the reservations in `bits`.
fn fits_outside(
    empty_cluster: &mut ClusterCapacity,
    state: &State,
    shape: &RequestShape<'_>,
    bits: u64,
) -> bool {
    empty_cluster.exclude_reserved(state, bits);
    let fits = place(
        empty_cluster,
        shape,
        &shape.min_sizes(),
        BackfillMask::ALL,
        &mut 0,
    )
    .is_some();
    empty_cluster.set_excluded(Vec::new());
    fits
}

/// Returns the wait reason if an admin's setting suspends the job, or the reservation that it names is not open.
pub(crate) fn reservation_or_suspension_wait(
    state: &State,
    spec: &JobSpec,
    now_ms: u64,
) -> Option<WaitReason> {
    if let Some((code, text, _)) = state.suspension_reason(spec) {
        return Some(WaitReason::new(WaitCode::Team(code), text));
    }
    let name = Some(spec.accounting_field(|accounting| &accounting.reservation))
        .filter(|name| !name.is_empty())?;
    let text = match state.node_reservations.get(name) {
        Some(reservation) if reservation.is_active(now_ms) => return None,
        Some(reservation) if now_ms < reservation.from_ms => format!(
            "reservation {name} begins in {}",
            reason::format_about(reservation.from_ms - now_ms)
        ),
        _ => format!("reservation {name} is over"),
    };
    Some(WaitReason::new(WaitCode::Reservation, text))
}

/// Returns the wait reason if only node reservations keep a job from fitting the empty cluster.
pub(crate) fn reason_if_blocked(
    empty_cluster: &mut ClusterCapacity,
    state: &State,
    (spec, shape): (&JobSpec, &RequestShape<'_>),
    now_ms: u64,
) -> Option<WaitReason> {
    exclusion_reason(state, spec, now_ms).filter(|_| {
        !fits_outside(
            empty_cluster,
            state,
            shape,
            excluding_reservations(state, spec, now_ms),
        ) && fits_outside(empty_cluster, state, shape, 0)
    })
}

/// Returns a wait reason that names the earliest reservation excluding the job, without checking whether the job fits
/// elsewhere.
pub(crate) fn exclusion_reason(state: &State, spec: &JobSpec, now_ms: u64) -> Option<WaitReason> {
    let excluding = state
        .node_reservations
        .values()
        .filter(|reservation| state.is_excluded_by(reservation, spec, now_ms));
    let first = excluding.min_by_key(|reservation| reservation.from_ms)?;
    let kind = if first.maintenance {
        "maintenance"
    } else {
        "reservation"
    };
    let name = &first.name;
    let ends = reason::format_about(first.until_ms - now_ms);
    let text = match first.from_ms.saturating_sub(now_ms) {
        0 => format!("its nodes are reserved for {kind} {name}, which ends in {ends}"),
        ms if spec.service.is_some() => {
            format!(
                "{kind} {name} begins on its nodes in {}",
                reason::format_about(ms)
            )
        }
        ms => format!(
            "it could still run when {kind} {name} begins in {}; a shorter time limit would let it start",
            reason::format_about(ms)
        ),
    };
    Some(WaitReason::new(WaitCode::ReqNodeNotAvail, text))
}

impl<'a> SchedulingRound<'a> {
    /// Excludes the reserved nodes that `job` may not use from subsequent searches.
    pub(crate) fn prepare_search(&mut self, job: &Job) {
        self.set_exclusions(self.exclusions_of(job), Vec::new());
    }

    /// Like `prepare_search`, but also excludes the nodes held for preceding jobs.
    pub(crate) fn prepare_search_with_holds(&mut self, job: &Job) {
        self.set_exclusions(self.exclusions_of(job), self.holds_against(job));
    }

    /// Excludes exactly the nodes of these reservations and holds.
    pub(crate) fn set_exclusions(&mut self, bits: u64, holds: Vec<usize>) {
        if (bits, &holds) == (self.exclusions.0, &self.exclusions.1) {
            return;
        }
        let mut indexes = reserved_nodes(&self.capacity, &self.view.state, bits);
        indexes.extend(
            self.held_nodes(&holds)
                .into_iter()
                .filter_map(|node| self.capacity.node_index(node)),
        );
        self.capacity.set_excluded(indexes);
        self.exclusions = (bits, holds);
    }

    /// Returns a bit for each node reservation that excludes the job.
    pub(crate) fn exclusions_of(&self, job: &Job) -> u64 {
        excluding_reservations(&self.view.state, &job.spec, self.view.now_ms)
    }

    /// True if no job of the request group would end before a reservation that excludes `job` begins.
    pub(crate) fn is_group_equally_excluded(&self, job: &Job) -> bool {
        let state = &self.view.state;
        let now_ms = self.view.now_ms;
        let upcoming = state.node_reservations.values().filter(|reservation| {
            reservation.from_ms > now_ms && state.is_excluded_by(reservation, &job.spec, now_ms)
        });
        upcoming
            .map(|reservation| reservation.from_ms - now_ms)
            .max()
            .is_none_or(|left_ms| {
                self.index
                    .shortest_ms(state, job, RuntimeMeasure::TimeLimit)
                    .is_none_or(|ms| ms > left_ms)
            })
    }

    /// True if a job would fit the empty cluster only without the reservations.
    pub(crate) fn is_blocked_by_reservations(&mut self, job: &Job, shape: ShapeId) -> bool {
        let bits = self.exclusions_of(job);
        bits != 0
            && self.fits_when_empty(shape)
            && *self.memos[shape.index()]
                .is_blocked_by_reservations
                .get_or_insert_with(|| {
                    !fits_outside(
                        self.cache.empty_cluster(),
                        &self.view.state,
                        self.shapes.get(shape),
                        bits,
                    )
                })
    }

    /// True if all jobs of this job's request group wait for a node reservation to begin or end.
    pub(crate) fn group_awaits_reservation(&mut self, job: &'a Job) -> bool {
        reservation_or_suspension_wait(&self.view.state, &job.spec, self.view.now_ms).is_some()
            || self.exclusions_of(job) != 0 && {
                let shape = self.shape_of(job);
                self.is_blocked_by_reservations(job, shape)
                    && self.represents_request_group(job, shape)
            }
    }

    /// Schedules a round for the next time that a node reservation begins or ends.
    pub(crate) fn wake_for_node_reservations(&mut self) {
        let boundaries = self
            .view
            .state
            .node_reservations
            .values()
            .flat_map(|reservation| [reservation.from_ms, reservation.until_ms]);
        let next = boundaries.filter(|at_ms| *at_ms > self.view.now_ms).min();
        self.plan.wake_ms = self.plan.wake_ms.into_iter().chain(next).min();
    }
}
