//! What is known of each distinct request while the nodes in service stay the same.
//!
//! A request that did not fit sleeps until a node changes that then has room for one of its workers, like Nomad's blocked
//! evaluations and Kueue's inadmissible workloads.

use std::sync::Arc;

use berth_types::JobSpec;

use super::node::Access;
use super::shape::{GpuMatch, Matches, Request, Shape};
use super::{Capacity, Leeway};
use crate::place::{gpu_pick, place};

/// All requests are forgotten once there are so many more than twice the lines of pending jobs.
const MAX_STALE: usize = 4_096;
/// Beyond so many changes of nodes, all requests wake.
const MAX_CHANGES: usize = 1 << 18;

#[derive(Clone, Debug)]
struct Known {
    spec: Arc<JobSpec>,
    matches: Arc<Matches>,
    fits_when_empty: Option<bool>,
    sleep: Option<Sleep>,
}

#[derive(Clone, Copy, Debug)]
struct Sleep {
    /// How many of the changes are known to be of no use.
    seen: usize,
    /// Node checks of the search that failed. With more changes than this, searching again is cheaper.
    search_checks: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Requests {
    known: Vec<Known>,
    /// Indexes of `known`, sorted by request.
    sorted: Vec<u32>,
    /// Seats that changed between rounds, in order.
    changes: Vec<u32>,
}

impl Requests {
    /// Called between rounds, when no shape refers to a request.
    pub(super) fn on_changed(&mut self, seats: &[u32], lines: usize) {
        self.changes.extend(seats);
        if self.known.len() > 2 * lines + MAX_STALE {
            *self = Self::default();
        } else if self.changes.len() > MAX_CHANGES {
            self.changes.clear();
            self.known.iter_mut().for_each(|known| known.sleep = None);
        }
    }
}

impl Capacity {
    /// A request's number, and which GPUs suit it.
    pub(super) fn request(&mut self, spec: &Arc<JobSpec>) -> (usize, &Arc<Matches>) {
        let Requests { known, sorted, .. } = &mut self.requests;
        let found = sorted.binary_search_by(|number| {
            Request(&known[*number as usize].spec.groups).cmp(&Request(&spec.groups))
        });
        let at = found.unwrap_or_else(|at| {
            sorted.insert(at, known.len() as u32);
            known.push(Known {
                spec: Arc::clone(spec),
                matches: Arc::new(GpuMatch::all(&spec.groups, &self.classes)),
                fits_when_empty: None,
                sleep: None,
            });
            at
        });
        let number = sorted[at] as usize;
        (number, &known[number].matches)
    }

    /// What `find_out` says, or has said of an equal request.
    pub(crate) fn fits_when_empty(
        &mut self,
        shape: &Shape<'_>,
        find_out: impl FnOnce() -> bool,
    ) -> bool {
        match shape.request {
            Some(number) => *self.requests.known[number]
                .fits_when_empty
                .get_or_insert_with(find_out),
            None => find_out(),
        }
    }

    /// True if a request is known not to fit, without a search.
    pub fn is_asleep(&mut self, shape: &Shape<'_>, checks: &mut u64) -> bool {
        let Some((number, sleep)) = shape
            .request
            .and_then(|number| Some((number, self.requests.known[number].sleep.take()?)))
        else {
            return false;
        };
        let (earlier, amounts) = (&self.requests.changes[sleep.seen..], &self.now.amounts);
        if (earlier.len() + self.now.touched.len()) as u64 > sleep.search_checks {
            return false;
        }
        let wakes = earlier.iter().chain(&self.now.touched).any(|index| {
            *checks += 1;
            let at = *index as usize;
            let seat = &self.seats[at];
            let suits = &shape.matches[0][seat.class as usize];
            *suits != GpuMatch::No
                && amounts.times(*index, seat, &shape.groups[0].resources.counted) > 0
                && gpu_pick::slots(
                    &amounts.gpus[seat.gpus()],
                    amounts.cpu[at],
                    amounts.mem[at],
                    &shape.groups[0].resources,
                    suits,
                    1,
                ) > 0
        });
        self.requests.known[number].sleep = (!wakes).then_some(Sleep {
            seen: self.requests.changes.len(),
            ..sleep
        });
        !wakes
    }

    /// True if a request fits nowhere, even on nodes that are closed or reserved. It sleeps then.
    pub fn lacks_room(&mut self, shape: &Shape<'_>, checks: &mut u64) -> bool {
        if self.is_asleep(shape, checks) {
            return true;
        }
        let mut search_checks = 0;
        let fits = self.undone(|capacity| {
            capacity.access = Access::Any;
            place(
                capacity,
                shape,
                &shape.least(),
                Leeway::ALL,
                &mut search_checks,
            )
            .is_some()
        });
        *checks += search_checks;
        // The search for several groups is bounded, so its failure proves nothing about later rounds.
        if let (false, Some(number), [_]) = (fits, shape.request, shape.groups) {
            self.requests.known[number].sleep = Some(Sleep {
                seen: self.requests.changes.len(),
                search_checks,
            });
        }
        !fits
    }
}
