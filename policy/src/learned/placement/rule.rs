//! The placement heuristic: minimises the expected time to completion, including work lost to faults and the
//! [price](super::price) of the GPUs.

use berth_planner::policy::ClusterSnapshot;
use berth_planner::{CandidatePlacement, GpuSupply, Job, PlacementCandidates};
use berth_types::MILLI;

use super::attempts::{self, ModelCompatibility};
use super::conditions::BASE_HAZARD;
use super::price::gpu_price;
use super::speeds::{self, SpeedEstimate};
use super::{CURRENT_PLACEMENT, LearnedPlacer};
use crate::duration;
use crate::learned::victims::saves_work_on_stop;

const DAY_S: f64 = 86_400.0;
/// Assumed runtime of a job without any estimate.
const DEFAULT_RUNTIME_S: f64 = 3_600.0;
/// Assumed runtime of a service replica, which never completes.
const REPLICA_RUNTIME_S: f64 = 7.0 * DAY_S;
/// A job risks reaching its time limit if that is less than this multiple of its mean runtime.
const TIME_LIMIT_MARGIN: f64 = 2.0;
/// Cost of a fault beyond the lost work.
const RESTART_S: f64 = 600.0;
/// Work that a checkpointing job loses in a fault.
const SINCE_CHECKPOINT_S: f64 = 900.0;
/// Assumed time to fetch a job's datasets, whose size is not known in advance.
const FETCH_S: f64 = 300.0;
/// Relative slowdown of a gang per network layer that it spans, and per doubling of its nodes.
const SPREAD_PENALTY: f64 = 0.05;
/// Tie-breaking costs: for the free share of the chosen nodes, and for mixing models, which wastes the faster one.
const SLACK_COST: f64 = 0.000_3;
const MIXING_COST: f64 = 0.01;
/// A model that a family has not run on counts as faster by this share of its uncertainty, so that it gets tried.
const OPTIMISM: f64 = 0.15;
/// One short job in `PROBE_EVERY` probes a model on which its family's speed is unknown, while the family's total runs
/// are within `PROBE_RUNS`. The upper bound also ends the probing of a model on which the jobs fail.
const PROBE_EVERY: u64 = 4;
const PROBE_RUNS: std::ops::Range<f64> = 3.0..20.0;
/// A probe must run long enough to be measured.
const PROBE_MIN_S: f64 = 120.0;
/// Extra GPU-seconds that a probe may take, compared with the best model.
const PROBE_MAX_COST_S: f64 = 1_800.0;
/// Below this cluster load, the slower models are not needed.
const PROBE_MIN_LOAD: f64 = 0.25;
/// A job waits for faster GPUs only for this speed-up, and if it saves `MIN_WAIT_GAIN_S`.
pub(super) const MIN_WAIT_SPEEDUP: f64 = 1.25;
pub(super) const MIN_WAIT_GAIN_S: f64 = 60.0;
/// Standard deviations by which the speed-up is discounted before a job waits for it.
const WAIT_MARGIN_SD: f64 = 1.0;
/// A job that joins the queue for a model delays later ones, by about this multiple of its own wait.
const WAIT_EXTERNALITY: f64 = 1.0;
pub(in crate::learned) const MIN_MOVE_SPEEDUP: f64 = 1.15;
/// A job moves only if it saves this multiple of the move's cost.
const MIN_MOVE_PAYOFF: f64 = 5.0;
/// Cost of a move beyond the job's start-up: writing and reading the checkpoint.
const MOVE_S: f64 = 60.0;
/// Longest wait for GPUs with enough memory. The family's peak may be that of a larger job.
pub(super) const MEMORY_WAIT_S: f64 = 21_600.0;
/// A peak above this share of a GPU's memory may have been cut off by it. Memory within this share of another counts
/// as equal.
pub(super) const MAX_FILL: f64 = 0.9;

