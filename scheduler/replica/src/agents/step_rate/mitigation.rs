//! What is done about a job that is slowed down, and what that costs it.

use std::collections::BTreeSet;

use berth_types::NodeId;

use super::{Care, Note, Pace, event_text, node_of};
use crate::stragglers::{Cure, Offer, Slow};
use berth_planner::relocate;
use berth_state::command::{Bundle, PaceNote};
use berth_state::operations::BatchSplit;
use berth_state::{Job, State};

/// Every rank has heard of new shares after this.
const SHARES_MS: u64 = 2_000;
/// An attempt takes at least so long to start again.
const LEAST_RESTART_MS: u64 = 5_000;
/// Each move of a job doubles the price of the next one, up to this many times: it may be the job itself.
const MAX_DOUBLINGS: u32 = 6;

/// Parts of a batch that are in force from a step on.
pub(super) struct Coming {
    pub(super) from_step: u64,
    pub(super) parts: Vec<f64>,
}

impl Pace {
    /// Buys a cure if it is time for one: new shares are on their way then, or there is a bundle to propose.
    pub(super) fn cure(
        &mut self,
        now_ms: u64,
        state: &State,
        job: &Job,
        care: &mut Care,
    ) -> Option<(Option<Bundle>, Note)> {
        if let Some(coming) = self.coming.take_if(|c| c.from_step <= self.beat.step()) {
            self.gang.set_shares(&coming.parts);
        }
        if job.spec.restart.cure_slow == Some(false) {
            return None;
        }
        let shares = self.new_shares();
        if self.gang.slow().next().is_none() {
            // Nobody is slow any more: equal parts cost nothing.
            let parts = shares?;
            self.share(parts);
            let text = "gives every rank an equal part of each batch again".to_owned();
            return Some((None, (PaceNote::Cured, text)));
        }
        let doubled = 1 << care.moves.min(MAX_DOUBLINGS);
        let restart_ms = self.restart_ms(now_ms, job).saturating_mul(doubled);
        let price = |cure, price_ms| Offer { cure, price_ms };
        let mut offers = vec![
            price(Cure::Move, restart_ms),
            price(Cure::Restart, restart_ms),
        ];
        if shares.is_some() {
            offers.push(price(Cure::Rebalance, SHARES_MS));
        }
        let lost_ms = self.gang.lost_ms();
        let offer = self.gang.advise(&offers)?;
        let slow: Vec<Slow> = self.gang.slow().copied().collect();
        let who: Vec<String> = slow
            .iter()
            .map(|s| event_text::who(state, job, s))
            .collect();
        let why = format!(
            "{} cost it {:.1} s so far, and the mitigation costs {:.1} s",
            who.join(", "),
            lost_ms as f64 / 1000.0,
            offer.price_ms as f64 / 1000.0
        );
        if offer.cure == Cure::Rebalance {
            care.buy(self, false);
            self.share(shares?);
            let text = format!("gives stragglers less of each batch: {why}");
            return Some((None, (PaceNote::Cured, text)));
        }
        let away: BTreeSet<NodeId> = match offer.cure {
            Cure::Restart => job
                .attempt
                .iter()
                .flat_map(|a| a.workers())
                .map(|t| t.placement.node)
                .collect(),
            _ => slow
                .iter()
                .filter_map(|slow| node_of(job, slow.rank?))
                .collect(),
        };
        let away: Vec<NodeId> = away.into_iter().collect();
        // Without room elsewhere it stays, and rent is paid anew.
        let bundle = relocate(state, job, &away, &why, now_ms)?;
        care.buy(self, true);
        let text = format!("moves away from the slow nodes: {why}");
        Some((Some(bundle), (PaceNote::Cured, text)))
    }

    /// Better parts of each batch, if every rank takes any, and none are on their way.
    fn new_shares(&self) -> Option<Vec<f64>> {
        let all = self.gang.ranks() > 1 && self.balancing.len() == self.gang.ranks();
        let shares = self.gang.better_shares()?;
        (all && self.coming.is_none()).then_some(shares)
    }

    /// Time that a new attempt takes to be where this one is: to start, and to do the steps since the checkpoint again.
    fn restart_ms(&self, now_ms: u64, job: &Job) -> u64 {
        let started_ms = job.attempt.as_ref().map_or(now_ms, |a| a.started_ms);
        let start_ms = self.first_ms.saturating_sub(started_ms);
        let saved = job.checkpoints.first().map_or(0, |c| c.step);
        let steps = self.beat.step().saturating_sub(saved);
        let again_ms = steps.saturating_mul(self.beat.step_ms());
        start_ms.max(LEAST_RESTART_MS).saturating_add(again_ms)
    }

    fn share(&mut self, parts: Vec<f64>) {
        let steps = SHARES_MS / self.beat.step_ms().max(1) + 2;
        let from_step = self.beat.step().saturating_add(steps);
        self.splits.unproposed = Some(BatchSplit {
            epoch: self.epoch,
            generation: self.generation,
            from_step,
            parts: parts.iter().map(|part| (part * 1000.0) as u32).collect(),
        });
        self.coming = Some(Coming { from_step, parts });
    }
}
