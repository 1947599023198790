//! Rules out the candidate placements that a job's memory or past attempts forbid, and has the rule cost the rest.

use berth_placement::rule::OfferCost;
use berth_placement::{Decision, ModelSet, Offer, OfferKind, SpeedEstimate, WaitPermit};
use berth_planner::policy::ClusterSnapshot;
use berth_planner::{CandidatePlacement, GpuModel, Job, PlacementCandidates};
use berth_types::MILLI;

use super::attempts::{self, ModelCompatibility};
use super::{CURRENT_PLACEMENT, LearnedPlacer, speeds};
use crate::duration;

/// Assumed runtime of a job without any estimate.
const DEFAULT_RUNTIME_S: f64 = 3_600.0;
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
    /// True if the job needs more GPUs than the largest node has.
    pub(in crate::learned) spans_nodes: bool,
    /// True if the sizing phase chooses the job's GPU model.
    pub(in crate::learned) is_resizable: bool,
    /// The models that the rule considers too slow for the job.
    pub(in crate::learned) slow_models: Vec<GpuModel>,
    /// GPUs requested by more urgent jobs that have slow models.
    pub(in crate::learned) queued_ahead_gpus: f64,
    /// The placer's release rates plus those of this round's earlier starts. Empty unless the job was found to fit.
    pub(in crate::learned) release_rates: Vec<f64>,
    /// Start-up time of a running job. `None` for a pending job.
    pub(in crate::learned) restart_s: Option<f64>,
}

impl JobPrediction {
    /// True if the candidates are for a move, so that they include the [`CURRENT_PLACEMENT`].
    pub(super) fn is_running(&self) -> bool {
        self.restart_s.is_some()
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
    pub(super) offer: Offer,
    /// The family's speed on the offer's slowest model.
    pub(super) speed: SpeedEstimate,
    /// Log speed relative to the best model that suits the job.
    pub(super) log_speed: f64,
    pub(super) fit: ModelFit,
    pub(super) mem_bytes: u64,
    /// False if GPU memory or the job's past attempts rule the candidate out.
    pub(super) is_eligible: bool,
    pub(super) estimate: OfferCost,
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
    /// Its offers are the eligible placements, in order.
    pub(super) decision: Decision,
    /// One candidate per available placement, followed by waiting if that could pay off.
    pub(super) candidates: Vec<CostedCandidate>,
    /// True if no free GPU has enough memory, and others do.
    pub(super) must_wait: bool,
    /// Limit on the job's total wait.
    pub(super) max_wait_s: f64,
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
        let mut evaluation = Self {
            job,
            prediction,
            available,
            decision: placer.describe(view, job, prediction, &available.supply),
            candidates: Vec::with_capacity(available.placements.len() + 1),
            must_wait: false,
            max_wait_s: 0.0,
            compatibility: ModelCompatibility::infer(&view.state, job, &available.supply),
        };
        for (index, placement) in available.placements.iter().enumerate() {
            let offer = to_offer(placer, placement);
            let estimate = placer.config.rule.cost(&evaluation.decision, &offer);
            evaluation.candidates.push(CostedCandidate {
                placement: Some(index),
                estimate,
                ..evaluation.uncosted(offer)
            });
        }
        let max_free_bytes = evaluation.mark_eligible();
        let eligible = evaluation
            .candidates
            .iter()
            .filter(|candidate| candidate.is_eligible);
        evaluation.decision.offers = eligible.map(|candidate| candidate.offer).collect();
        if let Some(ahead_milligpu) = available.waiting_ahead {
            evaluation.decision.permit = WaitPermit::Any;
            evaluation.decision.job.declined_ahead_gpus = ahead_milligpu as f64 / f64::from(MILLI);
        } else if available.may_avoid_models && !attempts::has_failed(job) {
            evaluation.decision.permit = WaitPermit::FasterModel;
        }
        if let Some(restart_s) = prediction.restart_s {
            evaluation.price_moves(restart_s + MOVE_S);
        } else if evaluation.decision.permit != WaitPermit::None {
            evaluation.add_wait_candidate(placer, max_free_bytes);
        }
        evaluation
    }

    /// Returns the index of the eligible placement that the rule finds cheapest. Slow models come last.
    pub(super) fn cheapest_placement(&self) -> Option<usize> {
        let is_slow = |candidate: &CostedCandidate| {
            candidate
                .offer
                .models
                .overlaps(self.decision.job.slow_models)
        };
        let eligible = self
            .candidates
            .iter()
            .filter(|candidate| candidate.is_eligible && !candidate.waits());
        eligible
            .min_by(|a, b| {
                is_slow(a)
                    .cmp(&is_slow(b))
                    .then(a.estimate.cost.total_cmp(&b.estimate.cost))
            })?
            .placement
    }