/// The policy's predictions for a job that is being placed.
#[derive(Clone, Debug, Default)]
pub(in crate::learned) struct JobPrediction {
    /// Remaining runtime on an average GPU, as used for ordering jobs.
    pub(in crate::learned) remaining_s: f64,
    /// Mean remaining runtime, which long tails make far larger than `remaining_s`.
    pub(in crate::learned) mean_remaining_s: f64,
    pub(in crate::learned) waited_s: f64,
    /// Peak memory per GPU of the job or its family.
    pub(in crate::learned) peak_bytes: Option<f64>,
    /// False if the runtime is only the built-in prior.
    pub(in crate::learned) has_evidence: bool,
    /// GPUs that running jobs are expected to free per second, by model. Empty if the job may not wait.
    pub(in crate::learned) release_rates: Vec<f64>,
    /// Start-up time of a running job. `None` for a pending job.
    pub(in crate::learned) restart_s: Option<f64>,
}

impl JobPrediction {
    /// True if the candidates are for a move, so that they include the [`CURRENT_PLACEMENT`].
    pub(super) fn is_running(&self) -> bool {
        self.restart_s.is_some()
    }

    /// Estimates the wait for GPUs that are freed at `rate`. A gang needs all of its GPUs at once, and a long wait so
    /// far predicts a long one ahead.
    pub(super) fn wait_s(&self, gpus: f64, ahead_gpus: f64, rate: f64) -> f64 {
        (ahead_gpus + gpus * (1.0 + gpus.max(1.0).ln())) / rate + self.waited_s
    }

    pub(super) fn from_spec(job: &Job) -> Self {
        let remaining_s =
            duration::declared_ms(job).map_or(DEFAULT_RUNTIME_S, |ms| ms as f64 / 1000.0);
        Self {
            remaining_s,
            mean_remaining_s: remaining_s,
            ..Self::default()
        }
    }
}

/// Whether a job can run on a model: by its memory, or by the job's own [`ModelCompatibility`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ModelFit {
    Yes,
    Unknown,
    No,
}

/// A placement, or the option of waiting, with its expected cost.
#[derive(Clone, Debug)]
pub(super) struct CostedCandidate {
    /// Index into the available placements, or `None` for waiting.
    pub(super) placement: Option<usize>,
    /// Indexes into the supply.
    pub(super) models: Vec<usize>,
    /// The family's speed on the slowest of `models`.
    pub(super) speed: SpeedEstimate,
    /// Log speeds of this family and of the average one, relative to the best model that suits the job.
    pub(super) log_speed: f64,
    pub(super) average_log_speed: f64,
    /// Fraction of full speed of the slowest GPU.
    pub(super) speed_factor: f64,
    /// Faults per day and node beyond those of healthy hardware.
    pub(super) hazard: f64,
    /// The share of the chosen nodes' GPUs that stays free.
    pub(super) slack: f64,
    /// The share of the model's GPUs that stays free.
    pub(super) free_share: f64,
    pub(super) fit: ModelFit,
    pub(super) mem_bytes: u64,
    /// False if GPU memory or the job's past attempts rule the candidate out.
    pub(super) is_eligible: bool,
    pub(super) risks_time_limit: bool,
    /// True if the model is treated as being as fast as the best one, so that it gets measured.
    pub(super) is_probe: bool,
    /// The expected time to completion.
    pub(super) expected_s: f64,
    /// Logarithm of `expected_s`, plus the cost to other jobs and the tie-breakers.
    pub(super) cost: f64,
}

impl CostedCandidate {
    pub(super) fn waits(&self) -> bool {
        self.placement.is_none()
    }

    /// True if the job is known to fit, or the GPUs have about as much memory as the largest that are free.
    fn has_memory(&self, max_free_bytes: u64) -> bool {
        self.fit == ModelFit::Yes || self.mem_bytes as f64 >= MAX_FILL * max_free_bytes as f64
    }
}

