//! One decision of the learned policy, with every reason not to follow it.

use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::{Fallback, Proposal, ProposedBundle, View};
use berth_planner::{Plan, PlanLimits, Planner};
use berth_types::{JobId, PolicyExplanation, PolicyMode};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use super::{Both, Clock};
use crate::flow::{Prospect, carry_out, choose_from};
use crate::learned::{
    Card, Examined, Learned, Order, Weighed, correct, explain, features, urgency,
};

/// A round whose features are so many deviations from those of training is unfamiliar.
const MOST_DISTANCE: f64 = 4.0;
/// Share of what all jobs' shares are worth that a single decision may give away.
const MOST_REGRET: f64 = 0.1;
/// Logarithm of the factor between two urgencies that no training should turn around.
const FAR: f64 = 3.0;
/// One in so many of its wishes may break a hard rule: the state it saw is a moment old.
const REFUSED: usize = 10;
/// Most jobs that it explains in a round; those about which the policies differ come first.
const MAX_EXPLAINED: usize = 1_000;
/// Bounds of a trial plan: it only has to show what would begin.
const TRIAL: PlanLimits = PlanLimits {
    max_starts: 512,
    max_looked_at: 10_000,
    max_node_checks: 1_000_000,
    explain: false,
    patience_ms: 600_000,
    keep_notes: false,
    lends: false,
};

/// What the learned policy is asked.
pub(super) struct Asked<'a> {
    pub(super) view: &'a View,
    pub(super) mode: &'a PolicyMode,
    pub(super) clock: &'a Clock,
    pub(super) both: &'a Both,
    pub(super) deadline_ms: u64,
}

impl Asked<'_> {
    /// Milliseconds since then.
    fn since(&self, began_ms: u64) -> u64 {
        (self.clock)().saturating_sub(began_ms)
    }

    /// True if its word would count for this job.
    pub(super) fn covers(&self, job: &Job) -> bool {
        match self.mode {
            PolicyMode::Off | PolicyMode::Shadow => false,
            PolicyMode::Canary(canary) => canary.covers(job.id, &job.spec.queue),
            PolicyMode::Live => true,
        }
    }
}

/// What it wants, and what is to be said of that.
#[derive(Debug, Default)]
pub(super) struct Decision {
    /// What it wants of sizes and GPU models.
    pub(super) sizes: Vec<ProposedBundle>,
    pub(super) fallback: Option<Fallback>,
    pub(super) regret: f64,
    pub(super) jobs: u64,
    pub(super) differing: u64,
    pub(super) explained: BTreeMap<JobId, PolicyExplanation>,
}

impl Decision {
    /// One that does not count.
    pub(super) fn failed(fallback: Fallback) -> Self {
        Self {
            fallback: Some(fallback),
            ..Self::default()
        }
    }
}

/// What a plan would do about a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deed {
    Start(usize),
    Change(usize),
    Stop,
}

type Deeds = BTreeMap<JobId, Deed>;

/// What the learned policy wants, before anybody has looked at what would come of it.
pub(super) struct Considered<'v> {
    took_ms: u64,
    examined: Examined<'v>,
    /// Configuration of each job.
    chosen: Vec<Option<usize>>,
    /// Of GPUs, by kind.
    prices: Vec<f64>,
    sizes: Vec<ProposedBundle>,
    weighed: Vec<Weighed>,
    proposal: Proposal,
}

/// Asks the learned policy; `None` if it is not due.
pub(super) fn consider<'v>(
    learned: &mut Learned,
    order: &mut Order,
    card: Option<&Card>,
    is_due: bool,
    asked: &Asked<'v>,
) -> Option<Result<Considered<'v>, Fallback>> {
    let began_ms = (asked.clock)();
    // In shadow it decides about all jobs, as it would live.
    let is_free = |job: &Job| !asked.mode.decides() || asked.covers(job);
    *order = learned.order(
        asked.view,
        is_free,
        &mut ChaCha8Rng::seed_from_u64(asked.view.seed),
    );
    (is_due || learned.has_sized()).then_some(())?;
    let examined = learned.examine(asked.view, order, is_free)?;
    let mut numbers = examined
        .scores
        .iter()
        .chain(learned.order_weights())
        .chain(learned.placement_weights());
    let fallback = match card {
        None => Some(Fallback::Artifact),
        _ if asked.since(began_ms) > asked.deadline_ms => Some(Fallback::Deadline),
        _ if numbers.any(|number| !number.is_finite()) => Some(Fallback::NotFinite),
        // A network that says nothing has learned nothing, so nothing is unlike it.
        Some(_) if examined.scores.iter().all(|score| *score == 0.0) => None,
        Some(card) => {
            let distance = card.usual.as_ref().map(|u| u.distance(&examined.rows));
            let is_far = distance.is_none_or(|distance| distance > MOST_DISTANCE);
            is_far.then_some(Fallback::Unfamiliar)
        }
    };
    if let Some(fallback) = fallback {
        return Some(Err(fallback));
    }
    let mut corrected = examined.prospects.clone();
    correct(&mut corrected, &examined.scores);
    let mut prices = Vec::new();
    let chosen = choose_from(&mut prices, &examined.fleet, &corrected);
    let sizes = carry_out(&examined.fleet, &corrected, &chosen);
    if asked.mode.decides() {
        learned.hurry_after(&sizes);
    }
    let proposal = learned.join(asked.view, order, sizes.clone());
    let took_ms = asked.since(began_ms);
    if took_ms > asked.deadline_ms {
        return Some(Err(Fallback::Deadline));
    }
    Some(Ok(Considered {
        took_ms,
        examined,
        chosen,
        prices,
        sizes,
        weighed: std::mem::take(&mut order.weighed),
        proposal,
    }))
}

