//! Translates a job and the cluster into a [`Decision`], which is all that the rule and the agent see.

use berth_placement::{Decision, JobProfile, ModelSet, ModelState};
use berth_planner::policy::ClusterSnapshot;
use berth_planner::{GpuModel, GpuSupply, Job};

use super::evaluation::{JobPrediction, MAX_FILL};
use super::{LearnedPlacer, attempts, speeds};
use crate::duration;
use crate::learned::victims::saves_work_on_stop;

/// Assumed runtime of a service replica, which never completes.
const REPLICA_RUNTIME_S: f64 = 7.0 * 86_400.0;

impl LearnedPlacer {
    /// Returns a decision that has no offers yet, and does not let the job wait.
    pub(super) fn describe(
        &self,
        view: &ClusterSnapshot,
        job: &Job,
        prediction: &JobPrediction,
        supply: &[GpuSupply],
    ) -> Decision {
        let speeds = self.speeds.for_family(speeds::family_key_of(job));
        let rates = if prediction.release_rates.is_empty() {
            &self.release_rates
        } else {
            &prediction.release_rates
        };
        let model_state = |supply: &GpuSupply| {
            let index = self.model_index(&supply.model.name);
            ModelState {
                gpus: f64::from(supply.gpus),
                free: f64::from(supply.free),
                idle_nodes: f64::from(supply.idle_nodes),
                release_rate: index
                    .and_then(|index| rates.get(index).copied())
                    .unwrap_or(0.0),
                speed: index.map(|index| speeds[index]).unwrap_or_default(),
                is_awaitable: true,
            }
        };
        let delay_used = |fifo_start_ms: u64| {
            let allowed_ms = view.state.delay_left_ms(job, fifo_start_ms).max(1);
            view.now_ms.saturating_sub(fifo_start_ms) as f64 / allowed_ms as f64
        };
        let kind = job.kind();
        let profile = JobProfile {
            id: job.id.0,
            gpus: duration::requested_gpus(job),
            spans_nodes: prediction.spans_nodes,
            remaining_s: if kind.serves_requests() {
                REPLICA_RUNTIME_S
            } else {
                prediction.remaining_s
            },
            mean_remaining_s: prediction.mean_remaining_s,
            has_evidence: prediction.has_evidence,
            time_limit_s: (job.spec.time_limit_ms > 0)
                .then(|| job.spec.time_limit_ms as f64 / 1000.0),
            waited_s: prediction.waited_s,
            delay_used: job.delay.fifo_start_ms.map(delay_used),
            keeps_work: saves_work_on_stop(view, job) || kind.is_stateless(),
            may_probe: self.may_probe
                && job.first_started_ms.is_none()
                && kind.can_wait_for_better_gpus(),
            slow_models: (0..supply.len())
                .filter(|model| prediction.slow_models.contains(&supply[*model].model))
                .collect(),
            queued_ahead_gpus: prediction.queued_ahead_gpus,
            declined_ahead_gpus: 0.0,
        };
        Decision {
            job: profile,
            models: supply.iter().map(model_state).collect(),
            load: self.load,
            ..Decision::default()
        }
    }

    /// Returns the models on which the job would lose more time than it would wait for faster ones.
    pub(in crate::learned) fn slow_models(
        &self,
        view: &ClusterSnapshot,
        job: &Job,
        prediction: &JobPrediction,
        supply: &[GpuSupply],
    ) -> Vec<GpuModel> {
        let can_move_later = job.spec.restart.change_gpu_type
            && job.tolerates_restarts()
            && self.speeds.is_checkpointing(speeds::family_key_of(job));
        if self.is_baseline()
            || !prediction.has_evidence
            || attempts::has_failed(job)
            || can_move_later
        {
            return Vec::new();
        }
        let usable: ModelSet = (0..supply.len())
            .filter(|model| supply[*model].gpus > 0)
            .collect();
        let max_bytes = |models: ModelSet| {
            models
                .iter()
                .map(|model| supply[model].model.mem_bytes)
                .max()
                .unwrap_or(0) as f64
        };
        // The fast models must have about as much memory as the slow ones, or enough for the measured peak.
        let has_memory = |slow: ModelSet| {
            let fast_bytes = max_bytes(usable - slow);
            fast_bytes >= MAX_FILL * max_bytes(slow)
                || prediction
                    .peak_bytes
                    .is_some_and(|peak| peak <= MAX_FILL * fast_bytes)
        };
        let slow = self
            .config
            .rule
            .slow_models(&self.describe(view, job, prediction, supply), has_memory);
        slow.iter()
            .map(|model| supply[model].model.clone())
            .collect()
    }
}
