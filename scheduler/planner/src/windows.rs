//! Reservations keep jobs off nodes, whatever a policy proposes.

use berth_state::{Job, State};
use berth_types::JobSpec;

use crate::capacity::shape::Shape;
use crate::capacity::{Capacity, Leeway};
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::place::place;
use crate::round::Round;

/// A bit for each reservation that keeps a job off its nodes.
fn barring(state: &State, spec: &JobSpec, now_ms: u64) -> u64 {
    let bits = state.windows.values().zip(0..u64::BITS);
    bits.filter(|(window, _)| state.bars(window, spec, now_ms))
        .fold(0, |all, (_, bit)| all | 1 << bit)
}

/// The seats of these reservations.
fn covered(capacity: &Capacity, state: &State, bits: u64) -> Vec<u32> {
    if bits == 0 {
        return Vec::new();
    }
    let all = state.windows.values().zip(0..u64::BITS);
    let barring = Vec::from_iter(all.filter(|(_, bit)| bits >> bit & 1 == 1));
    let seats = (0..)
        .zip(&capacity.seats)
        .filter(|(_, seat)| barring.iter().any(|(window, _)| window.covers(seat.name())));
    seats.map(|(index, _)| index).collect()
}

/// Why a job waits for the reservation that it names.
pub(crate) fn awaited(state: &State, spec: &JobSpec, now_ms: u64) -> Option<WaitReason> {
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
    let barring_now = state
        .windows
        .values()
        .filter(|window| state.bars(window, spec, now_ms));
    let first = barring_now.min_by_key(|own| own.from_ms)?;
    let fits =
        |capacity: &Capacity| place(capacity, shape, &shape.least(), Leeway::ALL, &mut 0).is_some();
    emptied.set_barred(covered(emptied, state, barring(state, spec, now_ms)));
    let fits_beside = fits(emptied);
    emptied.set_barred(Vec::new());
    if fits_beside || !fits(emptied) {
        return None;
    }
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

impl Round<'_> {
    /// Searches are for this job from now on.
    pub(crate) fn search_for(&mut self, job: &Job) {
        let bits = barring(&self.view.state, &job.spec, self.view.now_ms);
        self.bar(bits, Vec::new());
    }

    /// Searches are for this job from now on, and keep it off the nodes that are held for jobs before it.
    pub(crate) fn search_behind_holds(&mut self, job: &Job) {
        self.bar(
            barring(&self.view.state, &job.spec, self.view.now_ms),
            self.holds_against(job),
        );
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

    /// True if a reservation keeps a job off some nodes.
    pub(crate) fn is_barred(&self, job: &Job) -> bool {
        barring(&self.view.state, &job.spec, self.view.now_ms) != 0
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
