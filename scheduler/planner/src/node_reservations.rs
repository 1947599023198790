//! Reservations keep jobs off nodes, whatever a policy proposes.

use berth_state::{Job, State};
use berth_types::JobSpec;

use crate::capacity::shape::{Shape, ShapeId};
use crate::capacity::{Capacity, Leeway};
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::index::Length;
use crate::place::place;
use crate::round::Round;

/// A bit for each reservation that keeps a job off its nodes.
pub fn barring(state: &State, spec: &JobSpec, now_ms: u64) -> u64 {
    let bits = state.windows.values().zip(0..u64::BITS);
    bits.filter(|(window, _)| state.bars(window, spec, now_ms))
        .fold(0, |all, (_, bit)| all | 1 << bit)
}

/// The seats of these reservations.
fn covered(capacity: &Capacity, state: &State, bits: u64) -> Vec<u32> {
    let mut seats = Vec::new();
    let all = state.windows.values().zip(0..u64::BITS);
    for (window, _) in all.filter(|(_, bit)| bits >> bit & 1 == 1) {
        if window.nodes.is_empty() {
            return (0..).take(capacity.seats.len()).collect();
        }
        let nodes = window
            .nodes
            .iter()
            .filter_map(|name| state.node_ids.get(name));
        seats.extend(nodes.filter_map(|node| capacity.seat_of(*node)));
    }
    seats
}

impl Capacity {
    /// Leaves the nodes of these reservations, as [`barring`] gives them, out of searches, and no others.
    pub fn bar_reserved(&mut self, state: &State, bits: u64) {
        self.set_barred(covered(self, state, bits));
    }
}

/// True if a request fits the empty cluster beside these reservations.
fn fits_beside(emptied: &mut Capacity, state: &State, shape: &Shape<'_>, bits: u64) -> bool {
    emptied.bar_reserved(state, bits);
    let fits = place(emptied, shape, &shape.least(), Leeway::ALL, &mut 0).is_some();
    emptied.set_barred(Vec::new());
    fits
}

/// Why a job waits for the reservation that it names, or for an admin.
pub(crate) fn awaited(state: &State, spec: &JobSpec, now_ms: u64) -> Option<WaitReason> {
    if let Some((code, text, _)) = state.suspension(spec) {
        return Some(WaitReason::new(WaitCode::Team(code), text));
    }
    let name = Some(spec.booked(|own| &own.reservation)).filter(|name| !name.is_empty())?;
    let text = match state.windows.get(name) {
        Some(own) if own.is_open(now_ms) => return None,
        Some(own) if now_ms < own.from_ms => format!(
            "reservation {name} begins in {}",
            reason::about(own.from_ms - now_ms)
        ),
        _ => format!("reservation {name} is over"),
    };
    Some(WaitReason::new(WaitCode::Reservation, text))
}

/// Why a job waits that would not fit beside the reservations even if nothing ran.
pub(crate) fn in_the_way(
    emptied: &mut Capacity,
    state: &State,
    (spec, shape): (&JobSpec, &Shape<'_>),
    now_ms: u64,
) -> Option<WaitReason> {
    why_shut_out(state, spec, now_ms).filter(|_| {
        !fits_beside(emptied, state, shape, barring(state, spec, now_ms))
            && fits_beside(emptied, state, shape, 0)
    })
}

/// The same for a job that is known not to fit beside them.
pub(crate) fn why_shut_out(state: &State, spec: &JobSpec, now_ms: u64) -> Option<WaitReason> {
    let barring_now = state
        .windows
        .values()
        .filter(|window| state.bars(window, spec, now_ms));
    let first = barring_now.min_by_key(|own| own.from_ms)?;
    let kind = if first.maintenance {
        "maintenance"
    } else {
        "reservation"
    };
    let (name, ends) = (&first.name, reason::about(first.until_ms - now_ms));
    let text = match first.from_ms.saturating_sub(now_ms) {
        0 => format!("its nodes are reserved for {kind} {name}, which ends in {ends}"),
        ms if spec.service.is_some() => {
            format!("{kind} {name} begins on its nodes in {}", reason::about(ms))
        }
        ms => format!(
            "it could still run when {kind} {name} begins in {}; a shorter time limit would let it start",
            reason::about(ms)
        ),
    };
    Some(WaitReason::new(WaitCode::ReqNodeNotAvail, text))
}

impl<'a> Round<'a> {
    /// Searches are for this job from now on.
    pub(crate) fn search_for(&mut self, job: &Job) {
        self.bar(self.bars_of(job), Vec::new());
    }

    /// Searches are for this job from now on, and keep it off the nodes that are held for jobs before it.
    pub(crate) fn search_behind_holds(&mut self, job: &Job) {
        self.bar(self.bars_of(job), self.holds_against(job));
    }

    /// Bars the nodes of these reservations and holds, and no others.
    pub(crate) fn bar(&mut self, bits: u64, holds: Vec<usize>) {
        if (bits, &holds) == (self.barring.0, &self.barring.1) {
            return;
        }
        let mut seats = covered(&self.capacity, &self.view.state, bits);
        seats.extend(
            self.held_nodes(&holds)
                .into_iter()
                .filter_map(|node| self.capacity.seat_of(node)),
        );
        self.capacity.set_barred(seats);
        self.barring = (bits, holds);
    }

    /// A bit for each reservation that keeps a job off its nodes.
    pub(crate) fn bars_of(&self, job: &Job) -> u64 {
        barring(&self.view.state, &job.spec, self.view.now_ms)
    }

    /// True if no job of this one's line would end before a reservation that bars this one.
    pub(crate) fn is_line_as_barred(&self, job: &Job) -> bool {
        let (state, now_ms) = (&self.view.state, self.view.now_ms);
        let coming = state
            .windows
            .values()
            .filter(|window| window.from_ms > now_ms && state.bars(window, &job.spec, now_ms));
        coming
            .map(|window| window.from_ms - now_ms)
            .max()
            .is_none_or(|left_ms| {
                self.index
                    .shortest_ms(state, job, Length::TimeLimit)
                    .is_none_or(|ms| ms > left_ms)
            })
    }

    /// True if a job would fit the empty cluster only without the reservations.
    pub(crate) fn is_shut_out(&mut self, job: &Job, shape: ShapeId) -> bool {
        let bits = self.bars_of(job);
        bits != 0
            && self.fits_when_empty(shape)
            && *self.memos[shape.index()]
                .is_shut_out
                .get_or_insert_with(|| {
                    !fits_beside(
                        self.cache.emptied(),
                        &self.view.state,
                        self.shapes.get(shape),
                        bits,
                    )
                })
    }

    /// True if all jobs of this one's line wait for a reservation to begin or end.
    pub(crate) fn is_line_shut_out(&mut self, job: &'a Job) -> bool {
        awaited(&self.view.state, &job.spec, self.view.now_ms).is_some()
            || self.bars_of(job) != 0 && {
                let shape = self.shape_of(job);
                self.is_shut_out(job, shape) && self.speaks_for_line(job, shape)
            }
    }

    /// A round is due whenever a reservation begins or ends.
    pub(crate) fn wake_for_windows(&mut self) {
        let edges = self
            .view
            .state
            .windows
            .values()
            .flat_map(|own| [own.from_ms, own.until_ms]);
        let next = edges.filter(|at_ms| *at_ms > self.view.now_ms).min();
        self.plan.wake_ms = self.plan.wake_ms.into_iter().chain(next).min();
    }
}
