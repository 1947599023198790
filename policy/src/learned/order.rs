//! Which waiting jobs start, for whom others are evicted, and for whom room is kept.
//!
//! Jobs are taken by priority and then by urgency. One that does not fit may take the place of running jobs that have
//! a lower priority, or are far less urgent and have saved. If there are none and it has waited long, the planner promises it a place.

mod gpu_sharing;
mod moves;
mod placing;

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::policy::{ProposedBundle, View};
use berth_planner::{
    CapacityCache, Declined, GpuModel, Job, JobIndex, Preemptions, RuntimePredictions, ShapeId,
    can_wait, may_preempt, would_lose,
};
use berth_types::{JobId, NodeId, Sharing};

use super::backlog::Backlog;
use super::placement::Agent;
use super::ranking::{Head, PATIENCE_S, Ranking, Tier, is_brief};
use super::urgency::{Scales, Urgency};
use super::victims::{self, Victims};
use crate::duration;
use crate::preempt::{MAX_PLACED, bundle, least};
use crate::scratch_capacity::{Claimant, Clearing, Scratch};

/// Most lines whose first job is found not to fit in a round. The planner goes through the others in their order.
const MAX_BLOCKED: usize = 256;
/// Most further lines that are tried because they may preempt by priority: of one queue and priority, and in a round.
const MAX_OUTRANKING: (usize, usize) = (64, 512);
/// Most running jobs that are tried for one start.
const MAX_VICTIMS: usize = 4_096;
/// Most running jobs that are looked at for preemptions that only gain speed: for one start, and in a round.
const MAX_SPEED_LOOKS: (usize, usize) = (512, 2_048);
/// How often a large cluster looks for such preemptions.
const SPEED_EVERY_MS: u64 = 1_000;
/// Time between two looks for jobs to move, each of which walks all running jobs.
pub(super) const MOVES_EVERY_MS: u64 = 300_000;
/// While somebody waits, urgencies are compared again after so long.
const LOOK_AGAIN_MS: u64 = 120_000;
/// The same if no running job could be preempted, resized or shared, so that time alone changes little.
const LOOK_AGAIN_RIGID_MS: u64 = 3_600_000;
/// For so long a job waits for elastic ones to shrink, before it evicts others.
const SHRINKING_S: f64 = 120.0;
/// A job evicts only those that are less than half as urgent.
const MARGIN: f64 = std::f64::consts::LN_2;
const FOR_SPEED: &str = "preempted for a job that is predicted to finish sooner";

/// What a round has decided about order.
#[derive(Clone, Debug, Default)]
pub struct Order {
    /// Starts, evictions, and starts that are to be promised a place.
    pub(super) first: Vec<ProposedBundle>,
    /// Starts that were not found to fit, and must delay nobody.
    pub(super) last: Vec<ProposedBundle>,
    /// Running jobs that go to better GPUs.
    pub(super) moves: Vec<ProposedBundle>,
    /// GPUs that the starts take.
    pub(super) taken: Vec<(NodeId, u16)>,
    /// Jobs that start.
    pub(super) started: BTreeSet<JobId>,
    /// Jobs for which elastic ones may have to shrink.
    pub(super) blocked: BTreeSet<JobId>,
    /// The jobs that were looked at, in their order.
    pub(crate) weighed: Vec<Weighed>,
    /// Jobs that stop, move or get a neighbour.
    pub(super) touched: BTreeSet<JobId>,
    pub(super) wake_ms: Option<u64>,
    pub(super) runtimes: RuntimePredictions,
    pub(super) avoided_models: BTreeMap<JobId, Vec<GpuModel>>,
    /// Brief jobs that start, by their position.
    pub(super) expedited: BTreeMap<JobId, usize>,
    /// Places this round's starts, unless all GPUs are equally good.
    pub(super) agent: Option<Agent>,
    /// The rows that the agent's network saw, for each of its decisions.
    pub(super) scored: Vec<Vec<f32>>,
}

/// A job that was looked at.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Weighed {
    pub(crate) job: JobId,
    /// What it is expected to have left.
    pub(crate) left_s: f64,
    pub(crate) urgency: Urgency,
    /// What comes before that.
    pub(crate) rank: (i32, Tier),
}

