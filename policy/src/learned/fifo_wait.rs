//! Estimates how long a queue's jobs would wait under FIFO. No job should wait much longer than that.
//!
//! FIFO would have started as many GPUs as were actually started, so its head would be the job at which the arrivals
//! add up to that number.

use std::collections::VecDeque;

/// Time constant with which a long wait is forgotten.
const DECAY_MS: f64 = 7.0 * 86_400_000.0;
const NEGLIGIBLE_WAIT_S: f64 = 60.0;

/// A virtual FIFO queue that shadows one real queue.
#[derive(Clone, Debug, Default)]
pub struct FifoWaitEstimator {
    /// Arrival time and milli-GPUs of each job that would still be pending.
    waiting: VecDeque<(u64, u64)>,
    /// GPUs actually started beyond those of the jobs that FIFO would have started.
    started_milligpu: u64,
    max_wait_ms: f64,
    updated_ms: u64,
}

impl FifoWaitEstimator {
    pub fn on_arrival(&mut self, at_ms: u64, milligpu: u64) {
        self.waiting.push_back((at_ms, milligpu));
    }

    /// Records that a job has started for the first time, or has ended without starting.
    pub fn on_departure(&mut self, milligpu: u64) {
        self.started_milligpu += milligpu;
        while let Some(&(_, head_milligpu)) = self.waiting.front()
            && head_milligpu <= self.started_milligpu
        {
            self.waiting.pop_front();
            self.started_milligpu -= head_milligpu;
        }
    }

    /// Returns the decaying maximum of the head's wait.
    pub fn max_wait_s(&mut self, now_ms: u64) -> f64 {
        let elapsed_ms = now_ms.saturating_sub(self.updated_ms);
        self.updated_ms = now_ms;
        if elapsed_ms > 0 {
            self.max_wait_ms *= (-(elapsed_ms as f64) / DECAY_MS).exp();
        }
        if let Some(&(arrived_ms, _)) = self.waiting.front() {
            let head_wait_ms = now_ms.saturating_sub(arrived_ms);
            self.max_wait_ms = self.max_wait_ms.max(head_wait_ms as f64);
        }
        self.max_wait_ms / 1000.0
    }

    /// True if the estimator can be dropped without loss.
    pub fn is_idle(&mut self, now_ms: u64) -> bool {
        self.waiting.is_empty() && self.max_wait_s(now_ms) < NEGLIGIBLE_WAIT_S
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fifo_head_is_where_arrivals_sum_to_started_gpus() {
        let mut fifo = FifoWaitEstimator::default();
        for (at_ms, gpus) in [(0, 8), (1_000, 4), (2_000, 4)] {
            fifo.on_arrival(at_ms, gpus);
        }
        // The two small jobs overtake. Under FIFO, the large one would have had their GPUs.
        fifo.on_departure(4);
        fifo.on_departure(4);
        // FIFO's head is now the job that arrived after 1 s.
        assert_eq!(fifo.max_wait_s(100_000), 99.0);
        // Once the queue is empty, that wait fades only over days.
        fifo.on_departure(8);
        assert!(fifo.max_wait_s(200_000) > 98.0);
        assert!(!fifo.is_idle(200_000));
        assert!(fifo.is_idle(30 * 86_400_000));
    }
}