/// The costs of all of a job's candidates.
pub(super) struct PlacementEvaluation<'e> {
    pub(super) job: &'e Job,
    pub(super) prediction: &'e JobPrediction,
    pub(super) available: &'e PlacementCandidates,
    pub(super) gpus: f64,
    /// One candidate per available placement, followed by waiting if that could pay off.
    pub(super) candidates: Vec<CostedCandidate>,
    /// True if no free GPU has enough memory, and others do.
    pub(super) must_wait: bool,
    /// Limit on the job's total wait.
    pub(super) max_wait_s: f64,
    /// The family's speeds, indexed like the supply.
    speeds: Vec<SpeedEstimate>,
    /// True if a job of the family has checkpointed on request.
    family_checkpoints: bool,
    pub(super) compatibility: Option<ModelCompatibility>,
}

impl<'e> PlacementEvaluation<'e> {
    pub(super) fn new(
        placer: &LearnedPlacer,
        view: &ClusterSnapshot,
        job: &'e Job,
        prediction: &'e JobPrediction,
        available: &'e PlacementCandidates,
    ) -> Self {
        let family = speeds::family_key_of(job);
        let by_model = placer.speeds.for_family(family);
        let speed = |supply: &GpuSupply| {
            placer
                .model_index(&supply.model.name)
                .map(|index| by_model[index])
                .unwrap_or_default()
        };
        let mut evaluation = Self {
            job,
            prediction,
            available,
            gpus: duration::requested_gpus(job),
            candidates: Vec::with_capacity(available.placements.len() + 1),
            must_wait: false,
            max_wait_s: 0.0,
            compatibility: ModelCompatibility::infer(&view.state, job, &available.supply),
            family_checkpoints: placer.speeds.is_checkpointing(family),
            speeds: available.supply.iter().map(speed).collect(),
        };

        let keeps_work = saves_work_on_stop(view, job) || job.kind().is_stateless();
        for (index, placement) in available.placements.iter().enumerate() {
            let candidate = evaluation.cost_placement(placer, index, placement, keeps_work);
            evaluation.candidates.push(candidate);
        }
        let max_free_bytes = evaluation.mark_eligible();
        if let Some(restart_s) = prediction.restart_s {
            evaluation.price_moves(restart_s + MOVE_S);
        } else if let Some(ahead_milligpu) = available.waiting_ahead {
            let ahead_gpus = ahead_milligpu as f64 / f64::from(MILLI);
            evaluation.add_wait_candidate(placer, ahead_gpus, max_free_bytes);
        }
        evaluation
    }

    /// Marks the candidates whose GPU model and memory suit the job. Returns the largest GPU memory among the
    /// candidates on which the job is not known to fail.
    fn mark_eligible(&mut self) -> u64 {
        let compatibility = self.compatibility;
        let fails = |candidate: &CostedCandidate| match compatibility {
            Some(ModelCompatibility::FailsOn(model)) => candidate.models.contains(&model),
            Some(ModelCompatibility::WorksOn(_)) | None => false,
        };
        let working = self.candidates.iter().filter(|candidate| !fails(candidate));
        let max_bytes = working.map(|candidate| candidate.mem_bytes).max();

        // A failing model, or one that does not fit, is ruled out only if there is an alternative.
        let is_usable = |candidate: &CostedCandidate| {
            max_bytes.is_none_or(|bytes| !fails(candidate) && candidate.has_memory(bytes))
        };
        let fits = |candidate: &CostedCandidate| candidate.fit != ModelFit::No;
        let any_fits = self
            .candidates
            .iter()
            .any(|candidate| is_usable(candidate) && fits(candidate));
        for candidate in &mut self.candidates {
            candidate.is_eligible = is_usable(candidate) && (fits(candidate) || !any_fits);
        }
        max_bytes.unwrap_or(0)
    }

    /// Returns the remaining runtime on an average GPU.
    pub(super) fn remaining_s(&self) -> f64 {
        if self.job.kind().serves_requests() {
            REPLICA_RUNTIME_S
        } else {
            self.prediction.remaining_s
        }
    }

