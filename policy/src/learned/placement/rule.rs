//! The rule: the least expected time to completion, with the work that faults would cost and the [price](super::price) of the GPUs.

use berth_planner::policy::View;
use berth_planner::{Job, Offer, Offers, Supply};
use berth_types::MILLI;

use super::Agent;
use super::attempts::{self, Lesson};
use super::conditions::BASE_HAZARD;
use super::price::gpu_price;
use super::speeds::{self, Speed};
use crate::learned::victims::has_saved;
use crate::{duration, priors};

const DAY_S: f64 = 86_400.0;
/// The runtime of a job of which nothing is known, and that of a replica.
const USUAL_S: (f64, f64) = (3_600.0, 7.0 * DAY_S);
/// What a fault costs beyond lost work, and the work that a job with checkpoints loses.
const RESTART_S: f64 = 600.0;
const SINCE_CHECKPOINT_S: f64 = 900.0;
/// What fetching a job's datasets is taken to cost, since their size is not known beforehand.
const FETCH_S: f64 = 300.0;
/// By this share a gang slows down for each layer of the network that it spans, and for each doubling of its nodes.
const SPREAD: f64 = 0.05;
/// Costs that only break ties: of the free share of the nodes that a job takes, and of mixing models, which wastes the faster one.
const SLACK: f64 = 0.000_3;
const MIXING: f64 = 0.01;
/// A model that a family has not run on counts as faster by this share of its uncertainty, so that it gets tried.
const OPTIMISM: f64 = 0.15;
/// One in so many short jobs probes a model on which its family's speed is unknown, while the family has this many runs in all. The
/// upper bound also ends the probing of a model on which its jobs fail.
const PROBE_EVERY: u64 = 4;
const PROBE_RUNS: std::ops::Range<f64> = 3.0..20.0;
/// A probe must run long enough to be measured, and may take so many more GPU-seconds than on the best model.
const PROBE_MIN_S: f64 = 120.0;
const PROBE_MAX_COST_S: f64 = 1_800.0;
/// Below this allocated share of the cluster, nobody needs the slower models.
const PROBE_MIN_LOAD: f64 = 0.25;
/// A job waits only for GPUs that are at least so many times as fast, and save it so many seconds.
pub(super) const WORTH_WAITING: (f64, f64) = (1.25, 60.0);
/// It counts on a speedup that is lower than the estimate by so many standard deviations.
const WAIT_DOUBT: f64 = 1.0;
/// A job that joins the queue for a model delays later ones, by about this multiple of its own wait.
const WAIT_OF_OTHERS: f64 = 1.0;
/// A job moves only if it then runs at least so many times as fast, and saves so many times what the move costs.
pub(in crate::learned) const WORTH_MOVING: (f64, f64) = (1.15, 5.0);
/// What a move costs beyond the job's start: saving, and reading the checkpoint.
const MOVE_S: f64 = 60.0;
/// Longest wait for GPUs with enough memory. The family's peak may be that of a larger job.
pub(super) const MEMORY_WAIT_S: f64 = 21_600.0;
/// A peak above this share of a GPU's memory may have been cut off by it. Memory within this share of another counts as equal.
pub(super) const FILLED: f64 = 0.9;

/// What the policy expects of a job.
#[derive(Clone, Debug, Default)]
pub(in crate::learned) struct Outlook {
    /// Its remaining runtime on an average GPU: the figure that orders jobs, and the mean, which long tails make far larger.
    pub(in crate::learned) left_s: f64,
    pub(in crate::learned) mean_left_s: f64,
    pub(in crate::learned) waited_s: f64,
    /// The most memory that it or its family has used on a GPU.
    pub(in crate::learned) peak_bytes: Option<f64>,
    /// False if the runtime is only the built-in prior.
    pub(in crate::learned) has_evidence: bool,
    /// By the cluster's models: the GPUs that running jobs are expected to free in a second. Empty if it may not wait.
    pub(in crate::learned) release_rates: Vec<f64>,
    /// For a running job, whose first offer is to stay: what its start has taken.
    pub(in crate::learned) restart_s: Option<f64>,
}

