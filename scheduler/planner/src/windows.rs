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

fn bar(capacity: &mut Capacity<'_>, state: &State, bits: u64) {
    let all = state.windows.values().zip(0..u64::BITS);
    let barring = Vec::from_iter(all.filter(|(_, bit)| bits >> bit & 1 == 1));
    for seat in &mut capacity.seats {
        seat.barred = barring.iter().any(|(own, _)| own.covers(seat.name()));
    }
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
    emptied: &mut Capacity<'_>,
    state: &State,
    (spec, shape): (&JobSpec, &Shape<'_>),
    now_ms: u64,
) -> Option<WaitReason> {
    let barring_now = state
        .windows
        .values()
        .filter(|window| state.bars(window, spec, now_ms));
    let first = barring_now.min_by_key(|own| own.from_ms)?;
    let fits = |capacity: &Capacity<'_>| {
        place(capacity, shape, &shape.least(), Leeway::ALL, &mut 0).is_some()
    };
    bar(emptied, state, barring(state, spec, now_ms));
    let fits_beside = fits(emptied);
    bar(emptied, state, 0);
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
        bar(&mut self.capacity, &self.view.state, bits);
        for node in self.held_nodes(&holds) {
            if let Some(seat) = self.capacity.seat_of(node) {
                self.capacity.seats[seat as usize].barred = true;
            }
        }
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
