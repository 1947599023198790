//! Preemption by rank: of all unfinished jobs in order of importance, those run that the cluster's GPUs suffice for.
//!
//! Jobs are admitted in order for as long as there are GPUs, counted over the whole cluster; a job that asks for more
//! than is left is passed over. A job that is admitted and waits may take the place of jobs that run and are not
//! admitted, the least important first, and only of as many as it takes. Each such bundle is proven on a scratch copy of
//! what is free before it is proposed, and proven again by the planner: nobody is evicted for a start that does not fit
//! (unlike in the simulators of the published policies, which evict by count and then try to place).
//!
//! What nobody more important can use goes to whoever fits, in order. So the policy is work-conserving, and a kind of
//! GPU that the admitted cannot use does not lie idle.

use std::collections::BTreeMap;

use berth_planner::policy::{Action, Backfill, ByPriority, Proposal, ProposedBundle, View};
use berth_planner::{Job, Preemptions};
use berth_types::{JobId, MILLI};

use crate::duration;
use crate::scratch_capacity::{Claimant, Clearing, Scratch};

/// Most starts proposed with places of their own in one round: as many as a plan starts.
pub(crate) const MAX_PLACED: usize = 512;

/// Proposes that the first of these jobs run, which are all that are pending or placed, the most important first.
/// `why` is told with each eviction.
pub fn by_rank(view: &View, ranked: &[JobId], why: &str) -> Proposal {
    let jobs = ranked.iter().filter_map(|id| view.state.jobs.get(id));
    let jobs: Vec<&Job> = jobs.map(|job| &**job).collect();
    let admitted = admit(view, &jobs);
    let mut round = Round {
        view,
        scratch: Scratch::of(view),
        preemptions: Preemptions::new(view),
        failed: BTreeMap::new(),
        victims: (jobs.iter().zip(&admitted).rev())
            .filter(|(job, admitted)| !**admitted && berth_planner::is_evictable(&view.state, job))
            .filter(|(job, _)| job.kind().yields_for_speed())
            .map(|(job, _)| *job)
            .collect(),
    };
    let waits = |job: &Job| job.is_pending() && !view.state.reservations.contains_key(&job.id);
    let mut bundles = Vec::new();
    let mut rest = Vec::new();
    for (job, &is_admitted) in jobs.iter().zip(&admitted) {
        if !waits(job) {
            continue;
        }
        let startable = job.not_before_ms <= view.now_ms && bundles.len() < MAX_PLACED;
        match (is_admitted && startable).then(|| round.start(job, why)) {
            Some(Some(bundle)) => bundles.push(bundle),
            _ => rest.push(ProposedBundle::start(job.id)),
        }
    }
    bundles.extend(rest);
    Proposal {
        bundles,
        backfill: Backfill::Greedy,
        by_priority: ByPriority::Always,
        ..Proposal::default()
    }
}

/// Which jobs the GPUs of the nodes in service suffice for, in order.
fn admit(view: &View, jobs: &[&Job]) -> Vec<bool> {
    let nodes = view.state.nodes.values();
    let gpus = nodes.filter(|node| node.is_schedulable());
    let mut left: u64 = gpus
        .map(|node| node.spec.gpus.len() as u64 * u64::from(MILLI))
        .sum();
    let admitted = jobs.iter().map(|job| {
        let needs = match job.attempt {
            Some(_) => duration::held_milligpu(job),
            None => duration::asked_milligpu(job),
        };
        let fits = needs <= left;
        left -= if fits { needs } else { 0 };
        fits
    });
    admitted.collect()
}

struct Round<'v> {
    view: &'v View,
    scratch: Scratch<'v>,
    preemptions: Preemptions<'v>,
    /// Shapes that did not fit, with the number of victims that there were.
    failed: BTreeMap<Claimant<'v>, usize>,
    /// Who may be evicted, the least important first.
    victims: Vec<&'v Job>,
}

impl<'v> Round<'v> {
    /// A start, with evictions if it takes some.
    fn start(&mut self, job: &'v Job, why: &str) -> Option<ProposedBundle> {
        let shape = self.scratch.shape(job);
        let claimant = self.scratch.search_for(self.view, job, shape);
        if self.failed.get(&claimant) == Some(&self.victims.len()) {
            return None;
        }
        let found = (self.scratch.fit(shape)).or_else(|| {
            let allowed = self
                .victims
                .iter()
                .copied()
                .filter(|victim| self.preemptions.ground(victim, job).is_some());
            self.scratch.clear(shape, &Vec::from_iter(allowed))
        });
        let found = found.filter(|clearing| !self.preemptions.is_futile(job, &clearing.evicted));
        let Some(clearing) = found else {
            self.failed.insert(claimant, self.victims.len());
            return None;
        };
        self.scratch.carry_out(shape, &clearing);
        let is_evicted = |victim: &Job| clearing.evicted.iter().any(|job| job.id == victim.id);
        self.victims.retain(|victim| !is_evicted(victim));
        Some(bundle(job.id, clearing, why))
    }
}

/// A start in this place, once the evicted are gone.
pub(crate) fn bundle(job: JobId, clearing: Clearing<'_>, why: &str) -> ProposedBundle {
    let Clearing { evicted, placed } = clearing;
    let stops = evicted.iter().map(|victim| Action::Stop(victim.id));
    let start = Action::Start {
        job,
        workers: Some(placed.sizes),
        slots: Some(placed.tasks),
    };
    ProposedBundle {
        actions: stops.chain([start]).collect(),
        score: 0.0,
        reason: if evicted.is_empty() {
            String::new()
        } else {
            why.to_owned()
        },
    }
}

/// Starts a job at its least size.
pub(crate) fn least(job: &Job) -> ProposedBundle {
    let groups = job.spec.groups.iter();
    ProposedBundle {
        actions: vec![Action::Start {
            job: job.id,
            workers: Some(groups.map(|group| group.min_workers).collect()),
            slots: None,
        }],
        score: 0.0,
        reason: String::new(),
    }
}