impl Outlook {
    /// The wait for GPUs that are freed at this rate. A gang needs its GPUs at once, and a wait that was long will be.
    pub(super) fn wait_s(&self, gpus: f64, ahead_gpus: f64, rate: f64) -> f64 {
        (ahead_gpus + gpus * (1.0 + gpus.max(1.0).ln())) / rate + self.waited_s
    }

    /// From the job's request alone.
    pub(super) fn stated(job: &Job) -> Self {
        let left_s = duration::said_ms(job).map_or(USUAL_S.0, |ms| ms as f64 / 1000.0);
        Self {
            left_s,
            mean_left_s: left_s,
            ..Self::default()
        }
    }
}

/// Whether a job can run on a model: by its memory, or by the job's own [`Lesson`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    Yes,
    Unknown,
    No,
}

/// A placement, or waiting.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    /// Index into the offers; `None` for waiting.
    pub(super) offer: Option<usize>,
    /// Indexes into the supply.
    pub(super) models: Vec<usize>,
    /// The family on the slowest of them.
    pub(super) speed: Speed,
    /// Logarithms of that speed and of the average family's, relative to the best model that suits the job.
    pub(super) log_speed: f64,
    pub(super) usual_log_speed: f64,
    /// Of the slowest GPU.
    pub(super) pace: f64,
    /// Faults a day and node beyond those of healthy hardware.
    pub(super) hazard: f64,
    pub(super) slack: f64,
    /// The share of the model's GPUs that stays free.
    pub(super) free_share: f64,
    pub(super) fit: Fit,
    pub(super) mem_bytes: u64,
    /// False if its memory, or the job's past, rules it out.
    pub(super) is_eligible: bool,
    pub(super) risks_time_limit: bool,
    /// True if it counts as fast as the best model, so that this one gets measured.
    pub(super) is_probe: bool,
    /// The expected time to completion.
    pub(super) expected_s: f64,
    /// Its logarithm, with the cost to others and what breaks ties.
    pub(super) cost: f64,
}

impl Candidate {
    pub(super) fn waits(&self) -> bool {
        self.offer.is_none()
    }
}

/// What the rule makes of a job's offers.
pub(super) struct Evaluation<'e> {
    pub(super) job: &'e Job,
    pub(super) outlook: &'e Outlook,
    pub(super) offers: &'e Offers,
    pub(super) gpus: f64,
    /// One for each offer, and then waiting if that could pay.
    pub(super) candidates: Vec<Candidate>,
    /// True if no free GPU has enough memory, and others do.
    pub(super) must_wait: bool,
    /// The longest that it waits in all.
    pub(super) patience_s: f64,
    /// By index in the supply.
    speeds: Vec<Speed>,
    family_saves: bool,
    pub(super) lesson: Option<Lesson>,
}

