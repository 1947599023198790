//! Preemption by priority: a job that does not fit takes the place of running jobs of lower priority, those that lose
//! least by it.
//!
//! Jobs are looked at in the order of the queue. One that fits what is free starts there. For one that does not, several
//! sets of victims are tried on a scratch copy of what is free, and the one with the [lowest price](crate::price) is
//! proposed, together with the start that it serves; the planner proves it again. If no set makes room, nobody is evicted
//! and the job waits as if nobody could be. Jobs of equal priority never evict each other.
//!
//! A job evicts nobody until its own waiting has cost as much GPU time, times the difference of
//! priorities, as those it would evict lose: meanwhile others end by themselves, or save what they have done. That is the
//! rule of the ski rental (Karlin et al., "Competitive snoopy caching", Algorithmica 3, 1988): rent until it has cost as
//! much as buying. After `patience` it evicts in any case.
//!
//! `victims=lowest` goes by priority alone, as Slurm's `preempt/partition_prio` and Kubernetes do: the lowest one first,
//! the youngest among equals.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::policy::{Backfill, ByPriority, Proposal, ProposedBundle, Rest, View};
use berth_planner::{Ground, Job, Preemptions};
use berth_types::{MILLI, NodeId};

use crate::duration;
use crate::preempt::{MAX_PLACED, bundle};
use crate::price;
use crate::scratch_capacity::{Claimant, Clearing, Scratch};

/// Whom a start of higher priority evicts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Victims {
    /// Who loses least GPU time by it.
    #[default]
    Cheapest,
    /// Who has the lowest priority; the youngest of them.
    Lowest,
}

/// A running job that may be evicted.
#[derive(Clone, Copy)]
struct Victim<'v> {
    job: &'v Job,
    lost_gpu_ms: u64,
    /// What all victims on its nodes lose together, on the dearest of them.
    node_gpu_ms: u64,
}

/// An order in which victims are tried: those in front go first.
type Order = fn(&Victim<'_>) -> (u64, u64);

/// By what is lost, by what is lost for each GPU (many small ones may be cheaper than a large one, and the other way
/// round), node by node for whoever needs whole ones, and by priority alone, so that the choice is never dearer than that.
const CHEAPEST: [Order; 4] = [by_loss, by_loss_per_gpu, by_node, by_priority_alone];
const LOWEST: [Order; 1] = [by_priority_alone];

fn by_loss(victim: &Victim<'_>) -> (u64, u64) {
    (victim.lost_gpu_ms, victim.job.id.0)
}

fn by_loss_per_gpu(victim: &Victim<'_>) -> (u64, u64) {
    let held = victim.job.attempt.as_ref().map_or(0, |a| a.held_milligpu());
    (
        victim.lost_gpu_ms.saturating_mul(1_000) / held.max(1),
        victim.job.id.0,
    )
}

fn by_node(victim: &Victim<'_>) -> (u64, u64) {
    (victim.node_gpu_ms, victim.lost_gpu_ms)
}

fn by_priority_alone(victim: &Victim<'_>) -> (u64, u64) {
    let priority = i64::from(victim.job.spec.priority) - i64::from(i32::MIN);
    let started_ms = victim.job.attempt.as_ref().map_or(0, |a| a.started_ms);
    (priority.unsigned_abs(), u64::MAX - started_ms)
}

/// How evictions are chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Preemption {
    /// Whom.
    pub victims: Victims,
    /// How long a job waits at most for whom it would evict to lose less.
    pub patience_ms: u64,
}

/// How soon it is looked again whether an eviction pays.
const LOOK_AGAIN_MS: u64 = 30_000;

/// Proposes what the queue's order wants, with evictions where a job of higher priority does not fit.
pub fn propose(view: &View, preemption: Preemption, backfill: Backfill) -> Proposal {
    let state = &view.state;
    let running = state.active.iter().filter_map(|id| state.jobs.get(id));
    let running = running.filter(|job| berth_planner::is_evictable(state, job));
    let mut round = Round {
        view,
        scratch: Scratch::of(view),
        preemptions: Preemptions::new(view),
        victims: running
            .map(|job| Victim {
                job,
                lost_gpu_ms: price::lost_gpu_ms(job, view),
                node_gpu_ms: 0,
            })
            .collect(),
        patience_ms: preemption.patience_ms,
        waits: false,
        orders: match preemption.victims {
            Victims::Cheapest => &CHEAPEST,
            Victims::Lowest => &LOWEST,
        },
        failed: BTreeMap::new(),
    };
    let least = round
        .victims
        .iter()
        .map(|victim| victim.job.spec.priority)
        .min();
    let outranks = |priority: i32| least.is_some_and(|least| priority > least);
    let above = (state.pending.iter())
        .take_while(|key| outranks(key.priority.0))
        .filter_map(|key| state.jobs.get(&key.job))
        .filter(|job| {
            job.not_before_ms <= view.now_ms && !state.reservations.contains_key(&job.id)
        });
    let (mut bundles, mut needed) = (Vec::new(), 0);
    for job in above.take(MAX_PLACED) {
        let (bundle, evicts) = round.start(job);
        bundles.push(bundle);
        if evicts {
            needed = bundles.len();
        }
    }
    // Behind the last eviction the queue's order says the same.
    bundles.truncate(needed);
    Proposal {
        bundles,
        rest: Rest::InTurn,
        by_priority: ByPriority::Always,
        backfill,
        wake_ms: round.waits.then_some(view.now_ms + LOOK_AGAIN_MS),
        ..Proposal::default()
    }
}

