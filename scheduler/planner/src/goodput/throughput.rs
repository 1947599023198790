//! The throughput model of adaptive-batch jobs, which predicts step times.
//!
//! Source: Qiao et al., "Pollux: Co-adaptive Cluster Scheduling for Goodput-Optimized Deep Learning", OSDI 2021,
//! section 3.2 (equations 8 to 11). There is one model per GPU model, as in Jayaram Subramanya et al., "Sia:
//! Heterogeneity-aware, goodput-optimized ML-cluster scheduling", SOSP 2023, section 3.3.

/// A negligible time: the synchronisation cost of a single worker, and the lower bound of the time parameters.
pub const EPSILON_S: f64 = 1e-8;

/// The fitted parameters of the step time, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct ThroughputModel {
    /// Fixed part of the time to compute the gradients of one micro-batch.
    pub compute_fixed_s: f64,
    /// Compute time per sample of a micro-batch.
    pub compute_per_sample_s: f64,
    /// Time to synchronise two workers on different nodes.
    pub across_fixed_s: f64,
    /// Additional inter-node synchronisation time per worker beyond the second.
    pub across_per_worker_s: f64,
    /// Time to synchronise two workers on one node.
    pub within_fixed_s: f64,
    /// Additional intra-node synchronisation time per worker beyond the second.
    pub within_per_worker_s: f64,
    /// Overlap of computation and synchronisation, from 1 (none) to 10 (nearly complete).
    pub overlap: f64,
}

/// One worker's share of an optimiser step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalBatch {
    /// Micro-batch size.
    pub samples: u32,
    /// Gradient accumulation steps before the final, synchronising micro-batch.
    pub accumulated: u32,
}

impl LocalBatch {
    /// Returns the global batch size.
    pub fn global(&self, workers: u32) -> f64 {
        f64::from(workers) * f64::from(self.samples) * f64::from(self.accumulated + 1)
    }
}

impl ThroughputModel {
    /// Time to compute the gradients of one micro-batch.
    pub fn compute_s(&self, samples: f64) -> f64 {
        self.compute_fixed_s + self.compute_per_sample_s * samples
    }

    /// Time to synchronise the workers.
    pub fn synchronise_s(&self, nodes: u32, workers: u32) -> f64 {
        let (fixed_s, per_worker_s) = match (nodes, workers) {
            (2.., _) => (self.across_fixed_s, self.across_per_worker_s),
            (_, 2..) => (self.within_fixed_s, self.within_per_worker_s),
            _ => (EPSILON_S, EPSILON_S),
        };
        fixed_s + per_worker_s * (f64::from(workers) - 2.0).max(EPSILON_S)
    }

    /// Time of one update of the parameters: all micro-batches and the synchronisation.
    pub fn iteration_s(&self, nodes: u32, workers: u32, batch: LocalBatch) -> f64 {
        let compute_s = self.compute_s(f64::from(batch.samples));
        let last_s = overlapped_time(compute_s, self.synchronise_s(nodes, workers), self.overlap);
        f64::from(batch.accumulated) * compute_s + last_s
    }

    /// Lower bound of `iteration_s`, reached if computation and synchronisation overlap completely.
    pub fn min_iteration_s(&self, synchronise_s: f64, batch: LocalBatch) -> f64 {
        let compute_s = self.compute_s(f64::from(batch.samples));
        f64::from(batch.accumulated) * compute_s + compute_s.max(synchronise_s)
    }
}

/// Returns `(a^overlap + b^overlap)^(1/overlap)` of two positive times, without overflow.
pub(super) fn overlapped_time(a: f64, b: f64, overlap: f64) -> f64 {
    let (shorter, longer) = if a < b { (a, b) } else { (b, a) };
    let ratio = (shorter / longer).powf(overlap);
    longer * (ratio.ln_1p() / overlap).exp()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODEL: ThroughputModel = ThroughputModel {
        compute_fixed_s: 0.1,
        compute_per_sample_s: 0.01,
        across_fixed_s: 0.3,
        across_per_worker_s: 0.02,
        within_fixed_s: 0.05,
        within_per_worker_s: 0.001,
        overlap: 1.0,
    };

    /// Takes 0.2 s to compute under `MODEL`.
    const BATCH: LocalBatch = LocalBatch {
        samples: 10,
        accumulated: 0,
    };

    fn assert_near(a: f64, b: f64) {
        assert!((a - b).abs() < 1e-6, "{a} is not {b}");
    }

    #[test]
    fn single_worker_has_no_synchronisation_cost() {
        assert_near(MODEL.iteration_s(1, 1, BATCH), 0.2);
    }

    #[test]
    fn intra_node_and_inter_node_costs_differ() {
        assert_near(MODEL.iteration_s(1, 4, BATCH), 0.2 + 0.05 + 2.0 * 0.001);
        assert_near(MODEL.iteration_s(2, 4, BATCH), 0.2 + 0.3 + 2.0 * 0.02);
    }

    #[test]
    fn accumulated_micro_batches_compute_but_do_not_synchronise() {
        let batch = LocalBatch {
            accumulated: 3,
            ..BATCH
        };
        assert_near(MODEL.iteration_s(2, 2, batch), 4.0 * 0.2 + 0.3);
        assert_near(batch.global(2), 80.0);
    }

    #[test]
    fn overlapped_time_approaches_longer_part() {
        assert_near(overlapped_time(0.3, 0.4, 2.0), 0.5);
        assert_near(overlapped_time(0.3, 3.0, 10.0), 3.0);
        assert_near(overlapped_time(0.2, 0.1, 1.0), 0.3);
    }
}