impl<'e> Evaluation<'e> {
    pub(super) fn of(
        agent: &Agent,
        view: &View,
        job: &'e Job,
        outlook: &'e Outlook,
        offers: &'e Offers,
    ) -> Self {
        let family = speeds::key(&priors::family(job));
        let by_model = agent.speeds.of(family);
        let speed = |supply: &Supply| {
            agent
                .model_index(&supply.model.name)
                .map(|at| by_model[at])
                .unwrap_or_default()
        };
        let mut evaluation = Self {
            job,
            outlook,
            offers,
            gpus: duration::asked_milligpu(job) as f64 / f64::from(MILLI),
            candidates: Vec::with_capacity(offers.placements.len() + 1),
            must_wait: false,
            patience_s: 0.0,
            lesson: Lesson::of(&view.state, job, &offers.supply),
            family_saves: agent.speeds.saves(family),
            speeds: offers.supply.iter().map(speed).collect(),
        };
        let saves = has_saved(view, job) || job.replica.is_some();
        for (index, offer) in offers.placements.iter().enumerate() {
            let candidate = evaluation.placed(agent, index, offer, saves);
            evaluation.candidates.push(candidate);
        }
        let is_avoided = |candidate: &Candidate| match evaluation.lesson {
            Some(Lesson::FailsOn(model)) => candidate.models.contains(&model),
            Some(Lesson::WorksOn(_)) | None => false,
        };
        let others = evaluation
            .candidates
            .iter()
            .filter(|candidate| !is_avoided(candidate));
        let most_bytes = others.map(|candidate| candidate.mem_bytes).max();
        let avoided = Vec::from_iter(
            evaluation
                .candidates
                .iter()
                .map(|candidate| most_bytes.is_some() && is_avoided(candidate)),
        );
        let most_bytes = most_bytes.unwrap_or(0);
        let has_room = |candidate: &Candidate| {
            candidate.fit == Fit::Yes || candidate.mem_bytes as f64 >= FILLED * most_bytes as f64
        };
        let any_fits =
            (evaluation.candidates.iter().zip(&avoided)).any(|(candidate, is_avoided)| {
                !is_avoided && has_room(candidate) && candidate.fit != Fit::No
            });
        for (candidate, is_avoided) in evaluation.candidates.iter_mut().zip(avoided) {
            candidate.is_eligible =
                !is_avoided && has_room(candidate) && (candidate.fit != Fit::No || !any_fits);
        }
        if let Some(restart_s) = outlook.restart_s {
            evaluation.price_moves(restart_s + MOVE_S);
        } else if let Some(ahead_milligpu) = offers.waiting_ahead {
            evaluation.add_waiting(agent, ahead_milligpu as f64 / f64::from(MILLI), &has_room);
        }
        evaluation
    }

    /// The runtime on an average GPU.
    pub(super) fn left_s(&self) -> f64 {
        if self.job.replica.is_some() {
            USUAL_S.1
        } else {
            self.outlook.left_s
        }
    }

    /// On these models, with healthy GPUs and nothing to pay.
    fn on(&self, models: &[usize]) -> Candidate {
        let supply = &self.offers.supply;
        let suitable = || {
            self.speeds
                .iter()
                .zip(supply)
                .filter(|(_, supply)| supply.gpus > 0)
                .map(|(speed, _)| speed)
        };
        let speed = models
            .iter()
            .map(|model| self.speeds[*model])
            .min_by(|a, b| a.log.total_cmp(&b.log))
            .unwrap_or_default();
        let smallest = models
            .iter()
            .copied()
            .min_by_key(|model| supply[*model].model.mem_bytes);
        let [free, all] =
            [|own: &Supply| own.free, |own: &Supply| own.gpus].map(|count: fn(&Supply) -> u32| {
                models
                    .iter()
                    .map(|model| f64::from(count(&supply[*model])))
                    .sum::<f64>()
            });
        Candidate {
            offer: None,
            models: models.to_vec(),
            speed,
            log_speed: speed.log - suitable().map(|other| other.log).fold(speed.log, f64::max),
            usual_log_speed: speed.usual_log
                - suitable()
                    .map(|other| other.usual_log)
                    .fold(speed.usual_log, f64::max),
            pace: 1.0,
            hazard: 0.0,
            slack: 0.0,
            free_share: (free - self.gpus).max(0.0) / all.max(1.0),
            fit: match self.lesson {
                Some(Lesson::WorksOn(model)) if models == [model] => Fit::Yes,
                Some(Lesson::WorksOn(_)) => Fit::No,
                Some(Lesson::FailsOn(_)) | None => {
                    smallest.map_or(Fit::Yes, |model| self.fit(model))
                }
            },
            mem_bytes: smallest.map_or(0, |model| supply[model].model.mem_bytes),
            is_eligible: true,
            risks_time_limit: false,
            is_probe: false,
            expected_s: self.left_s() / speed.log.exp(),
            cost: 0.0,
        }
    }

    /// The logarithm of the factor by which the delay of other jobs adds to this one's own time.
    fn cost_to_others(&self, agent: &Agent, models: &[usize]) -> f64 {
        let prices = models
            .iter()
            .map(|model| gpu_price(agent, &self.offers.supply[*model], self.speeds[*model]));
        (self.gpus * prices.sum::<f64>() / models.len().max(1) as f64).ln_1p()
    }