/// A running job that can be stopped now.
#[derive(Clone, Copy)]
struct Victim<'v> {
    job: &'v Job,
    /// Worked out when first needed.
    urgency: Option<f64>,
    /// It may be evicted for a more urgent job.
    yields: bool,
}

struct Round<'v, 'r> {
    view: &'v View,
    ranking: Ranking<'v, 'r>,
    /// Running jobs that would take a guest, by workers and the GPUs of each; found when first needed.
    hosts: Option<gpu_sharing::Hosts<'v>>,
    is_free: &'r dyn Fn(&Job) -> bool,
    scratch: Scratch<'v>,
    victims: Victims,
    has_ranked_victims: bool,
    /// Those of them that were looked at.
    checked: BTreeMap<JobId, Option<Victim<'v>>>,
    speed_looks: usize,
    /// See [`Backlog::only_starts`].
    only_starts: bool,
    has_movable_jobs: bool,
    /// What elastic jobs hold beyond their least size.
    surplus_milligpu: u64,
    /// What this round's starts take, by queue.
    used_milligpu: BTreeMap<&'v str, u64>,
    /// Requests that found no room.
    failed: BTreeSet<Claimant<'v>>,
    preemptions: Preemptions<'v>,
    declined: Declined,
    /// What the jobs ask for that avoid slow models.
    avoiding_gpus: f64,
    /// GPUs that will be freed in a second. By model for jobs that run, found when first needed; and with its model for each start.
    running_rates: Vec<f64>,
    started_rates: Vec<(usize, f64)>,
    order: Order,
}

/// Decides about the jobs that are free to change.
pub(super) fn decide(
    backlog: &mut Backlog,
    (cache, index): (&mut CapacityCache, &JobIndex),
    view: &View,
    (scales, agent): (Scales, Option<Agent>),
    is_free: &dyn Fn(&Job) -> bool,
) -> Order {
    let moves_jobs = agent.as_ref().is_some_and(Agent::moves_jobs);
    let (looks_for_moves, wake_ms) = backlog.look_for_moves(view, moves_jobs);
    let mut order = Order {
        wake_ms,
        ..Order::default()
    };
    let is_quiet = view.state.pending.is_empty() && backlog.sharing.is_empty() && !looks_for_moves;
    if is_quiet || backlog.has_only_sized() {
        return order;
    }
    let job = |id: &JobId| view.state.jobs.get(id);
    let mut scratch = Scratch::with(cache.take(&view.state));
    // What these will free counts as free, or others would be evicted for it once more.
    (backlog.stopping().iter().filter_map(job)).for_each(|job| scratch.give_up(job));
    let (surplus_milligpu, only_starts) = (backlog.surplus_milligpu, backlog.only_starts());
    let victims = std::mem::take(&mut backlog.victims);
    let skips_speed = only_starts && view.now_ms.abs_diff(backlog.sped_ms) < SPEED_EVERY_MS;
    if !skips_speed {
        backlog.sped_ms = view.now_ms;
    }
    let sharing = Vec::from_iter(backlog.sharing.iter().filter_map(job));
    let mut running_rates = std::mem::take(&mut backlog.release_rates);
    if !skips_speed || agent.as_ref().map(Agent::model_count) != Some(running_rates.len()) {
        running_rates.clear();
    }
    (order.agent, order.runtimes.ends) = (agent, backlog.predict_ends(view));
    let mut round = Round {
        view,
        has_movable_jobs: backlog.has_movable_jobs(view),
        ranking: Ranking::new(backlog, view, scales, is_free),
        hosts: None,
        is_free,
        scratch,
        victims,
        has_ranked_victims: false,
        checked: BTreeMap::new(),
        speed_looks: if skips_speed { MAX_SPEED_LOOKS.1 } else { 0 },
        only_starts,
        surplus_milligpu,
        used_milligpu: BTreeMap::new(),
        failed: BTreeSet::new(),
        preemptions: Preemptions::with(view, index),
        declined: Declined::default(),
        avoiding_gpus: 0.0,
        running_rates,
        started_rates: Vec::new(),
        order,
    };
    round.take_heads();
    round.scratch.bar(view, 0);
    sharing.into_iter().for_each(|job| round.review_pair(job));
    if looks_for_moves {
        round.move_jobs();
    }
    let Round {
        scratch,
        victims,
        order,
        running_rates,
        ..
    } = { round };
    cache.put_back(scratch.into_capacity());
    (backlog.victims, backlog.release_rates) = (victims, running_rates);
    order
}