    /// Marks the candidates whose GPU model and memory suit the job. Returns the largest GPU memory among the
    /// candidates on which the job is not known to fail.
    fn mark_eligible(&mut self) -> u64 {
        let compatibility = self.compatibility;
        let fails = |candidate: &CostedCandidate| match compatibility {
            Some(ModelCompatibility::FailsOn(model)) => candidate.offer.models.contains(model),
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

    fn uncosted(&self, offer: Offer) -> CostedCandidate {
        let supply = &self.available.supply;
        let speed = self.decision.speed_on(offer.models);
        let smallest = offer
            .models
            .iter()
            .min_by_key(|model| supply[*model].model.mem_bytes);
        CostedCandidate {
            placement: None,
            offer,
            speed,
            log_speed: speed.log - self.decision.best_log_speed().max(speed.log),
            fit: match self.compatibility {
                Some(ModelCompatibility::WorksOn(model))
                    if offer.models == ModelSet::single(model) =>
                {
                    ModelFit::Yes
                }
                Some(ModelCompatibility::WorksOn(_)) => ModelFit::No,
                Some(ModelCompatibility::FailsOn(_)) | None => {
                    smallest.map_or(ModelFit::Yes, |model| self.memory_fit(model))
                }
            },
            mem_bytes: smallest.map_or(0, |model| supply[model].model.mem_bytes),
            is_eligible: true,
            estimate: OfferCost::default(),
        }
    }

    fn memory_fit(&self, model: usize) -> ModelFit {
        let mem_bytes = self.available.supply[model].model.mem_bytes as f64;
        let has_run = self.decision.models[model].speed.runs > 0.0;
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

    /// Adds the cost of moving. A running job moves only to clearly faster GPUs, and to another model only if it has
    /// opted in and is known to work there.
    fn price_moves(&mut self, move_s: f64) {
        let models = &self.decision.models;
        let Some((current, others)) = self.candidates.split_first_mut() else {
            return;
        };
        current.is_eligible = true;
        let placements = &self.available.placements;
        let can_leave = attempts::can_change_nodes(self.job);
        let may_change = self.job.spec.restart.change_gpu_type;
        for other in others {
            let is_allowed = |model: usize| {
                current.offer.models.contains(model)
                    || (may_change && models[model].speed.runs > 0.0)
            };
            let has_memory = other.mem_bytes >= current.mem_bytes
                || (other.fit == ModelFit::Yes && self.prediction.peak_bytes.is_some());
            let speedup = (other.speed.log - current.speed.log).exp() * other.offer.speed_factor
                / current.offer.speed_factor;
            // `expected_s` is based on the runtime used for ordering, so the gain is scaled up to the mean runtime.
            let gain_s = (current.estimate.expected_s - other.estimate.expected_s)
                * (self.prediction.mean_remaining_s / self.prediction.remaining_s).max(1.0);
            let has_allowed_models = other.offer.models.iter().all(is_allowed)
                && (may_change || other.offer.models.len() == current.offer.models.len());
            let keeps_nodes =
                |index: usize| placements[index].nodes == placements[CURRENT_PLACEMENT].nodes;
            let finds_checkpoint = can_leave || other.placement.is_some_and(keeps_nodes);
            let pays_off = speedup >= MIN_MOVE_SPEEDUP && gain_s >= MIN_MOVE_PAYOFF * move_s;

            other.is_eligible = has_allowed_models && has_memory && finds_checkpoint && pays_off;
            other.estimate.cost += (move_s / other.estimate.expected_s).ln_1p();
            other.estimate.expected_s += move_s;
        }
    }

    /// Marks the models that the job can wait for, and adds the option of waiting for the one on which it would finish
    /// soonest.
    fn add_wait_candidate(&mut self, placer: &LearnedPlacer, max_free_bytes: u64) {
        let Some(best_free) = self
            .cheapest_placement()
            .map(|index| self.candidates[index].clone())
        else {
            return;
        };
        let lacks_memory =
            best_free.fit == ModelFit::No && self.prediction.waited_s < MEMORY_WAIT_S;
        let is_movable = self.job.tolerates_restarts()
            && placer
                .speeds
                .is_checkpointing(speeds::family_key_of(self.job));
        let mut cheapest: Option<CostedCandidate> = None;
        for model in 0..self.decision.models.len() {
            let awaited = self.uncosted(Offer::on(ModelSet::single(model)));
            // The job could start now and move there later.
            let could_move = is_movable
                && awaited.speed.runs > 0.0
                && (best_free.offer.models.contains(model)
                    || self.job.spec.restart.change_gpu_type);
            self.decision.models[model].is_awaitable = awaited.fit != ModelFit::No
                && awaited.has_memory(max_free_bytes)
                && self.compatibility != Some(ModelCompatibility::FailsOn(model))
                && (lacks_memory || !could_move);
            let rule = &placer.config.rule;
            if self.decision.permit == WaitPermit::Any
                && let Some(wait) =
                    rule.wait_for(&self.decision, model, &best_free.offer, &best_free.estimate)
                && (wait.pays_off || lacks_memory)
                && cheapest
                    .as_ref()
                    .is_none_or(|best| wait.cost.cost < best.estimate.cost)
            {
                cheapest = Some(CostedCandidate {
                    estimate: wait.cost,
                    ..awaited
                });
                self.must_wait = lacks_memory;
                self.max_wait_s = if lacks_memory {
                    MEMORY_WAIT_S
                } else {
                    wait.gain_s
                };
            }
        }
        self.candidates.extend(cheapest);
    }
}

fn to_offer(placer: &LearnedPlacer, placement: &CandidatePlacement) -> Offer {
    let mut offer = Offer {
        kind: OfferKind::Free,
        models: placement.models.iter().copied().collect(),
        nodes: placement.nodes.len() as f64,
        distance: f64::from(placement.distance()),
        slack: placement.slack,
        splits_node: placement.splits_node,
        fetches_datasets: placement.fetches_datasets,
        speed_factor: 1.0,
        hazard: 0.0,
    };
    for (_, condition) in placer
        .conditions
        .affecting(&placement.nodes, &placement.gpus)
    {
        offer.speed_factor = offer.speed_factor.min(condition.speed_factor);
        offer.hazard += condition.hazard;
    }
    offer
}
