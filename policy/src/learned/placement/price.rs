//! Prices GPU models: what a job's GPU time costs other jobs, and which models are so slow that the job should wait.

use berth_planner::{GpuModel, GpuSupply, Job};
use berth_types::AttemptEnd;

use super::rule::{JobPrediction, MAX_FILL, MIN_WAIT_GAIN_S, MIN_WAIT_SPEEDUP};
use super::speeds::{self, SpeedEstimate};
use super::{LearnedPlacer, PlacementMode};
use crate::duration;

/// The price of an average GPU on a full cluster.
const FULL_PRICE: f64 = 0.3;
/// Standard deviations by which an estimated speed-up is discounted.
const SPEEDUP_MARGIN_SD: f64 = 0.5;
/// A gang that spans models holds the faster GPUs at the speed of the slower. On a full cluster, that costs others this
/// multiple of its own loss.
const GANG_WASTE: f64 = 30.0;

/// The seconds by which others are delayed for each second that a job holds one GPU of a model. The GPU is valued at
/// the average job's speed on it.
pub(super) fn gpu_price(placer: &LearnedPlacer, supply: &GpuSupply, speed: SpeedEstimate) -> f64 {
    let busy = 1.0 - f64::from(supply.free) / f64::from(supply.gpus.max(1));
    FULL_PRICE * placer.load.allocated * busy * speed.average_log.exp()
}

impl LearnedPlacer {
    /// Returns the models to avoid: those on which the job would lose more time than it would wait for faster ones.
    /// `release_rates` are the GPUs freed per second by model, and `ahead_gpus` those that earlier jobs wait for.
    pub(in crate::learned) fn slow_models(
        &self,
        job: &Job,
        prediction: &JobPrediction,
        supply: &[GpuSupply],
        release_rates: &[f64],
        ahead_gpus: f64,
        spans_nodes: bool,
    ) -> Vec<GpuModel> {
        // A job that has failed may not work on the faster models.
        let has_failed = job
            .past
            .iter()
            .any(|past| !matches!(past.end, AttemptEnd::Evicted { .. }));
        if self.mode != PlacementMode::Learned || !prediction.has_evidence || has_failed {
            return Vec::new();
        }
        let family = speeds::family_key_of(job);
        let can_move_later = job.spec.restart.change_gpu_type
            && self.speeds.is_checkpointing(family)
            && job.tolerates_restarts();
        if can_move_later {
            return Vec::new();
        }

        let speeds = self.speeds.for_family(family);
        let usable = supply.iter().filter(|supply| supply.gpus > 0);
        let mut models: Vec<_> = usable
            .filter_map(|supply| Some((supply, self.model_index(&supply.model.name)?)))
            .collect();
        models.sort_by(|(_, a), (_, b)| speeds[*b].log.total_cmp(&speeds[*a].log));
        let gpus = duration::requested_gpus(job);
        let mut loss_weight = 1.0;
        if spans_nodes {
            loss_weight += GANG_WASTE * self.load.allocated.powi(2);
        }

        // Find the smallest set of fastest models that is worth waiting for, and avoid the rest.
        for fast_count in 1..models.len() {
            let (fast, slow) = models.split_at(fast_count);
            let fast_gpus: f64 = fast.iter().map(|(supply, _)| f64::from(supply.gpus)).sum();
            // The fast models must have about as much memory as the slow ones, or enough for the measured peak.
            let has_memory = max_bytes(fast) >= MAX_FILL * max_bytes(slow)
                || prediction
                    .peak_bytes
                    .is_some_and(|peak| peak <= MAX_FILL * max_bytes(fast));

            let speed_at = |position: usize| {
                let (_, index) = models[position];
                speeds[index]
            };
            let faster = speed_at(fast_count - 1);
            let slower = speed_at(fast_count);
            let log_speedup =
                faster.log - slower.log - SPEEDUP_MARGIN_SD * faster.log_sd.hypot(slower.log_sd);
            // The runtime on the faster model, times the fraction by which the slower one would extend it.
            let loss_s = prediction.mean_remaining_s * (-faster.log).exp() * log_speedup.exp_m1();
            let release_rate: f64 = fast.iter().map(|&(_, index)| release_rates[index]).sum();
            let wait_s = prediction.wait_s(gpus, ahead_gpus, release_rate);
            let pays_off = log_speedup >= MIN_WAIT_SPEEDUP.ln()
                && loss_weight * loss_s > wait_s
                && loss_s >= MIN_WAIT_GAIN_S;
            if has_memory && fast_gpus >= gpus && pays_off {
                return slow.iter().map(|(slow, _)| slow.model.clone()).collect();
            }
        }
        Vec::new()
    }
}

/// Returns the largest GPU memory among the models.
fn max_bytes(models: &[(&GpuSupply, usize)]) -> f64 {
    let sizes = models.iter().map(|(supply, _)| supply.model.mem_bytes);
    sizes.max().unwrap_or(0) as f64
}
