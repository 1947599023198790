//! Requests wait in their order. One misses if it is not done by the end of the next tick, and its client gives up after a minute.

use std::collections::VecDeque;
use std::ops::Range;

use super::load::Load;
use crate::network::Network;
use crate::scaler::{Scaler, Situation};
use crate::{MINUTE, TICK_S};

/// Requests that wait, by the ticks since they came.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Queue([f64; MINUTE]);

impl Queue {
    /// Takes a tick's requests and serves up to `room`. Answers with those served, and those that have missed now.
    pub fn tick(&mut self, requests: f64, room: f64) -> (f64, f64) {
        self.0.copy_within(..MINUTE - 1, 1);
        self.0[0] = requests;
        let mut left = room;
        for waiting in self.0.iter_mut().rev() {
            let served = waiting.min(left);
            (*waiting, left) = (*waiting - served, left - served);
        }
        (room - left, self.0[1])
    }

    /// Requests that wait.
    pub fn waiting(&self) -> f64 {
        self.0[..MINUTE - 1].iter().sum()
    }
}

/// A model of NVML's utilisation and power, as shares, for replicas that are so busy. Utilisation is the time in which any kernel runs,
/// so it saturates early on a server that batches. Power keeps rising.
pub fn gpu_readings(busy: f64) -> (f64, f64) {
    let utilisation = 1.0 - (1.0 - busy).powi(4);
    (utilisation, 0.2 + 0.4 * utilisation + 0.4 * busy)
}

/// Decides about replicas.
pub trait Control {
    /// How many, after this tick of the load.
    fn replicas(&mut self, load: &Load, tick: usize, now: &Situation) -> u32;
}

/// Berth's own; the reactive rule without a network.
#[derive(Clone, Debug)]
pub struct Learned<'n>(pub Option<&'n Network>, pub Scaler);

impl Control for Learned<'_> {
    fn replicas(&mut self, load: &Load, tick: usize, now: &Situation) -> u32 {
        let decision = (self.1).decide(self.0, &load.terms, &load.sights[tick], now);
        decision.replicas
    }
}

/// Of the ticks that are judged.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Outcome {
    /// Starting ones count.
    pub replica_hours: f64,
    /// Share of the requests.
    pub missed: f64,
    /// Replicas that were begun.
    pub starts: u64,
}

/// Runs from the tick `from` on, with replicas that suit the load there. Those that are still starting are stopped first.
pub fn run(load: &Load, control: &mut impl Control, from: usize, judged: Range<usize>) -> Outcome {
    let room = load.terms.each / MINUTE as f64;
    let start_ticks = (load.terms.start_s / TICK_S as f64).ceil() as usize;
    let first = load.requests[from..].iter().take(MINUTE).sum::<f32>();
    let mut ready = ((1.3 * f64::from(first) / load.terms.each).ceil() as u32).min(load.terms.most);
    let mut wanted = ready;
    let (mut queue, mut starting) = (Queue::default(), VecDeque::<(usize, u32)>::new());
    let (mut outcome, mut all) = (Outcome::default(), 0.0);
    for tick in from..judged.end {
        while let Some((_, count)) = starting.pop_front_if(|(at, _)| *at <= tick) {
            ready += count;
        }
        let (requests, capacity) = (f64::from(load.requests[tick]), f64::from(ready) * room);
        let (served, missed) = queue.tick(requests, capacity);
        let busy = served / capacity.max(f64::MIN_POSITIVE);
        let (gpu_utilisation, gpu_power) = gpu_readings(busy);
        let now = Situation {
            ready,
            wanted,
            queue: queue.waiting(),
            in_flight: busy * f64::from(ready),
            has_requests: false,
            requests,
            missed,
            busy,
            gpu_utilisation: Some(gpu_utilisation),
            gpu_power: Some(gpu_power),
            worth: load.worth,
        };
        let next = control.replicas(load, tick, &now);
        let (starts, mut surplus) = (next.saturating_sub(wanted), wanted.saturating_sub(next));
        starting.extend((starts > 0).then_some((tick + 1 + start_ticks, starts)));
        while let Some((_, count)) = starting.back_mut().filter(|_| surplus > 0) {
            let stopped = surplus.min(*count);
            (*count, surplus) = (*count - stopped, surplus - stopped);
            starting.pop_back_if(|(_, count)| *count == 0);
        }
        ready -= surplus;
        let replicas = std::mem::replace(&mut wanted, next);
        if tick >= judged.start {
            outcome.replica_hours += f64::from(replicas);
            outcome.missed += missed;
            outcome.starts += u64::from(starts);
            all += requests;
        }
    }
    outcome.replica_hours *= TICK_S as f64 / 3_600.0;
    outcome.missed = (outcome.missed / all.max(f64::MIN_POSITIVE)).min(1.0);
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_misses_once_after_the_next_tick_and_waits_for_a_minute() {
        let mut queue = Queue::default();
        assert_eq!(queue.tick(25.0, 10.0), (10.0, 0.0));
        assert_eq!(queue.tick(0.0, 10.0), (10.0, 5.0));
        assert_eq!(queue.tick(0.0, 10.0), (5.0, 0.0));
        let missed = [9.0, 0.0, 0.0, 0.0, 0.0, 0.0].map(|requests| queue.tick(requests, 0.0).1);
        assert_eq!((missed.iter().sum::<f64>(), queue.waiting()), (9.0, 0.0));
    }
}