/// Looks at what it gives away, and at what would come of it beside what the configured policy wants.
pub(super) fn conclude(
    considered: Considered<'_>,
    learned: &Learned,
    card: Option<&Card>,
    trial: &mut Planner,
    asked: &Asked<'_>,
    configured: &Proposal,
) -> Decision {
    let began_ms = (asked.clock)();
    let Considered {
        took_ms,
        examined,
        chosen,
        mut prices,
        sizes,
        weighed,
        proposal,
    } = considered;
    let (mut given_away, mut theirs, mut ours) = (0.0, Plan::default(), Plan::default());
    (asked.both)(
        &mut || {
            let usual = choose_from(&mut prices, &examined.fleet, &examined.prospects);
            given_away = regret(&examined.prospects, &usual, &chosen);
        },
        &mut || {
            theirs = trial.plan(asked.view, configured, &TRIAL);
            ours = trial.plan(asked.view, &proposal, &TRIAL);
        },
    );
    let given_away = given_away.max(out_of_turn(&weighed));
    let fallback = if took_ms + asked.since(began_ms) > asked.deadline_ms {
        Some(Fallback::Deadline)
    } else if ours.stats.refused * REFUSED > proposal.bundles.len() {
        Some(Fallback::Refused)
    } else {
        (given_away > MOST_REGRET).then_some(Fallback::Regret)
    };
    let (ours, theirs) = (deeds(&ours), deeds(&theirs));
    // A canary has no say about other jobs, and wants nothing for them.
    let state = &asked.view.state;
    let counts = |id: &&JobId| {
        !asked.mode.decides() || state.jobs.get(*id).is_some_and(|job| asked.covers(job))
    };
    let mut jobs: Vec<&JobId> = ours.keys().chain(theirs.keys()).filter(counts).collect();
    jobs.sort_unstable();
    jobs.dedup();
    let differing = jobs.iter().filter(|id| ours.get(**id) != theirs.get(**id));
    let both = (&ours, &theirs);
    let mut all = of_order(learned, asked.view, &weighed, both);
    all.extend(explained(
        learned, card, asked.view, &examined, &chosen, both,
    ));
    Decision {
        fallback,
        regret: given_away,
        jobs: jobs.len() as u64,
        differing: differing.count() as u64,
        explained: all,
        sizes,
    }
}

/// Share of what the heuristic's choice is worth, by its own estimate, that another choice gives away.
fn regret(prospects: &[Prospect], usual: &[Option<usize>], chosen: &[Option<usize>]) -> f64 {
    let worth = |choice: &[Option<usize>]| -> f64 {
        let options = prospects.iter().zip(choice);
        options
            .filter_map(|(job, chosen)| Some(job.options[(*chosen)?].worth))
            .sum()
    };
    let best = worth(usual);
    if best > 0.0 {
        (1.0 - worth(chosen) / best).max(0.0)
    } else {
        0.0
    }
}

/// The share of the jobs that go before one which the rules hold to be far more urgent.
fn out_of_turn(weighed: &[Weighed]) -> f64 {
    let mut count = 0;
    for alike in weighed.chunk_by(|a, b| a.rank == b.rank) {
        // The best behind it, and what the network has made of that one.
        let mut best: Option<&Weighed> = None;
        for job in alike.iter().rev() {
            let is_passed = |best: &Weighed| {
                (best.urgency.plain - job.urgency.plain).min(job.urgency.score - best.urgency.score)
                    > FAR
            };
            count += usize::from(best.is_some_and(is_passed));
            best = best
                .filter(|best| best.urgency.plain >= job.urgency.plain)
                .or(Some(job));
        }
    }
    count as f64 / weighed.len().max(1) as f64
}