    /// Returns a candidate on `models`, assuming healthy GPUs and no other costs.
    fn ideal_candidate(&self, models: &[usize]) -> CostedCandidate {
        let supply = &self.available.supply;
        let speed = models
            .iter()
            .map(|model| self.speeds[*model])
            .min_by(|a, b| a.log.total_cmp(&b.log))
            .unwrap_or_default();
        let smallest = models
            .iter()
            .copied()
            .min_by_key(|model| supply[*model].model.mem_bytes);
        let supplies = || models.iter().map(|model| &supply[*model]);
        let free: f64 = supplies().map(|model| f64::from(model.free)).sum();
        let total: f64 = supplies().map(|model| f64::from(model.gpus)).sum();

        let mut best_log = speed.log;
        let mut best_average_log = speed.average_log;
        for (other, model) in self.speeds.iter().zip(supply) {
            if model.gpus > 0 {
                best_log = best_log.max(other.log);
                best_average_log = best_average_log.max(other.average_log);
            }
        }
        CostedCandidate {
            placement: None,
            models: models.to_vec(),
            speed,
            log_speed: speed.log - best_log,
            average_log_speed: speed.average_log - best_average_log,
            speed_factor: 1.0,
            hazard: 0.0,
            slack: 0.0,
            free_share: (free - self.gpus).max(0.0) / total.max(1.0),
            fit: match self.compatibility {
                Some(ModelCompatibility::WorksOn(model)) if models == [model] => ModelFit::Yes,
                Some(ModelCompatibility::WorksOn(_)) => ModelFit::No,
                Some(ModelCompatibility::FailsOn(_)) | None => {
                    smallest.map_or(ModelFit::Yes, |model| self.memory_fit(model))
                }
            },
            mem_bytes: smallest.map_or(0, |model| supply[model].model.mem_bytes),
            is_eligible: true,
            risks_time_limit: false,
            is_probe: false,
            expected_s: self.remaining_s() / speed.log.exp(),
            cost: 0.0,
        }
    }

    /// The logarithm of the factor by which the delay of other jobs adds to this one's own time.
    fn cost_to_others(&self, placer: &LearnedPlacer, models: &[usize]) -> f64 {
        let prices = models
            .iter()
            .map(|model| gpu_price(placer, &self.available.supply[*model], self.speeds[*model]));
        (self.gpus * prices.sum::<f64>() / models.len().max(1) as f64).ln_1p()
    }

    fn memory_fit(&self, model: usize) -> ModelFit {
        let mem_bytes = self.available.supply[model].model.mem_bytes as f64;
        let has_run = self.speeds[model].runs > 0.0;
        // A declared GPU type or memory is already enforced as a constraint.
        let mut groups = self.job.spec.groups.iter().map(|group| &group.resources);
        let is_constrained = groups.all(|request| {
            request.milligpu == 0 || request.gpu_mem_bytes > 0 || !request.gpu_types.is_empty()
        });
        if is_constrained || mem_bytes == 0.0 {
            return ModelFit::Yes;
        }
        match self.prediction.peak_bytes {
            Some(peak) if peak <= MAX_FILL * mem_bytes => ModelFit::Yes,
            // Some frameworks fill whatever GPU they get.
            Some(peak) if peak > mem_bytes && has_run => ModelFit::Unknown,
            Some(peak) if peak > mem_bytes => ModelFit::No,
            _ if has_run => ModelFit::Yes,
            _ => ModelFit::Unknown,
        }
    }