impl<'v> Round<'v, '_> {
    fn take_heads(&mut self) {
        let mut blocked = 0;
        while let Some(head) = self.ranking.pop() {
            self.order.weighed.push(Weighed {
                job: head.job.id,
                left_s: head.left_s,
                urgency: head.urgency,
                rank: (head.job.spec.priority, head.tier),
            });
            self.foretell(&head);
            let backfill_ms = self.ranking.known.backfill_ms(head.job, self.view.now_ms);
            self.order
                .runtimes
                .waiting
                .extend(backfill_ms.map(|ms| (head.job.id, ms)));
            if self.start(&head) || self.start_beside(&head) {
                if backfill_ms.is_some_and(|ms| is_brief(head.job, ms as f64 / 1000.0)) {
                    self.order
                        .expedited
                        .insert(head.job.id, self.order.weighed.len());
                }
                self.ranking.follow(&head);
            } else {
                blocked += 1;
                self.block(&head);
                match self.order.avoided_models.contains_key(&head.job.id) {
                    // The next one would wait longer, and may take the slow GPUs.
                    true => self.ranking.follow(&head),
                    false => self.offer_for_backfill(&head, backfill_ms),
                }
            }
            // If the planner makes so many starts, it asks again at once by itself.
            if self.order.weighed.len() - blocked >= MAX_PLACED {
                break;
            }
            if blocked >= MAX_BLOCKED {
                return self.take_outranking_heads();
            }
        }
    }

    /// Only this policy preempts for priorities and services, so the lines that may do so get their turn behind any number of
    /// blocked ones.
    fn take_outranking_heads(&mut self) {
        self.rank_victims();
        let (view, victims) = (self.view, &self.victims);
        self.ranking
            .retain_above(victims.lowest_priority(), |head| {
                let mut lower = victims.below(view, head.job, (head.job.spec.priority, f64::MIN));
                head.tier == Tier::Serves
                    || (lower.next()).is_some_and(|(priority, _)| priority < head.job.spec.priority)
            });
        let (mut tries, mut all_tries) = (BTreeMap::new(), 0);
        while all_tries < MAX_OUTRANKING.1
            && self.order.started.len() < MAX_PLACED
            && let Some(head) = self.ranking.pop()
        {
            let job = head.job;
            let tries = tries
                .entry((self.queue(job), job.spec.priority, head.tier))
                .or_insert(0);
            if *tries >= MAX_OUTRANKING.0 {
                continue;
            }
            let failed_before = self.failed.len();
            let starts = self.start(&head);
            if starts {
                self.ranking.follow(&head);
            }
            // A request that has failed already, or is over its queue's limit, costs nothing.
            if starts || self.failed.len() > failed_before {
                (*tries, all_tries) = (*tries + usize::from(!starts), all_tries + 1);
            }
        }
    }

    fn rank_victims(&mut self) {
        if !std::mem::replace(&mut self.has_ranked_victims, true) {
            self.victims.refresh(self.view, &mut self.ranking);
        }
    }

    fn wake_at(&mut self, at_ms: u64) {
        self.order.wake_ms = Some(self.order.wake_ms.map_or(at_ms, |ms| ms.min(at_ms)));
    }

    /// The queue whose rules hold for a job; empty if none has any.
    fn queue(&self, job: &Job) -> &'v str {
        self.view.state.queue_of(&job.spec).map_or("", |name| name)
    }

    fn is_within_limit(&self, job: &Job) -> bool {
        let name = self.queue(job);
        self.view.state.queues.get(name).is_none_or(|queue| {
            let used = self.used_milligpu.get(name).copied().unwrap_or(0);
            queue.held_milligpu() + used + duration::asked_milligpu(job)
                <= queue.rules.limit_milligpu
        })
    }

    /// True if there is room for it, or is made, even if it then waits for a better placement.
    fn start(&mut self, head: &Head<'v>) -> bool {
        let job = head.job;
        let (shape, queue) = (self.scratch.shape(job), self.queue(job));
        let avoided = self.order.avoided_models.get(&job.id);
        let shape = avoided.map_or(shape, |models| self.scratch.avoiding(shape, models));
        let claimant = self.scratch.search_for(self.view, job, shape);
        if self.failed.contains(&claimant) || !self.is_within_limit(job) {
            return false;
        }
        let is_sized = self.ranking.known.sized.contains(&job.id);
        let free = match is_sized {
            _ if self.scratch.is_asleep(shape) => None,
            true => self.scratch.fit_least(shape),
            false => self.scratch.fit(shape),
        };
        let found = free.or_else(|| self.clear(head, shape));
        let found = found.filter(|clearing| !self.preemptions.is_futile(job, &clearing.evicted));
        let Some(clearing) = found else {
            self.scratch.put_to_sleep(shape);
            self.failed.insert(claimant);
            return false;
        };
        let is_chosen_here = clearing.evicted.is_empty() && (!is_sized || self.only_starts);
        let chosen = if is_chosen_here {
            self.choose(job, shape, clearing)
        } else {
            Some(clearing)
        };
        let Some(clearing) = chosen else {
            // It keeps its place in the order, where the planner makes it the same offers.
            self.order.first.push(if is_sized {
                least(job)
            } else {
                ProposedBundle::start(job.id)
            });
            return true;
        };
        self.scratch.carry_out(shape, &clearing);
        *self.used_milligpu.entry(queue).or_default() += duration::asked_milligpu(job);
        if is_sized && !self.only_starts && clearing.evicted.is_empty() {
            // How much of what is free it gets is not decided here.
            return true;
        }
        for task in &clearing.placed.tasks {
            (self.order.taken).extend(task.gpus.iter().map(|share| (task.node, share.gpu)));
        }
        self.order.started.insert(job.id);
        (self.order.touched).extend(clearing.evicted.iter().map(|victim| victim.id));
        let is_for_speed =
            (clearing.evicted.iter()).any(|victim| victim.spec.priority == job.spec.priority);
        let why = match head.tier {
            Tier::Serves => "a service needs the GPUs",
            _ if is_for_speed && self.view.state.is_overdue(job, self.view.now_ms) => {
                "preempted for an overdue job"
            }
            _ if is_for_speed => FOR_SPEED,
            _ => "",
        };
        self.order.first.push(match clearing.evicted.is_empty() {
            // It leaves room for the others, and a review may let it grow.
            true if is_sized && self.view.state.pending.len() > 1 => least(job),
            true => ProposedBundle::start(job.id),
            false => bundle(job.id, clearing, why),
        });
        true
    }

    fn block(&mut self, head: &Head<'v>) {
        let job = head.job;
        let may_gain = self.has_movable_jobs
            || self.order.avoided_models.contains_key(&job.id) && head.waited_s < PATIENCE_S
            || job.replica.is_some()
            || self.view.state.sharing(job) != Sharing::Off
            || self
                .victims
                .below(self.view, job, (job.spec.priority, f64::MIN))
                .next()
                .is_some();
        self.wake_at(
            self.view.now_ms
                + if may_gain {
                    LOOK_AGAIN_MS
                } else {
                    LOOK_AGAIN_RIGID_MS
                },
        );
        self.order.blocked.insert(head.job.id);
        self.queue_up(head);
    }

    /// The planner may hold back the starts that have taken this job's place. Then it can backfill, and so can those behind it.
    fn offer_for_backfill(&mut self, head: &Head<'v>, backfill_ms: Option<u64>) {
        let Some(ms) = backfill_ms.filter(|_| !self.ranking.known.sized.contains(&head.job.id))
        else {
            return;
        };
        let taken_milligpu: u64 = self.used_milligpu.values().sum();
        let fitting = taken_milligpu
            .checked_div(duration::asked_milligpu(head.job))
            .unwrap_or(0) as usize;
        let most = fitting
            .saturating_sub(1)
            .min(MAX_PLACED.saturating_sub(self.order.last.len()));
        for id in self.ranking.equal_jobs_behind(head).take(most) {
            self.order.runtimes.waiting.insert(id, ms);
            self.order.last.push(ProposedBundle::start(id));
        }
    }

    fn queue_up(&mut self, head: &Head<'v>) {
        let start = ProposedBundle::start(head.job.id);
        if matches!(head.tier, Tier::Overdue | Tier::First | Tier::Serves)
            || head.job.past.is_empty() && head.waited_s >= PATIENCE_S
        {
            self.order.first.push(start);
        } else if self.only_starts || !self.ranking.known.sized.contains(&head.job.id) {
            self.order.last.push(start);
        }
    }

    /// Room in the place of others.
    fn clear(&mut self, head: &Head<'v>, shape: ShapeId) -> Option<Clearing<'v>> {
        let (job, needed) = (head.job, duration::asked_milligpu(head.job));
        let may_shrink = self.surplus_milligpu >= needed.max(1) && head.waited_s < SHRINKING_S;
        if job.spec.start_now || may_shrink || !may_preempt(job) {
            return None;
        }
        self.rank_victims();
        let serves = head.tier == Tier::Serves;
        // All later jobs queue up behind an overdue one, so it takes the place of whoever can afford to wait.
        let is_overdue = self.view.state.is_overdue(job, self.view.now_ms);
        let most = if serves || is_overdue {
            f64::INFINITY
        } else {
            head.urgency.sum() - MARGIN
        };
        let is_raised = job
            .spec
            .pods
            .as_ref()
            .is_some_and(|pods| pods.completes_gang);
        let priority = job.spec.priority.saturating_sub(is_raised.into());
        let ranked = std::mem::take(&mut self.victims);
        let found = self.clear_among(
            ranked.below(self.view, job, (priority, most)),
            job,
            shape,
            (priority, most),
        );
        self.victims = ranked;
        found
    }

    /// Takes candidates in growing batches, since the first few are usually enough.
    fn clear_among(
        &mut self,
        mut candidates: impl Iterator<Item = (i32, JobId)>,
        job: &'v Job,
        shape: ShapeId,
        below: (i32, f64),
    ) -> Option<Clearing<'v>> {
        let most_looks = (self.speed_looks + MAX_SPEED_LOOKS.0).min(MAX_SPEED_LOOKS.1);
        let mut victims = Vec::new();
        for batch in [8, 128, MAX_VICTIMS] {
            let tried = victims.len();
            while victims.len() < batch
                && let Some((priority, id)) = candidates.next()
            {
                if priority == below.0 && job.replica.is_none() {
                    if self.speed_looks >= most_looks {
                        break;
                    }
                    self.speed_looks += 1;
                }
                victims.extend(self.victim(id, job, shape, below));
            }
            if victims.len() == tried {
                break;
            }
            if let Some(found) = self.scratch.clear(shape, &victims) {
                return Some(found);
            }
        }
        None
    }

    /// A running job, if it may be preempted for `job` and that would be of use.
    fn victim(
        &mut self,
        id: JobId,
        job: &'v Job,
        shape: ShapeId,
        (priority, most): (i32, f64),
    ) -> Option<&'v Job> {
        let view = self.view;
        let victim = self
            .checked
            .entry(id)
            .or_insert_with(|| {
                let job = view.state.job(id)?;
                (berth_planner::is_evictable(&view.state, job) && (self.is_free)(job)).then(|| {
                    Victim {
                        job,
                        urgency: None,
                        yields: victims::yields(view, job),
                    }
                })
            })
            .as_mut()?;
        let (other, is_outranked) = (victim.job, victim.job.spec.priority < priority);
        let may_go = if is_outranked {
            victim.yields || victims::yields_to_priority(view, other)
        } else if job.replica.is_some() {
            victim.yields || other.replica.is_none() && !would_lose(other, view)
        } else {
            victim.yields && can_wait(view, other)
        };
        (may_go
            && !self.order.touched.contains(&id)
            && self.scratch.is_in_the_way(shape, other)
            && self.preemptions.ground(other, job).is_some()
            && (is_outranked
                || most.is_infinite()
                || *victim
                    .urgency
                    .get_or_insert_with(|| self.ranking.urgency(other).sum())
                    < most))
            .then_some(other)
    }
}
