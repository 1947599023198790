//! Which GPUs a job gets, or whether it waits for better ones.
//!
//! The planner makes the [offers](berth_planner::Offers), and the agent scores them: by the job's expected time to completion
//! (`rule.rs`), corrected by a network ([`features`]). Both go by what was measured: `speeds.rs` has each job family's speed on each
//! GPU model, and `conditions.rs` each GPU's clock and risk of failure.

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

use berth_planner::policy::View;
use berth_planner::{Choice, GpuModel, Job, Offers, Placer, Suspects};
use berth_types::{JobId, NodeId};

use super::network::{MOST, dot};
use crate::priors;
use conditions::Summary;
use features::{COUNT, Load};
pub(super) use measurements::Knowledge;
pub use measurements::measured_speeds;
use rule::{Candidate, Evaluation};
pub(super) use rule::{Outlook, WORTH_MOVING};
use speeds::Speeds;

/// The network may choose what the rule expects to take at most e to this power as long as the best.
const MAX_DETOUR: f64 = 1.5;
/// The same while at least half of the best model's GPUs stay free, since no other job gains from a detour then.
const IDLE_DETOUR: f64 = 0.05;

/// How `learned` places whole GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// By the agent.
    #[default]
    Learned,
    /// The tightest fit, whatever the GPUs are.
    Tightest,
    /// On the free model that is fastest for the average job. A baseline.
    Fastest,
}

/// Scores the offers of one round.
#[derive(Clone, Debug)]
pub(super) struct Agent {
    mode: Placement,
    speeds: Arc<Speeds>,
    conditions: Arc<Summary>,
    weights: [f32; COUNT],
    load: Load,
    /// False on clusters from before 0.5.0, whose jobs may never have met the slow models.
    probes: bool,
    /// Of the jobs that the policy has looked at in this round.
    pub(super) outlooks: BTreeMap<JobId, Outlook>,
}

/// A choice, with what the network saw.
pub(super) struct Scored {
    pub(super) choice: Choice,
    /// A row of features for each candidate.
    pub(super) rows: Vec<f32>,
}

impl Agent {
    /// The index of a GPU model in [`Outlook::release_rates`].
    pub(super) fn model_index(&self, name: &str) -> Option<usize> {
        self.speeds.index_of(name)
    }

    /// How many GPU models the cluster has.
    pub(super) fn model_count(&self) -> usize {
        self.speeds.models().len()
    }

    /// True if waiting could get a job something that is not on offer now.
    pub(super) fn could_wait(&self, offers: &Offers) -> bool {
        let is_offered = |model: usize| {
            offers
                .placements
                .iter()
                .any(|offer| offer.models == [model])
        };
        let mut supply = offers.supply.iter().enumerate();
        self.mode == Placement::Learned
            && offers.waiting_ahead.is_some()
            && (!self.conditions.suspects.is_empty()
                || supply.any(|(model, supply)| supply.gpus > 0 && !is_offered(model)))
    }

    /// False for the baselines.
    pub(super) fn moves_jobs(&self) -> bool {
        self.mode == Placement::Learned
    }

    /// How many times as fast a running job could at best be: anywhere, and on the GPUs that are `free`.
    pub(super) fn speedups(
        &self,
        view: &View,
        job: &Job,
        free: &[(GpuModel, u32)],
    ) -> Option<(f64, f64)> {
        let mut gpus = job.attempt.as_ref()?.gpus();
        gpus.sort_unstable();
        let mut nodes = Vec::from_iter(gpus.iter().map(|(node, _)| *node));
        nodes.dedup();
        let paces = (self.conditions.of(&nodes, &gpus)).map(|(_, condition)| condition.pace);
        let pace = paces.fold(1.0, f64::min);
        let speeds = self.speeds.of(speeds::key(&priors::family(job)));
        let model = |(node, gpu): &(NodeId, u16)| {
            let gpus = &view.state.nodes.get(node)?.spec.gpus;
            self.model_index(&gpus.get(usize::from(*gpu))?.model)
        };
        let own = gpus
            .iter()
            .filter_map(model)
            .min_by(|a, b| speeds[*a].log.total_cmp(&speeds[*b].log))?;
        let (mut ever, mut now) = (1.0, 1.0);
        for (model, count) in free {
            let index = self.model_index(&model.name).filter(|index| {
                *index == own || job.spec.restart.change_gpu_type && speeds[*index].runs > 0.0
            });
            let Some(index) = index else { continue };
            let speedup = (speeds[index].log - speeds[own].log).exp() / pace;
            ever = speedup.max(ever);
            // On its own model it may keep its healthy GPUs.
            if *count as usize >= if index == own { 1 } else { gpus.len() } {
                now = speedup.max(now);
            }
        }
        Some((ever, now))
    }

