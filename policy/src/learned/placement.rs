//! Chooses a job's GPUs, or lets the job wait for better ones.
//!
//! The planner finds [candidate placements](berth_planner::PlacementCandidates). The placer scores them by the job's
//! expected time to completion (`rule.rs`), corrected by a network ([`features`]). Both use measurements: `speeds.rs`
//! tracks each job family's speed on each GPU model, and `conditions.rs` each GPU's clock and failure risk.

mod attempts;
mod clocks;
mod conditions;
mod datasheets;
mod explain;
pub mod features;
mod measurements;
mod price;
mod rule;
mod speeds;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::policy::ClusterSnapshot;
use berth_planner::{
    GpuModel, Job, PlacementCandidates, PlacementChoice, PlacementScorer, SuspectHardware,
};
use berth_types::JobId;

use super::gpu_info;
use super::network::clamped_score;
use conditions::ConditionSummary;
use features::{COUNT, ClusterLoad};
pub(super) use measurements::PlacementMeasurements;
pub use measurements::measured_speeds;
use rule::{CostedCandidate, PlacementEvaluation};
pub(super) use rule::{JobPrediction, MIN_MOVE_SPEEDUP};
use speeds::FamilySpeedModel;

/// The network may choose a candidate whose log cost exceeds that of the rule's best by at most this much.
const MAX_LOG_REGRET: f64 = 1.5;
/// Replaces `MAX_LOG_REGRET` while `IDLE_FREE_SHARE` of the best model's GPUs stay free, since no other job then gains
/// from a worse choice.
const IDLE_LOG_REGRET: f64 = 0.05;
const IDLE_FREE_SHARE: f64 = 0.5;
/// A running job's first candidate is the placement that it has now.
pub(super) const CURRENT_PLACEMENT: usize = 0;

/// How `learned` places whole GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PlacementMode {
    /// By expected time to completion, corrected by the network.
    #[default]
    Learned,
    /// The tightest fit, whatever the GPUs are.
    Tightest,
    /// On the free model that is fastest for the average job. A baseline.
    Fastest,
}

/// Scores the candidate placements of one round.
#[derive(Clone, Debug)]
pub(super) struct LearnedPlacer {
    mode: PlacementMode,
    speeds: Arc<FamilySpeedModel>,
    conditions: Arc<ConditionSummary>,
    weights: [f32; COUNT],
    load: ClusterLoad,
    /// True if a job may be sent to an untried model to measure it. False on clusters created before 0.5.0, whose jobs
    /// may never have run on the slow models.
    may_probe: bool,
    /// Predictions for the jobs that the policy has considered in this round.
    pub(super) predictions: BTreeMap<JobId, JobPrediction>,
}

/// A placement choice, with the network's input.
pub(super) struct ScoredPlacement {
    pub(super) choice: PlacementChoice,
    /// A row of features for each candidate.
    pub(super) rows: Vec<f32>,
}

/// The factors by which a move could speed up a running job.
pub(super) struct MoveSpeedups {
    /// On the best GPUs that it may use, free or not.
    pub(super) potential: f64,
    /// On GPUs that are free now.
    pub(super) immediate: f64,
}

impl LearnedPlacer {
    /// The index of a GPU model in [`JobPrediction::release_rates`].
    pub(super) fn model_index(&self, name: &str) -> Option<usize> {
        self.speeds.index_of(name)
    }

    /// How many GPU models the cluster has.
    pub(super) fn model_count(&self) -> usize {
        self.speeds.models().len()
    }

    /// True if waiting could get a job GPUs that are not available now.
    pub(super) fn could_wait(&self, available: &PlacementCandidates) -> bool {
        let is_available = |model: usize| {
            available
                .placements
                .iter()
                .any(|candidate| candidate.models == [model])
        };
        let mut supply = available.supply.iter().enumerate();
        self.mode == PlacementMode::Learned
            // `None` means that the job may not wait.
            && available.waiting_ahead.is_some()
            && (!self.conditions.suspects.is_empty()
                || supply.any(|(model, supply)| supply.gpus > 0 && !is_available(model)))
    }

    /// False for the baselines.
    pub(super) fn moves_jobs(&self) -> bool {
        self.mode == PlacementMode::Learned
    }

    /// `free` has the number of free GPUs of each model. Returns `None` unless the job runs on a known model.
    pub(super) fn speedups(
        &self,
        view: &ClusterSnapshot,
        job: &Job,
        free: &[(GpuModel, u32)],
    ) -> Option<MoveSpeedups> {
        let mut gpus = job.attempt.as_ref()?.gpus();
        gpus.sort_unstable();
        let speed_factor = self.conditions.speed_factor(&gpus);
        let speeds = self.speeds.for_family(speeds::family_key_of(job));
        // A job on several models runs at the speed of the slowest.
        let current = gpus
            .iter()
            .filter_map(|&(node, gpu)| self.model_index(&gpu_info(&view.state, node, gpu)?.model))
            .min_by(|a, b| speeds[*a].log.total_cmp(&speeds[*b].log))?;

        let mut potential = 1.0;
        let mut immediate = 1.0;
        for (model, count) in free {
            let Some(index) = self.model_index(&model.name) else {
                continue;
            };
            let may_switch = job.spec.restart.change_gpu_type && speeds[index].runs > 0.0;
            if index != current && !may_switch {
                continue;
            }
            let speedup = (speeds[index].log - speeds[current].log).exp() / speed_factor;
            potential = speedup.max(potential);
            // On its current model, the job may keep its healthy GPUs.
            let needed = if index == current { 1 } else { gpus.len() };
            if *count as usize >= needed {
                immediate = speedup.max(immediate);
            }
        }
        Some(MoveSpeedups {
            potential,
            immediate,
        })
    }