    /// `keeps_work` is true if a fault would lose only the work since the last checkpoint.
    fn cost_placement(
        &self,
        placer: &LearnedPlacer,
        index: usize,
        placement: &CandidatePlacement,
        keeps_work: bool,
    ) -> CostedCandidate {
        let mut candidate = self.ideal_candidate(&placement.models);
        let mut hazard = 0.0;
        let nodes = placement.nodes.len() as f64;
        let conditions = &placer.conditions;
        for (_, condition) in conditions.affecting(&placement.nodes, &placement.gpus) {
            candidate.speed_factor = candidate.speed_factor.min(condition.speed_factor);
            hazard += condition.hazard;
        }

        let spread = 1.0 + SPREAD_PENALTY * (f64::from(placement.distance()) + nodes.log2());
        let stretch = spread / candidate.speed_factor / candidate.speed.log.exp();
        let mean_run_s = self.prediction.mean_remaining_s.max(self.remaining_s()) * stretch;
        // A fault strikes halfway through the run, on average.
        let mut lost_s = mean_run_s / 2.0;
        if keeps_work {
            lost_s = lost_s.min(SINCE_CHECKPOINT_S);
        }
        // Faults per second times the cost of each: the fraction by which faults extend the run.
        let rework = (hazard + BASE_HAZARD * nodes) * (RESTART_S + lost_s) / DAY_S;
        let mut expected_s = self.remaining_s() * stretch * (1.0 + rework);
        if placement.fetches_datasets {
            expected_s += FETCH_S;
        }

        let limit_s = self.job.spec.time_limit_ms as f64 / 1000.0;
        let risks_time_limit = limit_s > 0.0 && TIME_LIMIT_MARGIN * mean_run_s > limit_s;
        let is_probe = !risks_time_limit && self.is_probe(placer, &candidate, mean_run_s);
        let mut optimism = OPTIMISM * candidate.speed.log_sd / (1.0 + candidate.speed.runs);
        if is_probe {
            optimism -= candidate.log_speed;
        }
        // A model that risks the job's time limit must not win by being cheap, so it gets the highest price.
        let externality = if risks_time_limit {
            (0..self.speeds.len())
                .map(|model| self.cost_to_others(placer, &[model]))
                .fold(0.0, f64::max)
        } else {
            self.cost_to_others(placer, &placement.models)
        };
        CostedCandidate {
            placement: Some(index),
            hazard: hazard / nodes,
            slack: placement.slack,
            risks_time_limit,
            is_probe,
            expected_s,
            cost: expected_s.ln() + externality - optimism
                + SLACK_COST * placement.slack
                + MIXING_COST * placement.models.len().saturating_sub(1) as f64,
            ..candidate
        }
    }

    fn is_probe(&self, placer: &LearnedPlacer, candidate: &CostedCandidate, run_s: f64) -> bool {
        let job = self.job;
        let is_probing_job = job.id.0.is_multiple_of(PROBE_EVERY)
            && job.first_started_ms.is_none()
            && job.kind().can_wait_for_better_gpus()
            && self.prediction.has_evidence;
        let is_untried_model = candidate.models.len() == 1 && candidate.speed.runs == 0.0;
        let extra_gpu_s = || -self.gpus * run_s * candidate.log_speed.exp_m1();
        placer.may_probe
            && placer.load.allocated >= PROBE_MIN_LOAD
            && is_probing_job
            && is_untried_model
            && PROBE_RUNS.contains(&self.speeds.iter().map(|speed| speed.runs).sum())
            && run_s >= PROBE_MIN_S
            && extra_gpu_s() <= PROBE_MAX_COST_S
    }