    pub(super) fn score(&self, view: &View, job: &Job, offers: &Offers, explain: bool) -> Scored {
        let fallback;
        let outlook = match self.outlooks.get(&job.id) {
            Some(outlook) => outlook,
            None => {
                fallback = Outlook::stated(job);
                &fallback
            }
        };
        let evaluation = Evaluation::of(self, view, job, outlook, offers);
        let candidates = &evaluation.candidates;
        let rows = Vec::from_iter(
            candidates
                .iter()
                .flat_map(|candidate| features::row(candidate, &evaluation, self.load)),
        );
        let corrections = Vec::from_iter(rows.chunks_exact(COUNT).map(|row| {
            let score = Some(dot(&self.weights, row)).filter(|score| score.is_finite());
            f64::from(score.unwrap_or(0.0).clamp(-MOST, MOST))
        }));
        let best = |waits: bool| match self.mode {
            Placement::Fastest => least(candidates, |at| {
                (!candidates[at].waits()).then(|| -candidates[at].usual_log_speed)
            }),
            Placement::Learned | Placement::Tightest => best(&evaluation, &corrections, waits),
        };
        let (placement, overall) = (best(false).unwrap_or(0), best(true).unwrap_or(0));
        let reason = match explain && (outlook.restart_s.is_none() || overall > 0) {
            true => explain::reason(view, &self.conditions, &evaluation, overall, placement),
            false => String::new(),
        };
        let waits = candidates.get(overall).is_some_and(Candidate::waits);
        Scored {
            choice: Choice {
                placement,
                waits,
                reason,
            },
            rows,
        }
    }
}

/// The candidate with the best corrected score, among those that the network may choose.
fn best(evaluation: &Evaluation<'_>, corrections: &[f64], may_wait: bool) -> Option<usize> {
    let candidates = &evaluation.candidates;
    let is_open = |candidate: &Candidate| candidate.is_eligible && (may_wait || !candidate.waits());
    if may_wait && evaluation.must_wait {
        return candidates.iter().position(Candidate::waits);
    }
    let by_rule = &candidates[least(candidates, |at| {
        is_open(&candidates[at]).then_some(candidates[at].cost)
    })?];
    let is_idle = !by_rule.waits() && by_rule.free_share >= 0.5;
    let detour = if is_idle { IDLE_DETOUR } else { MAX_DETOUR };
    let is_allowed = |candidate: &Candidate| {
        // Among GPUs of one model the readings alone decide: no weights should prefer a throttled or failing one.
        let is_dominated = candidates.iter().any(|other| {
            (&other.models, other.waits()) == (&candidate.models, candidate.waits())
                && other.cost < candidate.cost
        });
        let is_slower = candidate.log_speed < by_rule.log_speed;
        candidate.cost <= by_rule.cost + detour
            && !is_dominated
            && !(is_slower && candidate.risks_time_limit)
    };
    least(candidates, |at| {
        let candidate = &candidates[at];
        (is_open(candidate) && is_allowed(candidate)).then(|| candidate.cost - corrections[at])
    })
}

/// The first index with the least cost.
fn least(candidates: &[Candidate], cost: impl Fn(usize) -> Option<f64>) -> Option<usize> {
    let costs = (0..candidates.len()).filter_map(|at| Some((cost(at)?, at)));
    costs.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, at)| at)
}

impl Placer for Agent {
    fn suspects(&self) -> &Suspects {
        &self.conditions.suspects
    }

    fn follows_starts(&self) -> bool {
        self.model_count() > 1
    }

    fn choose(&self, view: &View, job: &Job, offers: &Offers, explain: bool) -> Choice {
        self.score(view, job, offers, explain).choice
    }
}