fn deeds(plan: &Plan) -> Deeds {
    let mut deeds = BTreeMap::new();
    for bundle in &plan.bundles {
        let stops = bundle
            .evictions
            .iter()
            .map(|eviction| (eviction.job, Deed::Stop));
        deeds.extend(stops);
        for start in &bundle.starts {
            let workers = start.placements.len();
            let before = deeds.insert(start.job, Deed::Start(workers));
            if before == Some(Deed::Stop) {
                deeds.insert(start.job, Deed::Change(workers));
            }
        }
    }
    deeds
}

fn words(deed: Option<&Deed>, job: &Job) -> String {
    match deed {
        Some(Deed::Start(1)) => "starts with 1 worker".to_owned(),
        Some(Deed::Start(workers)) => format!("starts with {workers} workers"),
        Some(Deed::Change(1)) => "restarts with 1 worker".to_owned(),
        Some(Deed::Change(workers)) => format!("restarts with {workers} workers"),
        Some(Deed::Stop) => "is preempted".to_owned(),
        None if job.is_pending() => "waits".to_owned(),
        None => "keeps its allocation".to_owned(),
    }
}

/// Of jobs that have a size of their own, and need only their turn.
fn of_order(
    learned: &Learned,
    view: &View,
    weighed: &[Weighed],
    (ours, theirs): (&Deeds, &Deeds),
) -> BTreeMap<JobId, PolicyExplanation> {
    let explanation = |(number, weighed): (usize, &Weighed)| {
        let Weighed {
            job: id,
            left_s,
            urgency,
            ..
        } = weighed;
        let job = view.state.jobs.get(id)?;
        let (deed, minutes) = (words(ours.get(id), job), (left_s / 60.0).ceil());
        let explanation = PolicyExplanation {
            job: *id,
            at_ms: view.now_ms,
            learned: format!(
                "{deed}, at position {number} in the order; predicted remaining runtime: {minutes} min"
            ),
            configured: words(theirs.get(id), job),
            score: urgency.score,
            features: explain::contributions(
                &urgency::NAMES,
                learned.order_weights(),
                &urgency.row,
                None,
            ),
            ..PolicyExplanation::default()
        };
        Some((*id, explanation))
    };
    (1..).zip(weighed).filter_map(explanation).collect()
}

fn explained(
    learned: &Learned,
    card: Option<&Card>,
    view: &View,
    examined: &Examined<'_>,
    chosen: &[Option<usize>],
    (ours, theirs): (&Deeds, &Deeds),
) -> BTreeMap<JobId, PolicyExplanation> {
    let weights = (learned.network()).weights(&examined.rows, &examined.jobs);
    let usual = card.and_then(|card| card.usual.as_ref());
    let mut first_row = 0;
    let mut jobs = Vec::with_capacity(examined.prospects.len());
    for (prospect, chosen) in examined.prospects.iter().zip(chosen) {
        // Who goes without is explained by what it would have had first.
        let option = chosen.unwrap_or(0);
        if option < prospect.options.len() {
            jobs.push((prospect, option, first_row + option));
        }
        first_row += prospect.options.len();
    }
    let job_of = |prospect: &Prospect| examined.fleet.jobs[prospect.job].job;
    jobs.sort_by_key(|(prospect, ..)| {
        let id = job_of(prospect).id;
        (ours.get(&id) == theirs.get(&id), id)
    });
    jobs.truncate(MAX_EXPLAINED);
    let explanation = |(prospect, option, row): (&Prospect, usize, usize)| {
        let job = job_of(prospect);
        let option = &prospect.options[option];
        let mut learned = words(ours.get(&job.id), job);
        let pace = examined.fleet.pace(&examined.fleet.jobs[prospect.job]);
        if pace < 1.0 {
            learned += &format!(
                "; thermal throttling limits it to {:.0} % of its speed",
                pace * 100.0
            );
        }
        let width = weights.len();
        let row_of = &examined.rows[row * width..(row + 1) * width];
        let explanation = PolicyExplanation {
            job: job.id,
            at_ms: view.now_ms,
            learned,
            configured: words(theirs.get(&job.id), job),
            configuration: format!(
                "{} x {}",
                option.gpus, examined.fleet.kinds[option.kind].gpu_model
            ),
            score: f64::from(examined.scores[row]),
            features: explain::contributions(&features::NAMES, &weights, row_of, usual),
            ..PolicyExplanation::default()
        };
        (job.id, explanation)
    };
    jobs.into_iter().map(explanation).collect()
}