    /// Adds the cost of moving. A running job moves only to clearly faster GPUs, and to another model only if it has
    /// opted in and is known to work there.
    fn price_moves(&mut self, move_s: f64) {
        let speeds = &self.speeds;
        let Some((current, others)) = self.candidates.split_first_mut() else {
            return;
        };
        current.is_eligible = true;
        let placements = &self.available.placements;
        let can_leave = attempts::can_change_nodes(self.job);
        let may_change = self.job.spec.restart.change_gpu_type;
        for other in others {
            let is_allowed = |model: &usize| {
                current.models.contains(model) || (may_change && speeds[*model].runs > 0.0)
            };
            let has_memory = other.mem_bytes >= current.mem_bytes
                || (other.fit == ModelFit::Yes && self.prediction.peak_bytes.is_some());
            let speedup = (other.speed.log - current.speed.log).exp() * other.speed_factor
                / current.speed_factor;
            // `expected_s` is based on the runtime used for ordering, so the gain is scaled up to the mean runtime.
            let gain_s = (current.expected_s - other.expected_s)
                * (self.prediction.mean_remaining_s / self.prediction.remaining_s).max(1.0);
            let has_allowed_models = other.models.iter().all(is_allowed)
                && (may_change || other.models.len() == current.models.len());
            let keeps_nodes =
                |index: usize| placements[index].nodes == placements[CURRENT_PLACEMENT].nodes;
            let finds_checkpoint = can_leave || other.placement.is_some_and(keeps_nodes);
            let pays_off = speedup >= MIN_MOVE_SPEEDUP && gain_s >= MIN_MOVE_PAYOFF * move_s;

            other.is_eligible = has_allowed_models && has_memory && finds_checkpoint && pays_off;
            other.cost += (move_s / other.expected_s).ln_1p();
            other.expected_s += move_s;
        }
    }

    /// Adds the option of waiting for the model on which the job would finish soonest.
    fn add_wait_candidate(&mut self, placer: &LearnedPlacer, ahead_gpus: f64, max_free_bytes: u64) {
        let eligible = self
            .candidates
            .iter()
            .filter(|candidate| candidate.is_eligible);
        let Some(best_free) = eligible.min_by(|a, b| a.cost.total_cmp(&b.cost)).cloned() else {
            return;
        };
        let waited_s = self.prediction.waited_s;
        let lacks_memory = best_free.fit == ModelFit::No && waited_s < MEMORY_WAIT_S;
        let option = |(model, supply): (usize, &GpuSupply)| {
            let index = placer.model_index(&supply.model.name)?;
            let rate = *self.prediction.release_rates.get(index)?;
            let mut awaited = self.ideal_candidate(&[model]);
            // On the same model, the job waits for healthier GPUs, so the uncertainty of the model's speed cancels out.
            let is_other_model = !best_free.models.contains(&model);
            let margin = if is_other_model {
                WAIT_MARGIN_SD * awaited.speed.log_sd.hypot(best_free.speed.log_sd)
            } else {
                0.0
            };
            let speedup =
                (awaited.speed.log - best_free.speed.log - margin).exp() / best_free.speed_factor;
            let gain_s = self.remaining_s() / (best_free.speed.log.exp() * best_free.speed_factor)
                * (1.0 - 1.0 / speedup);

            // The job could start now and move there later.
            let could_move = self.family_checkpoints
                && awaited.speed.runs > 0.0
                && self.job.tolerates_restarts()
                && (!is_other_model || self.job.spec.restart.change_gpu_type);
            let pays_off = self.prediction.has_evidence
                && !could_move
                && speedup >= MIN_WAIT_SPEEDUP
                && gain_s >= MIN_WAIT_GAIN_S
                && waited_s < gain_s;
            let is_possible = f64::from(supply.gpus) >= self.gpus
                && rate > 0.0
                && awaited.fit != ModelFit::No
                && awaited.has_memory(max_free_bytes);

            let wait_s = self.prediction.wait_s(self.gpus, ahead_gpus, rate);
            // Assume the same fault risk and spread on the awaited GPUs.
            awaited.expected_s = wait_s + best_free.expected_s / speedup;
            let total_s = awaited.expected_s + WAIT_EXTERNALITY * wait_s;
            awaited.cost = best_free.cost + (total_s / best_free.expected_s).ln();
            (is_possible && (pays_off || lacks_memory)).then_some((awaited, gain_s))
        };

        let options = self.available.supply.iter().enumerate().filter_map(option);
        let cheapest = options.min_by(|(a, _), (b, _)| a.cost.total_cmp(&b.cost));
        if let Some((candidate, gain_s)) = cheapest {
            self.candidates.push(candidate);
            self.must_wait = lacks_memory;
            self.max_wait_s = if lacks_memory { MEMORY_WAIT_S } else { gain_s };
        }
    }
}