    fn fit(&self, model: usize) -> Fit {
        let mem_bytes = self.offers.supply[model].model.mem_bytes as f64;
        let has_run = self.speeds[model].runs > 0.0;
        // What the job states is a constraint already.
        let mut groups = self.job.spec.groups.iter().map(|group| &group.resources);
        let is_stated = groups.all(|asked| {
            asked.milligpu == 0 || asked.gpu_mem_bytes > 0 || !asked.gpu_types.is_empty()
        });
        match self.outlook.peak_bytes {
            _ if is_stated || mem_bytes == 0.0 => Fit::Yes,
            Some(peak) if peak <= FILLED * mem_bytes => Fit::Yes,
            // Some frameworks fill whatever GPU they get.
            Some(peak) if peak > mem_bytes => {
                if has_run {
                    Fit::Unknown
                } else {
                    Fit::No
                }
            }
            Some(_) | None => {
                if has_run {
                    Fit::Yes
                } else {
                    Fit::Unknown
                }
            }
        }
    }

    fn placed(&self, agent: &Agent, index: usize, offer: &Offer, saves: bool) -> Candidate {
        let mut candidate = self.on(&offer.models);
        let (mut hazard, nodes) = (0.0, offer.nodes.len() as f64);
        for (_, condition) in agent.conditions.of(&offer.nodes, &offer.gpus) {
            candidate.pace = candidate.pace.min(condition.pace);
            hazard += condition.hazard;
        }
        let spread = 1.0 + SPREAD * (f64::from(offer.distance()) + nodes.log2());
        let stretch = spread / candidate.pace / candidate.speed.log.exp();
        let mean_run_s = self.outlook.mean_left_s.max(self.left_s()) * stretch;
        let lost_s = RESTART_S
            + (mean_run_s / 2.0).min(if saves {
                SINCE_CHECKPOINT_S
            } else {
                f64::INFINITY
            });
        let rework = (hazard + BASE_HAZARD * nodes) * lost_s / DAY_S;
        let expected_s =
            self.left_s() * stretch * (1.0 + rework) + if offer.fetches { FETCH_S } else { 0.0 };
        let limit_s = self.job.spec.time_limit_ms as f64 / 1000.0;
        let risks_time_limit = limit_s > 0.0 && 2.0 * mean_run_s > limit_s;
        let is_probe = !risks_time_limit && self.is_probe(agent, &candidate, mean_run_s);
        let optimism = OPTIMISM * candidate.speed.log_sd / (1.0 + candidate.speed.runs)
            - if is_probe { candidate.log_speed } else { 0.0 };
        // A model on which the job might reach its time limit gets no discount.
        let priced = match risks_time_limit {
            true => (0..self.speeds.len())
                .map(|model| self.cost_to_others(agent, &[model]))
                .fold(0.0, f64::max),
            false => self.cost_to_others(agent, &offer.models),
        };
        Candidate {
            offer: Some(index),
            hazard: hazard / nodes,
            slack: offer.slack,
            risks_time_limit,
            is_probe,
            expected_s,
            cost: expected_s.ln() + priced - optimism
                + SLACK * offer.slack
                + MIXING * offer.models.len().saturating_sub(1) as f64,
            ..candidate
        }
    }

    fn is_probe(&self, agent: &Agent, candidate: &Candidate, run_s: f64) -> bool {
        let job = self.job;
        agent.probes
            && job.id.0.is_multiple_of(PROBE_EVERY)
            && job.first_started_ms.is_none()
            && job.kind().can_wait_for_better_gpus()
            && agent.load.allocated >= PROBE_MIN_LOAD
            && self.outlook.has_evidence
            && candidate.models.len() == 1
            && candidate.speed.runs == 0.0
            && PROBE_RUNS.contains(&self.speeds.iter().map(|speed| speed.runs).sum())
            && run_s >= PROBE_MIN_S
            && -self.gpus * run_s * candidate.log_speed.exp_m1() <= PROBE_MAX_COST_S
    }

