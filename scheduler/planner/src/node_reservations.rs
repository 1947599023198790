//! Enforces node reservations, with which an admin keeps jobs off nodes for a period, regardless of the policy. They
//! are unrelated to backfill reservations.
//!
//! A set of reservations is passed as `bits`, in which bit *i* stands for entry *i* of `State::node_reservations`.

use berth_state::{Job, JobKind, State};
use berth_types::JobSpec;

use crate::capacity::ClusterCapacity;
use crate::capacity::shape::{RequestShape, ShapeId};
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::index::RuntimeMeasure;
use crate::place::fits_at_min_size;
use crate::round::SchedulingRound;

const NO_RESERVATIONS: u64 = 0;

/// Returns a bit for each node reservation that excludes the job from its nodes.
pub fn excluding_reservations(state: &State, spec: &JobSpec, now_ms: u64) -> u64 {
    let bits = state.node_reservations.values().zip(0..u64::BITS);
    bits.filter(|(reservation, _)| state.is_excluded_by(reservation, spec, now_ms))
        .fold(0, |mask, (_, bit)| mask | (1 << bit))
}

/// Returns the node indexes of the reservations in `bits`.
fn reserved_nodes(capacity: &ClusterCapacity, state: &State, bits: u64) -> Vec<u32> {
    let mut indexes = Vec::new();
    let reservations = state.node_reservations.values().zip(0..u64::BITS);
    for (reservation, _) in reservations.filter(|&(_, bit)| bits & (1 << bit) != 0) {
        // A reservation that lists no nodes covers all of them.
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
    let fits = fits_at_min_size(empty_cluster, shape, &mut 0);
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
    let name = spec.reservation();
    if name.is_empty() {
        return None;
    }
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
    let reason = exclusion_reason(state, spec, now_ms)?;
    let bits = excluding_reservations(state, spec, now_ms);
    let is_blocked = !fits_outside(empty_cluster, state, shape, bits)
        && fits_outside(empty_cluster, state, shape, NO_RESERVATIONS);
    is_blocked.then_some(reason)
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
    let time_until = |at_ms: u64| reason::format_about(at_ms - now_ms);
    let text = if first.from_ms <= now_ms {
        let ends = time_until(first.until_ms);
        format!("its nodes are reserved for {kind} {name}, which ends in {ends}")
    } else if JobKind::from_spec(spec).serves_requests() {
        // A service is not meant to end, so advice on its time limit would not help.
        let begins = time_until(first.from_ms);
        format!("{kind} {name} begins on its nodes in {begins}")
    } else {
        format!(
            "it could still run when {kind} {name} begins in {}; a shorter time limit would let it start",
            time_until(first.from_ms)
        )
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
        let (current_bits, current_holds) = &self.exclusions;
        if bits != *current_bits || holds != *current_holds {
            self.replace_exclusions(bits, holds);
        }
    }

    /// The nodes that are claimed for a deadline are always excluded.
    pub(crate) fn replace_exclusions(&mut self, bits: u64, holds: Vec<usize>) {
        let mut indexes = reserved_nodes(&self.capacity, &self.view.state, bits);
        let held = self.held_nodes(&holds).into_iter();
        indexes.extend(held.filter_map(|node| self.capacity.node_index(node)));
        let claims = &self.deadlines.claims;
        let claimed = claims.held.iter().chain(claims.surplus.values().flatten());
        let claimed = claimed.chain(&self.deadlines.contested);
        indexes.extend(claimed.filter_map(|node| self.capacity.node_index(*node)));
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
        let Some(latest_ms) = upcoming.map(|reservation| reservation.from_ms).max() else {
            return true;
        };
        self.index
            .shortest_ms(state, job, RuntimeMeasure::TimeLimit)
            .is_none_or(|ms| ms > latest_ms - now_ms)
    }

    /// True if a job would fit the empty cluster only without the reservations.
    pub(crate) fn is_blocked_by_reservations(&mut self, job: &Job, shape: ShapeId) -> bool {
        let bits = self.exclusions_of(job);
        if bits == NO_RESERVATIONS || !self.fits_when_empty(shape) {
            return false;
        }
        let memo = &mut self.memos[shape.index()];
        *memo.is_blocked_by_reservations.get_or_insert_with(|| {
            let request = self.shapes.get(shape);
            !fits_outside(self.cache.empty_cluster(), &self.view.state, request, bits)
        })
    }

    /// True if all jobs of this job's request group are suspended, or wait for a node reservation to begin or end.
    pub(crate) fn group_awaits_reservation(&mut self, job: &'a Job) -> bool {
        if reservation_or_suspension_wait(&self.view.state, &job.spec, self.view.now_ms).is_some() {
            return true;
        }
        if self.exclusions_of(job) == NO_RESERVATIONS {
            return false;
        }
        let shape = self.shape_of(job);
        self.is_blocked_by_reservations(job, shape) && self.represents_request_group(job, shape)
    }

    /// Schedules a round for the next time that a node reservation begins or ends.
    pub(crate) fn wake_for_node_reservations(&mut self) {
        let reservations = self.view.state.node_reservations.values();
        for at_ms in
            reservations.flat_map(|reservation| [reservation.from_ms, reservation.until_ms])
        {
            if at_ms > self.view.now_ms && self.plan.wake_ms.is_none_or(|wake_ms| at_ms < wake_ms) {
                self.plan.wake_ms = Some(at_ms);
            }
        }
    }
}