struct Round<'v> {
    view: &'v View,
    scratch: Scratch<'v>,
    preemptions: Preemptions<'v>,
    victims: Vec<Victim<'v>>,
    patience_ms: u64,
    /// True if somebody waits until an eviction pays.
    waits: bool,
    orders: &'static [Order],
    /// Shapes that did not fit, with the priority and the number of victims that there were.
    failed: BTreeMap<Claimant<'v>, (i32, usize)>,
}

impl<'v> Round<'v> {
    /// A start, and whether it evicts.
    fn start(&mut self, job: &'v Job) -> (ProposedBundle, bool) {
        let shape = self.scratch.shape(job);
        let claimant = self.scratch.search_for(self.view, job, shape);
        let tried = (job.spec.priority, self.victims.len());
        let known = self.failed.get(&claimant);
        if known.is_some_and(|(priority, left)| tried.0 <= *priority && tried.1 == *left) {
            return (ProposedBundle::start(job.id), false);
        }
        let found = self.scratch.fit(shape).or_else(|| self.cheapest(job));
        let found = found.filter(|clearing| !self.preemptions.is_futile(job, &clearing.evicted));
        let Some(clearing) = found else {
            self.failed.insert(claimant, tried);
            return (ProposedBundle::start(job.id), false);
        };
        if !self.pays(job, &clearing) {
            self.waits = true;
            return (ProposedBundle::start(job.id), false);
        }
        self.scratch.carry_out(shape, &clearing);
        let gone = |id| clearing.evicted.iter().any(|job| job.id == id);
        self.victims.retain(|victim| !gone(victim.job.id));
        let evicts = !clearing.evicted.is_empty();
        (bundle(job.id, clearing, ""), evicts)
    }

    /// True if a job has waited for long enough to evict these.
    fn pays(&self, job: &Job, clearing: &Clearing<'_>) -> bool {
        let since_ms = job
            .past
            .last()
            .map_or(job.submitted_ms, |past| past.ended_ms);
        let waited_ms = self.view.now_ms.saturating_sub(since_ms);
        if clearing.evicted.is_empty() || waited_ms >= self.patience_ms {
            return true;
        }
        let evicted = |victim: &&Victim<'_>| clearing.evicted.iter().any(|j| j.id == victim.job.id);
        let evicted = self.victims.iter().filter(evicted);
        let (lost_gpu_ms, highest) = evicted.fold((0_u64, i32::MIN), |(lost, highest), victim| {
            let priority = victim.job.spec.priority.max(highest);
            (lost.saturating_add(victim.lost_gpu_ms), priority)
        });
        let ranks = u64::from(job.spec.priority.abs_diff(highest));
        let waited = waited_ms.saturating_mul(duration::asked_milligpu(job)) / u64::from(MILLI);
        waited.saturating_mul(ranks) >= lost_gpu_ms
    }

    /// Of the places that can be cleared for a job, the one that costs least. Only as high up as it takes: who is evicted
    /// from further up would evict others in turn.
    fn cheapest(&mut self, job: &'v Job) -> Option<Clearing<'v>> {
        let below = |victim: &&Victim<'v>| {
            victim.job.spec.priority < job.spec.priority
                && self.preemptions.ground(victim.job, job) == Some(Ground::Priority)
        };
        let mut victims: Vec<Victim<'v>> = self.victims.iter().filter(below).copied().collect();
        let level = |victim: &Victim<'_>| {
            (
                victim.job.spec.priority,
                victim.job.spec.has_disruption_budget(),
            )
        };
        victims.sort_by_key(level);
        let levels = victims.chunk_by(|a, b| level(a) == level(b));
        let ends: Vec<usize> = levels
            .scan(0, |end, level| {
                *end += level.len();
                Some(*end)
            })
            .collect();
        ends.into_iter()
            .find_map(|end| self.cheapest_of(job, &mut victims[..end]))
    }

    fn cheapest_of(&mut self, job: &'v Job, victims: &mut [Victim<'v>]) -> Option<Clearing<'v>> {
        let shape = self.scratch.shape(job);
        sum_by_node(victims);
        let mut best: Option<(u64, Clearing<'v>)> = None;
        for order in self.orders {
            victims.sort_by_key(|victim| (victim.job.spec.has_disruption_budget(), order(victim)));
            let jobs: Vec<&Job> = victims.iter().map(|victim| victim.job).collect();
            let Some(clearing) = self.scratch.clear(shape, &jobs) else {
                break;
            };
            let lost = |job: &&Job| victims.iter().find(|v| v.job.id == job.id);
            let lost = clearing.evicted.iter().filter_map(lost);
            let lost: u64 = lost.map(|victim| victim.lost_gpu_ms).sum();
            if best.as_ref().is_none_or(|(least, _)| lost < *least) {
                best = Some((lost, clearing));
            }
        }
        best.map(|(_, clearing)| clearing)
    }
}

fn sum_by_node(victims: &mut [Victim<'_>]) {
    let nodes = |job: &Job| -> BTreeSet<NodeId> {
        let tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
        tasks.map(|task| task.placement.node).collect()
    };
    let mut sums: BTreeMap<NodeId, u64> = BTreeMap::new();
    for victim in victims.iter() {
        for node in nodes(victim.job) {
            let sum = sums.entry(node).or_default();
            *sum = sum.saturating_add(victim.lost_gpu_ms);
        }
    }
    for victim in victims {
        let sums = nodes(victim.job).into_iter().map(|node| sums[&node]);
        victim.node_gpu_ms = sums.max().unwrap_or(0);
    }
}
