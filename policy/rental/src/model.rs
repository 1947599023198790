//! What the cluster's own launches and reclaims say about each spot offering.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::hazard::{HazardCounts, HazardRates};
use crate::{STEP_MS, steps};

/// Beyond this, the offering that was observed least recently is forgotten.
pub(crate) const MAX_OFFERINGS: usize = 128;
/// Before any observation, half of all instances last about two hours, and half of all outages under one.
const PRIOR: OfferingRates = OfferingRates {
    reclaim: HazardRates([0.15, 0.1, 0.08, 0.06, 0.05, 0.03, 0.02, 0.01]),
    recovery: HazardRates([0.2, 0.2, 0.15, 0.12, 0.1, 0.06, 0.03, 0.01]),
};
/// The weight of the prior in the pooled rates, in ends per age class.
const PRIOR_ENDS: f32 = 1.0;
/// The weight of the pooled rates in an offering's own.
const POOLED_ENDS: f32 = 8.0;
/// Forgetting follows the market, and lets an offering that was avoided be tried again.
const HALF_LIFE_STEPS: f32 = 1008.0;
/// After a longer gap between launches, capacity may have come and gone unseen.
const MAX_GAP_MS: u64 = 3 * STEP_MS;
/// The age assumed for capacity or an outage whose beginning was not seen.
const UNKNOWN_AGE_MS: u64 = 9 * STEP_MS;
/// Reclaims this close together are one burst.
const BURST_MS: u64 = 120_000;
/// The weight of the latest burst in the mean share of instances that a burst takes.
const BURST_WEIGHT: f32 = 0.2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CapacityEvent {
    Granted,
    Refused,
    Reclaimed,
    Released,
    /// The count is that of all instances held now, which corrects for missed events.
    Running,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OfferingRates {
    /// By how long capacity has lasted.
    pub reclaim: HazardRates,
    /// By the age of the outage.
    pub recovery: HazardRates,
}

impl Default for OfferingRates {
    fn default() -> Self {
        PRIOR
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct CapacityOutage {
    since_ms: u64,
    seen_ms: u64,
    /// The smallest launch that was refused. A smaller grant does not end the outage.
    nodes: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct ReclaimBurst {
    since_ms: u64,
    held_before: u32,
    age: f32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct OfferingHistory {
    lifetimes: HazardCounts,
    outages: HazardCounts,
    observed_ms: u64,
    held: u32,
    /// Instances of one offering share their fate, so they share one clock and count as one sample.
    capacity_since_ms: Option<u64>,
    outage: Option<CapacityOutage>,
    burst: Option<ReclaimBurst>,
    /// The mean share of the instances that survive a burst.
    spared_share: f32,
}

impl OfferingHistory {
    fn weight_at(&self, now_ms: u64) -> f32 {
        let half_lives = steps(now_ms.saturating_sub(self.observed_ms)) / HALF_LIFE_STEPS;
        // The limit keeps the weight above zero.
        (-half_lives.min(30.0)).exp2()
    }

    fn capacity_age(&self, now_ms: u64) -> Option<f32> {
        let is_watched = self.held > 0 || now_ms.saturating_sub(self.observed_ms) <= MAX_GAP_MS;
        let since_ms = self.capacity_since_ms.filter(|_| is_watched)?;
        Some(steps(now_ms.saturating_sub(since_ms)))
    }

    fn advance(&mut self, at_ms: u64) {
        let now_ms = self.observed_ms.max(at_ms);
        let weight = self.weight_at(now_ms);
        self.lifetimes.decay(weight);
        self.outages.decay(weight);
        match (
            self.capacity_age(self.observed_ms),
            self.capacity_age(now_ms),
        ) {
            (Some(from_age), Some(to_age)) => self.lifetimes.add_exposure(from_age, to_age),
            _ => self.capacity_since_ms = None,
        }
        self.observed_ms = now_ms;
    }

    fn set_held(&mut self, held: u32) {
        self.held = held;
        if held > 0 {
            self.capacity_since_ms
                .get_or_insert(self.observed_ms.saturating_sub(UNKNOWN_AGE_MS));
        }
    }

    fn current_outage(&self, now_ms: u64) -> Option<CapacityOutage> {
        self.outage
            .filter(|outage| now_ms.saturating_sub(outage.seen_ms) <= MAX_GAP_MS)
    }

    /// Begins an outage, or extends the current one to now.
    fn refuse(&mut self, nodes: u32) {
        let now_ms = self.observed_ms;
        let mut outage = CapacityOutage {
            since_ms: now_ms,
            seen_ms: now_ms,
            nodes,
        };
        if let Some(current) = self.current_outage(now_ms) {
            outage.since_ms = current.since_ms;
            outage.nodes = nodes.min(current.nodes);
            let from_age = steps(current.seen_ms - current.since_ms);
            self.outages
                .add_exposure(from_age, steps(now_ms - current.since_ms));
        } else if self.capacity_since_ms.is_none() {
            outage.since_ms = now_ms.saturating_sub(UNKNOWN_AGE_MS);
        }
        self.outage = Some(outage);
        // While instances are held, only their reclaim ends the period.
        if self.held == 0
            && let Some(since_ms) = self.capacity_since_ms.take()
        {
            self.lifetimes.add_end(steps(now_ms - since_ms), 1.0);
        }
    }

    fn grant(&mut self, nodes: u32) {
        if let Some(outage) = self.current_outage(self.observed_ms)
            && nodes >= outage.nodes
        {
            let age = steps(self.observed_ms - outage.since_ms);
            self.outages
                .add_exposure(steps(outage.seen_ms - outage.since_ms), age);
            self.outages.add_end(age, 1.0);
            self.outage = None;
            self.capacity_since_ms.get_or_insert(self.observed_ms);
        }
        self.set_held(self.held.saturating_add(nodes));
    }

    fn reclaim(&mut self, nodes: u32) {
        self.refuse(nodes);
        let taken = nodes.min(self.held);
        if taken == 0 {
            return;
        }
        let burst = match self.burst {
            Some(burst) if self.observed_ms - burst.since_ms <= BURST_MS => burst,
            _ => {
                self.spared_share += BURST_WEIGHT * (1.0 - self.spared_share);
                ReclaimBurst {
                    since_ms: self.observed_ms,
                    held_before: self.held,
                    age: self.capacity_age(self.observed_ms).unwrap_or(0.0),
                }
            }
        };
        let share = taken as f32 / burst.held_before.max(taken) as f32;
        self.lifetimes.add_end(burst.age, share);
        self.spared_share = (self.spared_share - BURST_WEIGHT * share).max(0.0);
        self.burst = Some(burst);
        self.held -= taken;
        if self.held == 0 {
            self.capacity_since_ms = None;
        }
    }

    /// How much more often a gang loses a node than one instance is reclaimed: 1 if bursts take all, up to `nodes`.
    fn gang_factor(&self, nodes: u32) -> f32 {
        if nodes <= 1 {
            return 1.0;
        }
        let spared = self.spared_share.min(0.999);
        (1.0 - spared.powf(nodes as f32)) / (1.0 - spared)
    }
}

/// How long the instances and the outages of each spot offering last.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AvailabilityModel {
    offerings: BTreeMap<String, OfferingHistory>,
    /// The rates of all offerings together, which are the prior of each.
    pooled: OfferingRates,
    pooled_at_ms: u64,
}

impl AvailabilityModel {
    /// Learns from an event of `count` instances. One that arrives out of order counts as of the latest.
    pub fn observe(&mut self, offering: &str, event: CapacityEvent, count: u32, at_ms: u64) {
        if count > 0 && !self.offerings.contains_key(offering) {
            self.make_room();
            self.offerings
                .insert(offering.to_owned(), OfferingHistory::default());
        }
        let Some(history) = self.offerings.get_mut(offering) else {
            return;
        };
        if count == 0 && (event != CapacityEvent::Running || history.held == 0) {
            return;
        }
        history.advance(at_ms);
        match event {
            CapacityEvent::Granted => history.grant(count),
            CapacityEvent::Refused => history.refuse(count),
            CapacityEvent::Reclaimed => history.reclaim(count),
            CapacityEvent::Released => history.held = history.held.saturating_sub(count),
            CapacityEvent::Running => history.set_held(count),
        }
        if at_ms.abs_diff(self.pooled_at_ms) >= STEP_MS {
            self.pool(at_ms);
        }
    }

    fn make_room(&mut self) {
        if self.offerings.len() < MAX_OFFERINGS {
            return;
        }
        let oldest = self
            .offerings
            .iter()
            .min_by_key(|(_, history)| history.observed_ms);
        if let Some(name) = oldest.map(|(name, _)| name.clone()) {
            self.offerings.remove(&name);
        }
    }

    fn pool(&mut self, now_ms: u64) {
        let mut lifetimes = HazardCounts::default();
        let mut outages = HazardCounts::default();
        for history in self.offerings.values() {
            lifetimes.add(&history.lifetimes);
            outages.add(&history.outages);
        }
        self.pooled = OfferingRates {
            reclaim: lifetimes.rates(&PRIOR.reclaim, PRIOR_ENDS),
            recovery: outages.rates(&PRIOR.recovery, PRIOR_ENDS),
        };
        self.pooled_at_ms = now_ms;
    }

    pub(crate) fn rates(&self, offering: &str, nodes: u32, now_ms: u64) -> OfferingRates {
        let Some(history) = self.offerings.get(offering) else {
            return self.pooled;
        };
        // A heavier prior has the same effect as decaying the counts.
        let prior_ends = POOLED_ENDS / history.weight_at(now_ms);
        let reclaim = history.lifetimes.rates(&self.pooled.reclaim, prior_ends);
        OfferingRates {
            reclaim: reclaim.scaled(history.gang_factor(nodes)),
            recovery: history.outages.rates(&self.pooled.recovery, prior_ends),
        }
    }

    pub(crate) fn status(&self, offering: &str, nodes: u32, now_ms: u64) -> OfferingStatus {
        let Some(history) = self.offerings.get(offering) else {
            return OfferingStatus::UNKNOWN;
        };
        let fresh_ms = |seen_ms: u64| STEP_MS.saturating_sub(now_ms.saturating_sub(seen_ms));
        let mut status = OfferingStatus::UNKNOWN;
        if let Some(outage) = history.current_outage(now_ms)
            && nodes >= outage.nodes
        {
            status.outage_age = steps(now_ms.saturating_sub(outage.since_ms));
            status.capacity_age = 0.0;
            status.refused_for_ms = fresh_ms(outage.seen_ms);
        } else if let Some(age) = history.capacity_age(now_ms) {
            status.outage_age = 0.0;
            status.capacity_age = age;
            status.is_confirmed = history.held > 0 || fresh_ms(history.observed_ms) > 0;
        }
        status
    }
}

/// What is known about an offering now. Ages are in steps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OfferingStatus {
    /// How long capacity has lasted, if a launch is granted now.
    pub capacity_age: f32,
    /// How long the outage has lasted, if a launch is refused now.
    pub outage_age: f32,
    /// Capacity was seen within the last step.
    pub is_confirmed: bool,
    /// What remains of the step after the last refusal.
    pub refused_for_ms: u64,
}

impl OfferingStatus {
    const UNKNOWN: Self = Self {
        capacity_age: steps(UNKNOWN_AGE_MS),
        outage_age: steps(UNKNOWN_AGE_MS),
        is_confirmed: false,
        refused_for_ms: 0,
    };
}
