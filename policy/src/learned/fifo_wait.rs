//! How long the jobs of a queue would wait if they started in the order of their arrival. Nobody is to wait much longer.
//!
//! That order would have started as many GPUs as were really started, so it would now be at the job where arrivals add up to that.

use std::collections::VecDeque;

/// A long wait is forgotten within about so many milliseconds.
const FADE_MS: f64 = 7.0 * 86_400_000.0;

/// Of one queue.
#[derive(Clone, Debug, Default)]
pub(super) struct Turn {
    /// When each job came that would still wait, and its thousandths of GPUs.
    waiting: VecDeque<(u64, u64)>,
    /// What was started beyond the jobs that would have been.
    started_milligpu: u64,
    longest_ms: f64,
    at_ms: u64,
}

impl Turn {
    pub(super) fn arrives(&mut self, at_ms: u64, milligpu: u64) {
        self.waiting.push_back((at_ms, milligpu));
    }

    /// A job has started for the first time, or has gone without.
    pub(super) fn leaves(&mut self, milligpu: u64) {
        self.started_milligpu += milligpu;
        while let Some((_, first)) = self
            .waiting
            .pop_front_if(|(_, first)| *first <= self.started_milligpu)
        {
            self.started_milligpu -= first;
        }
    }

    /// The longest wait lately, in seconds.
    pub(super) fn longest_s(&mut self, now_ms: u64) -> f64 {
        let since_ms = now_ms.saturating_sub(std::mem::replace(&mut self.at_ms, now_ms));
        let now = self
            .waiting
            .front()
            .map_or(0, |(at_ms, _)| now_ms.saturating_sub(*at_ms));
        if since_ms > 0 {
            self.longest_ms *= (-(since_ms as f64) / FADE_MS).exp();
        }
        self.longest_ms = self.longest_ms.max(now as f64);
        self.longest_ms / 1000.0
    }

    /// True if nothing is lost by forgetting it.
    pub(super) fn is_idle(&mut self, now_ms: u64) -> bool {
        self.waiting.is_empty() && self.longest_s(now_ms) < 60.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_at_the_job_where_arrivals_add_up_to_what_was_started() {
        let mut turn = Turn::default();
        for (at_ms, gpus) in [(0, 8), (1_000, 4), (2_000, 4)] {
            turn.arrives(at_ms, gpus);
        }
        // The two small ones have passed, and the large one would have had their GPUs.
        turn.leaves(4);
        turn.leaves(4);
        assert_eq!(turn.longest_s(100_000), 99.0);
        turn.leaves(8);
        assert!(turn.longest_s(200_000) > 98.0 && !turn.is_idle(200_000));
        assert!(turn.is_idle(30 * 86_400_000));
    }
}