    /// Chooses the best of the `available` placements, and whether the job should wait instead.
    pub(super) fn score(
        &self,
        view: &ClusterSnapshot,
        job: &Job,
        available: &PlacementCandidates,
        explain: bool,
    ) -> ScoredPlacement {
        let prediction = match self.predictions.get(&job.id) {
            Some(prediction) => prediction,
            None => &JobPrediction::from_spec(job),
        };
        let evaluation = PlacementEvaluation::new(self, view, job, prediction, available);
        let candidates = &evaluation.candidates;
        let rows: Vec<_> = candidates
            .iter()
            .flat_map(|candidate| features::row(candidate, &evaluation, self.load))
            .collect();
        let corrections: Vec<f64> = rows
            .chunks_exact(COUNT)
            .map(|row| clamped_score(&self.weights, row))
            .collect();

        let best = |waiting: WaitOption| match self.mode {
            PlacementMode::Fastest => argmin(candidates, |index| {
                (!candidates[index].waits()).then(|| -candidates[index].average_log_speed)
            }),
            PlacementMode::Learned | PlacementMode::Tightest => {
                best_candidate(&evaluation, &corrections, waiting)
            }
        };
        // If no candidate is eligible, the planner's first one is used.
        let placement = best(WaitOption::Excluded).unwrap_or(0);
        let overall = best(WaitOption::Included).unwrap_or(0);

        let stays_in_place = prediction.is_running() && overall == CURRENT_PLACEMENT;
        let reason = if explain && !stays_in_place {
            explain::placement_reason(view, &self.conditions, &evaluation, overall, placement)
        } else {
            String::new()
        };
        let waits = candidates.get(overall).is_some_and(CostedCandidate::waits);
        ScoredPlacement {
            choice: PlacementChoice {
                index: placement,
                waits,
                reason,
            },
            rows,
        }
    }
}

/// Whether waiting competes with the placements that are free now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitOption {
    Excluded,
    Included,
}

/// The candidate with the best corrected score, among those that the network may choose.
fn best_candidate(
    evaluation: &PlacementEvaluation<'_>,
    corrections: &[f64],
    waiting: WaitOption,
) -> Option<usize> {
    let may_wait = waiting == WaitOption::Included;
    let candidates = &evaluation.candidates;
    let is_eligible =
        |candidate: &CostedCandidate| candidate.is_eligible && (may_wait || !candidate.waits());
    if may_wait && evaluation.must_wait {
        return candidates.iter().position(CostedCandidate::waits);
    }

    let rule_index = argmin(candidates, |index| {
        is_eligible(&candidates[index]).then_some(candidates[index].cost)
    })?;
    let by_rule = &candidates[rule_index];
    let is_idle = !by_rule.waits() && by_rule.free_share >= IDLE_FREE_SHARE;
    let max_regret = if is_idle {
        IDLE_LOG_REGRET
    } else {
        MAX_LOG_REGRET
    };
    let is_allowed = |candidate: &CostedCandidate| {
        // Among GPUs of one model the readings alone decide: no weights should prefer a throttled or failing one.
        let is_dominated = candidates.iter().any(|other| {
            other.models == candidate.models
                && other.waits() == candidate.waits()
                && other.cost < candidate.cost
        });
        let is_slower = candidate.log_speed < by_rule.log_speed;
        candidate.cost <= by_rule.cost + max_regret
            && !is_dominated
            && !(is_slower && candidate.risks_time_limit)
    };
    argmin(candidates, |index| {
        let candidate = &candidates[index];
        (is_eligible(candidate) && is_allowed(candidate))
            .then(|| candidate.cost - corrections[index])
    })
}

/// Returns the first index with the lowest cost, skipping those for which `cost` is `None`.
fn argmin(candidates: &[CostedCandidate], cost: impl Fn(usize) -> Option<f64>) -> Option<usize> {
    (0..candidates.len())
        .filter_map(|index| Some((cost(index)?, index)))
        .min_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, index)| index)
}

impl PlacementScorer for LearnedPlacer {
    fn suspects(&self) -> &SuspectHardware {
        &self.conditions.suspects
    }

    fn needs_round_after_start(&self) -> bool {
        self.model_count() > 1
    }

    fn choose(
        &self,
        view: &ClusterSnapshot,
        job: &Job,
        available: &PlacementCandidates,
        explain: bool,
    ) -> PlacementChoice {
        self.score(view, job, available, explain).choice
    }
}
