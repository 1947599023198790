//! Builds decisions from the same candidate placements as the planner.

use berth_placement::{JobProfile, ModelSet, ModelState, Offer, OfferKind, WaitPermit};
use berth_planner::MAX_DECLINED;
use berth_policy::learned::durations::ForecastBasis;

use super::LeanCluster;
use super::gpus::{FreeGpus, Placement, models_of};

/// The distance between nodes without topology labels.
const WIDE_DISTANCE: f64 = 1.0 + berth_types::TopologyLayer::ALL.len() as f64;

impl LeanCluster<'_> {
    /// Makes the decision one for the pending job at `index`, without offers.
    pub(super) fn describe(&mut self, index: usize) {
        let Self { episode, now_s, .. } = *self;
        let pending = &self.pending[index];
        let job = &episode.jobs[pending.id];
        self.decision.job = JobProfile {
            // Masters number jobs from 1.
            id: pending.id as u64 + 1,
            gpus: job.gpus,
            spans_nodes: job.spans_nodes,
            remaining_s: pending.prediction.typical_s,
            mean_remaining_s: pending.prediction.mean_s,
            has_evidence: job.expected_s.is_some()
                || episode.forecasts[pending.id].has_evidence(0, ForecastBasis::Comparable),
            time_limit_s: job.time_limit_s,
            waited_s: self.waited_s(pending),
            delay_used: pending
                .fifo_start_s
                .map(|since_s| (now_s - since_s) / (pending.overdue_s - since_s).max(1.0)),
            keeps_work: job.is_preemptible,
            may_probe: episode.may_probe && pending.history.first_start_s.is_none(),
            slow_models: pending.slow_models,
            queued_ahead_gpus: pending.queued_ahead_gpus,
            declined_ahead_gpus: self.round.awaiting_health_gpus,
        };
        self.decision.permit =
            if !pending.may_avoid_models(now_s) || self.round.declined >= 2 * MAX_DECLINED {
                WaitPermit::None
            } else if pending.overdue_s <= now_s {
                WaitPermit::FasterModel
            } else {
                WaitPermit::Any
            };
        self.decision.models.clear();
        for (model, &speed) in self.speeds.current(episode, job.family).iter().enumerate() {
            let free = self.free.models[model];
            let suits = f64::from(job.models.contains(model));
            self.decision.models.push(ModelState {
                gpus: suits * episode.models[model].gpus,
                free: suits * f64::from(free.gpus),
                idle_nodes: suits * f64::from(free.idle_nodes),
                release_rate: self.round.release_rates[model],
                speed,
                is_awaitable: true,
            });
        }
        self.decision.offers.clear();
        self.round.placements.clear();
    }

    /// Offers the tightest fit on each model, and for a gang that spans models also without each of them. `restricted`
    /// replaces the free GPUs.
    pub(super) fn offer_free_gpus(&mut self, index: usize, restricted: Option<&FreeGpus>) {
        let episode = self.episode;
        let job = &episode.jobs[self.pending[index].id];
        for model in job.models.iter() {
            self.offer_on(index, ModelSet::single(model), restricted);
        }
        if job.workers > 1
            && job.models.len() > 1
            && let Some(tightest) = restricted
                .unwrap_or(&self.free)
                .place(episode, job, job.models)
        {
            let spanned = models_of(episode, &tightest);
            if spanned.len() > 1 {
                self.offer_on(index, job.models, restricted);
                for excluded in spanned.iter() {
                    self.offer_on(index, job.models - ModelSet::single(excluded), restricted);
                }
            }
        }
    }

    /// Offers the tightest fit on `models`, and a variant that avoids as many of the worst GPUs as possible.
    fn offer_on(&mut self, index: usize, models: ModelSet, restricted: Option<&FreeGpus>) {
        let episode = self.episode;
        let job = &episode.jobs[self.pending[index].id];
        let Some(tightest) = restricted.unwrap_or(&self.free).place(episode, job, models) else {
            return;
        };
        let offer = self.add_offer(tightest, OfferKind::Free);
        if offer.speed_factor == 1.0 && offer.hazard == 0.0 {
            return;
        }
        let mut healthy = restricted.unwrap_or(&self.free).clone();
        for suspect in self.health.suspects() {
            if healthy.overlaps(suspect) && models.contains(episode.nodes[suspect.node].model) {
                healthy.take(episode, &[suspect]);
                if !healthy.fits(job, models) {
                    healthy.release(episode, &[suspect]);
                    break;
                }
            }
        }
        if let Some(placement) = healthy.place(episode, job, models) {
            self.add_offer(placement, OfferKind::Free);
        }
    }

    /// Describes a placement, and adds it to the decision unless it is there already.
    pub(super) fn add_offer(&mut self, placement: Placement, kind: OfferKind) -> Offer {
        let total: u32 = placement
            .iter()
            .map(|part| self.episode.nodes[part.node].gpus)
            .sum();
        let free: u32 = placement
            .iter()
            .map(|part| self.free.on_node(part.node))
            .sum();
        let left = (f64::from(free) - self.decision.job.gpus).max(0.0);
        let mut offer = Offer {
            kind,
            nodes: placement.len() as f64,
            distance: if placement.len() > 1 {
                WIDE_DISTANCE
            } else {
                0.0
            },
            slack: left / f64::from(total),
            splits_node: free == total && left > 0.0,
            ..Offer::on(models_of(self.episode, &placement))
        };
        self.health.add_readings(&mut offer, &placement);
        if !self.round.placements.contains(&placement) {
            self.round.placements.push(placement);
            self.decision.offers.push(offer);
        }
        offer
    }
}