    /// A running job goes only to GPUs that are clearly faster, and only if it opts in to another model, which it is known to work on.
    fn price_moves(&mut self, move_s: f64) {
        let (speeds, candidates) = (&self.speeds, &mut self.candidates);
        let Some((present, others)) = candidates.split_first_mut() else {
            return;
        };
        present.is_eligible = true;
        let (offers, can_leave) = (
            &self.offers.placements,
            attempts::can_change_nodes(self.job),
        );
        let may_change = self.job.spec.restart.change_gpu_type;
        for other in others {
            let is_allowed = |model: &usize| {
                present.models.contains(model) || may_change && speeds[*model].runs > 0.0
            };
            let has_room = other.mem_bytes >= present.mem_bytes
                || other.fit == Fit::Yes && self.outlook.peak_bytes.is_some();
            let speedup = (other.speed.log - present.speed.log).exp() * other.pace / present.pace;
            let gain_s = (present.expected_s - other.expected_s)
                * (self.outlook.mean_left_s / self.outlook.left_s).max(1.0);
            other.is_eligible = other.models.iter().all(is_allowed)
                && (may_change || other.models.len() == present.models.len())
                && has_room
                && (can_leave
                    || other
                        .offer
                        .is_some_and(|at| offers[at].nodes == offers[0].nodes))
                && speedup >= WORTH_MOVING.0
                && gain_s >= WORTH_MOVING.1 * move_s;
            other.cost += (move_s / other.expected_s).ln_1p();
            other.expected_s += move_s;
        }
    }

    /// Waiting for the model on which the job would end soonest.
    fn add_waiting(
        &mut self,
        agent: &Agent,
        ahead_gpus: f64,
        has_room: &dyn Fn(&Candidate) -> bool,
    ) {
        let eligible = self
            .candidates
            .iter()
            .filter(|candidate| candidate.is_eligible);
        let Some(now) = eligible.min_by(|a, b| a.cost.total_cmp(&b.cost)).cloned() else {
            return;
        };
        let waited_s = self.outlook.waited_s;
        let lacks_memory = now.fit == Fit::No && waited_s < MEMORY_WAIT_S;
        let option = |(model, supply): (usize, &Supply)| {
            let rate = *self
                .outlook
                .release_rates
                .get(agent.model_index(&supply.model.name)?)?;
            let later = self.on(&[model]);
            let is_other = !now.models.contains(&model);
            let doubt = if is_other {
                WAIT_DOUBT * later.speed.log_sd.hypot(now.speed.log_sd)
            } else {
                0.0
            };
            let speedup = (later.speed.log - now.speed.log - doubt).exp() / now.pace;
            let gain_s = self.left_s() / (now.speed.log.exp() * now.pace) * (1.0 - 1.0 / speedup);
            // It gets there as well by starting now.
            let could_move = self.family_saves
                && later.speed.runs > 0.0
                && self.job.tolerates_restarts()
                && (!is_other || self.job.spec.restart.change_gpu_type);
            let pays = self.outlook.has_evidence
                && !could_move
                && speedup >= WORTH_WAITING.0
                && gain_s >= WORTH_WAITING.1
                && waited_s < gain_s;
            let is_possible = f64::from(supply.gpus) >= self.gpus
                && rate > 0.0
                && later.fit != Fit::No
                && has_room(&later);
            let wait_s = self.outlook.wait_s(self.gpus, ahead_gpus, rate);
            // The same faults and the same spread await it there.
            let expected_s = wait_s + now.expected_s / speedup;
            let cost = now.cost + ((expected_s + WAIT_OF_OTHERS * wait_s) / now.expected_s).ln();
            (is_possible && (pays || lacks_memory)).then_some((
                Candidate {
                    expected_s,
                    cost,
                    ..later
                },
                gain_s,
            ))
        };
        let options = self.offers.supply.iter().enumerate().filter_map(option);
        if let Some((candidate, gain_s)) = options.min_by(|a, b| a.0.cost.total_cmp(&b.0.cost)) {
            self.candidates.push(candidate);
            self.must_wait = lacks_memory;
            self.patience_s = if lacks_memory { MEMORY_WAIT_S } else { gain_s };
        }
    }
}
