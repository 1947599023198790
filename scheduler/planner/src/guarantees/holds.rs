//! Capacity holds keep backfill from delaying a higher priority or an overdue job of the same team queue, or a team
//! that is below its [`fair_share`].
//!
//! Before a job starts, each pending job that [`precedes`] it gets a hold on the nodes where it can start earliest,
//! judged by the time limits of running jobs, and on its part of the queue and user limits. The job may use held
//! capacity only if its own time limit ends before that start.
//!
//! Except against a higher priority, [predictions](crate::backfill::predicted) may replace time limits. Then only the
//! first of the overdue jobs that compete for the same nodes gets a hold, as in EASY backfill, since many uncertain
//! holds would keep most nodes idle.
//!
//! A [backfill reservation](crate::backfill::reservation) is finer-grained, but there is only one per node class, and
//! only if the policy enables it.
//!
//! This module creates and drops holds, and [`enforcement`] applies them to other jobs.

mod enforcement;
mod fair_share;

use std::collections::{BTreeMap, BTreeSet};

use berth_state::command::PlanBundle;
use berth_state::teams::TeamQueueKey;
use berth_state::{BackfillPhase, Job, PendingCursor};
use berth_types::{JobId, MILLI, NodeId, TaskPlacement};

use self::fair_share::{FairShareHolds, ShareDeficit};
use super::overload::queued_since_ms;
use crate::backfill::predicted::{BackfillGap, runtime_source_for};
use crate::backfill::release::{self, RuntimeSource};
use crate::capacity::shape::ShapeId;
use crate::policy::ClusterSnapshot;
use crate::round::SchedulingRound;

/// Maximum number of node searches per team queue. Further jobs hold the GPUs of all matching nodes.
const MAX_SEARCHES: usize = 32;

/// Capacity set aside for one pending job.
struct CapacityHold<'a> {
    job: &'a Job,
    shape: ShapeId,
    scope: HoldScope,
    /// The held nodes, sorted.
    nodes: Vec<NodeId>,
    /// The job's intended placement on the held nodes.
    placements: Vec<TaskPlacement>,
    /// The GPUs held under the queue and user limits.
    milligpu: u64,
    /// When the job can start, if that is known.
    start_ms: Option<u64>,
    phase: BackfillPhase,
    /// Set for a fair-share hold, which applies to teams or users with higher usage.
    deficit: Option<ShareDeficit<'a>>,
}

impl<'a> CapacityHold<'a> {
    /// Creates a hold on limit headroom only, with no nodes and no start time yet.
    fn new(job: &'a Job, shape: ShapeId, milligpu: u64, phase: BackfillPhase) -> Self {
        Self {
            job,
            shape,
            scope: HoldScope::Limits,
            nodes: Vec::new(),
            placements: Vec::new(),
            milligpu,
            start_ms: None,
            phase,
            deficit: None,
        }
    }

    fn overlaps(&self, tasks: &[TaskPlacement]) -> bool {
        tasks
            .iter()
            .any(|task| self.nodes.binary_search(&task.node).is_ok())
    }

    fn gap(&self) -> BackfillGap {
        BackfillGap {
            start_ms: self.start_ms,
            source: runtime_source_for(self.phase),
            phase: self.phase,
            pending_since_ms: queued_since_ms(self.job),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum HoldScope {
    /// Holds whole nodes and limit headroom.
    Nodes,
    /// Holds nodes and limit headroom, but only against jobs with GPUs.
    Gpus,
    /// Holds only limit headroom, since a backfill reservation protects the nodes.
    Limits,
    /// Holds the user limit that the job waits for. If time limits bound that wait, also holds nodes against lower
    /// priorities.
    User,
}

/// The holds of a round, created lazily when a job is about to overtake others.
#[derive(Default)]
pub(crate) struct CapacityHolds<'a> {
    all: Vec<CapacityHold<'a>>,
    queues: BTreeMap<TeamQueueKey<'a>, HoldCandidates<'a>>,
    fair_share: FairShareHolds<'a>,
    /// The jobs of the bundle being tried, whose holds do not apply to each other.
    pub(crate) exempt: Vec<JobId>,
}

impl CapacityHolds<'_> {
    pub(crate) fn gaps(&self) -> impl Iterator<Item = (JobId, BackfillGap)> {
        self.all.iter().map(|hold| (hold.job.id, hold.gap()))
    }
}

/// The pending jobs of a team queue that have not yet been considered for a hold.
#[derive(Default)]
struct HoldCandidates<'a> {
    by_priority: PendingCursor<'a>,
    /// `by_priority` contains the request groups whose head has a priority above this.
    loaded_above: i32,
    overdue: PendingCursor<'a>,
    /// The jobs popped so far. A job can be in both cursors.
    seen: BTreeSet<JobId>,
    /// The node searches requested so far. See [`MAX_SEARCHES`].
    searches: usize,
    /// Sets of node classes whose GPUs are all held.
    closed_classes: BTreeSet<Vec<u32>>,
    /// (shape, user) pairs whose further jobs could only run in place of one that has a hold.
    saturated: BTreeSet<(usize, &'a str)>,
    /// The priority of the overdue jobs that share one hold per node class. `overdue_classes` lists the classes that
    /// have one.
    overdue_priority: Option<i32>,
    overdue_classes: BTreeSet<u32>,
}

/// The request group in [`HoldCandidates`] whose head was just popped.
#[derive(Clone, Copy)]
enum CursorGroup {
    ByPriority(usize),
    Overdue(usize),
}

/// True if `job` must not delay `waiting`.
fn precedes(view: &ClusterSnapshot, waiting: &Job, job: &Job) -> bool {
    let state = &view.state;
    let is_overdue = || {
        !job.kind().goes_before_equals()
            && waiting.pending_key() < job.pending_key()
            && state.is_overdue(waiting, view.now_ms)
    };
    (waiting.spec.priority > job.spec.priority || is_overdue())
        && state.team_queue_of(&waiting.spec) == state.team_queue_of(&job.spec)
}

impl<'a> HoldCandidates<'a> {
    fn advance(&mut self, group: Option<CursorGroup>) {
        match group {
            Some(CursorGroup::ByPriority(group)) => self.by_priority.advance(group),
            Some(CursorGroup::Overdue(group)) => self.overdue.advance(group),
            None => {}
        }
    }

    /// Pops the next job that precedes `job`, with its request group if the caller may advance that.
    fn next_preceding(
        &mut self,
        view: &'a ClusterSnapshot,
        job: &Job,
    ) -> Option<(&'a Job, Option<CursorGroup>)> {
        loop {
            let next_priority = self.by_priority.peek().map(|key| key.priority.0);
            let higher_priority = next_priority.filter(|priority| *priority > job.spec.priority);
            // At equal priority, an overdue job goes first.
            let (next, group) = if let Some(key) = self.overdue.peek()
                && let Some(overdue) = view.state.job(key.job)
                && precedes(view, overdue, job)
                && higher_priority.is_none_or(|priority| priority <= overdue.spec.priority)
            {
                let (_, group) = self.overdue.pop()?;
                (&**overdue, Some(CursorGroup::Overdue(group)))
            } else if higher_priority.is_some() {
                let (key, group) = self.by_priority.pop()?;
                // Once whole classes are held, a request group's head stands for the rest. That is not so if its
                // jobs have begin times or `start_now`, since the head may then get no hold.
                let can_advance = self.closed_classes.is_empty()
                    || !self.by_priority.request_key(group).is_plain();
                let group = can_advance.then_some(CursorGroup::ByPriority(group));
                (&**view.state.job(key.job)?, group)
            } else {
                return None;
            };
            if self.seen.insert(next.id) {
                return Some((next, group));
            }
            self.advance(group);
        }
    }
}

impl<'a> SchedulingRound<'a> {
    /// True if `job` must not delay the job of a hold.
    fn must_yield_to(&self, job: &Job, hold: &CapacityHold<'_>) -> bool {
        // The held job may be waiting for the gang: for its nodes, for a limit, or behind a job that does. The gang
        // cannot end without these pods.
        if job.spec.completes_gang() {
            return false;
        }
        match &hold.deficit {
            Some(deficit) => self.must_yield_for_deficit(job, hold.job, deficit),
            None => precedes(self.view, hold.job, job),
        }
    }

    /// Creates holds for all jobs that precede `job`.
    pub(crate) fn add_holds_ahead_of(&mut self, job: &Job) {
        let state = &self.view.state;
        let team_queue = state.team_queue_of(&job.spec);
        if let Some(candidates) = self.holds.queues.get(&team_queue)
            && let Some(overdue_priority) = candidates.overdue_priority
            && overdue_priority > job.spec.priority
        {
            // Against this lower priority, each overdue job needs its own hold based on time limits.
            let exempt = std::mem::take(&mut self.holds.exempt);
            self.drop_holds();
            self.holds.exempt = exempt;
        }
        self.hold_for_underserved_teams(job);
        self.hold_for_underserved_users(job);

        let is_outranked = state
            .pending
            .get_min()
            .is_some_and(|key| key.priority.0 > job.spec.priority);
        if state.has_guarantees() && (is_outranked || self.index.overdue(state).next().is_some()) {
            self.hold_for_preceding(job, team_queue);
        }
    }

    /// Creates holds for the higher priorities and the overdue jobs of `job`'s own team queue.
    fn hold_for_preceding(&mut self, job: &Job, team_queue: TeamQueueKey<'a>) {
        let existing = self.holds.queues.remove(&team_queue);
        let mut candidates = existing.unwrap_or_else(|| HoldCandidates {
            loaded_above: i32::MAX,
            overdue: PendingCursor::new(self.overdue_groups_of(team_queue), None),
            ..HoldCandidates::default()
        });
        if job.spec.priority < candidates.loaded_above
            && let Some(pending) = self.pending_in(team_queue)
        {
            let priorities = job.spec.priority + 1..=candidates.loaded_above;
            for group in pending.groups_with_priority(priorities) {
                candidates.by_priority.push(group);
            }
            candidates.loaded_above = job.spec.priority;
        }

        while let Some((waiting, group)) = candidates.next_preceding(self.view, job) {
            let shape = self.contending_shape(waiting);
            let hold = shape.and_then(|shape| {
                if waiting.spec.priority > job.spec.priority {
                    self.hold_for(waiting, shape, BackfillPhase::Strict, &mut candidates)
                } else {
                    self.hold_for_overdue(waiting, shape, &mut candidates)
                }
            });
            // If a job needs no hold, neither does the rest of its request group.
            let skips_group = match shape {
                Some(shape) => hold.is_none() && self.represents_request_group(waiting, shape),
                None => {
                    self.group_awaits_reservation(waiting) || self.is_group_at_team_limit(waiting)
                }
            };
            if !skips_group {
                candidates.advance(group);
            }
            if let Some(hold) = hold {
                self.holds.all.push(hold);
            }
        }
        self.holds.queues.insert(team_queue, candidates);
    }

    /// Like [`hold_for`](Self::hold_for), but outside strict backfill only the first overdue job per class gets one.
    fn hold_for_overdue(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        candidates: &mut HoldCandidates<'a>,
    ) -> Option<CapacityHold<'a>> {
        let phase = self.backfill_phase(job);
        if phase == BackfillPhase::Strict || self.queues.user_limit_reason(&job.spec).is_some() {
            return self.hold_for(job, shape, BackfillPhase::Strict, candidates);
        }
        candidates.overdue_priority = Some(job.spec.priority);
        if self
            .shapes
            .get(shape)
            .classes()
            .all(|class| candidates.overdue_classes.contains(&class))
        {
            return None;
        }
        let hold = self.hold_for(job, shape, phase, candidates)?;
        candidates
            .overdue_classes
            .extend(self.shapes.get(shape).classes());
        Some(hold)
    }

    /// Builds a job's hold. Returns `None` if earlier holds already stand for the job, or it can start nowhere.
    fn hold_for(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        phase: BackfillPhase,
        candidates: &mut HoldCandidates<'a>,
    ) -> Option<CapacityHold<'a>> {
        let milligpu = self.shapes.get(shape).min_milligpu();
        let key = (shape.index(), job.spec.user.as_str());
        if candidates.saturated.contains(&key)
            || self.is_saturated(job, shape, /* for_fair_share */ false)
        {
            candidates.saturated.insert(key);
            return None;
        }
        let mut hold = CapacityHold::new(job, shape, milligpu, phase);
        if self.queues.user_limit_reason(&job.spec).is_some() {
            return self.hold_at_user_limit(hold);
        }
        candidates.searches += 1;
        if candidates.searches <= MAX_SEARCHES {
            let wait = self.limit_wait(job, milligpu, runtime_source_for(phase));
            hold.start_ms = wait.ends_ms;
            let has_nodes = self.find_hold_nodes(&mut hold);
            return has_nodes.then_some(hold);
        }

        // With the searches used up, one hold on all matching nodes stands for every further job that needs them.
        let classes = Vec::from_iter(self.shapes.get(shape).classes());
        let is_first = candidates.closed_classes.insert(classes.clone());
        if !is_first {
            return None;
        }
        let nodes = self
            .capacity
            .nodes
            .iter()
            .filter(|node| classes.binary_search(&node.class).is_ok());
        hold.nodes = nodes.map(|node| node.id).collect();
        hold.scope = if milligpu > 0 {
            HoldScope::Gpus
        } else {
            HoldScope::Nodes
        };
        // None of the jobs that this hold represents can start before the first release.
        hold.start_ms = self
            .upcoming_releases(RuntimeSource::Enforced)
            .next()
            .and_then(|first| first.time.at_ms());
        Some(hold)
    }

    fn hold_at_user_limit(&mut self, mut hold: CapacityHold<'a>) -> Option<CapacityHold<'a>> {
        let job = hold.job;
        // One hold per user is enough, since it takes all headroom under the limit.
        let is_same = |other: &CapacityHold<'_>| {
            other.scope == HoldScope::User
                && other.job.spec.user == job.spec.user
                && other.job.spec.queue == job.spec.queue
                && other.job.spec.team() == job.spec.team()
        };
        if self.holds.all.iter().any(is_same) {
            return None;
        }
        let limit_wait = self.limit_wait(job, hold.milligpu, RuntimeSource::Enforced);
        hold.start_ms = limit_wait.ends_ms;
        // Nodes are held only for a wait with a known end, and only if that end does not free suitable nodes anyway.
        if limit_wait.ends_ms.is_some()
            && !limit_wait.frees_same_shape
            && self.holds.all.len() < MAX_SEARCHES
        {
            self.find_hold_nodes(&mut hold);
        }
        hold.scope = HoldScope::User;
        Some(hold)
    }

    /// True if as many equal jobs have holds as the limits and GPUs could ever run at once.
    fn is_saturated(&self, job: &Job, shape: ShapeId, for_fair_share: bool) -> bool {
        let is_equal = |hold: &&CapacityHold<'_>| {
            hold.shape == shape
                && hold.deficit.is_some() == for_fair_share
                && hold.job.spec.team() == job.spec.team()
                && hold.job.spec.user == job.spec.user
                && hold.job.spec.queue == job.spec.queue
        };
        let equal = self.holds.all.iter().filter(is_equal).count() as u64;
        let request = self.shapes.get(shape);
        let max_milligpu = || {
            let classes = request
                .classes()
                .map(|class| &self.capacity.classes[class as usize]);
            let gpus: usize = classes
                .map(|class| class.node_count as usize * class.spec.gpus.len())
                .sum();
            (gpus as u64 * u64::from(MILLI)).min(self.queues.max_milligpu(&job.spec))
        };
        equal > 0
            && (equal >= self.queues.free_job_slots(&job.spec)
                || (equal + 1) * request.min_milligpu() > max_milligpu())
    }

    /// Chooses a hold's nodes, avoiding those of earlier holds if possible and otherwise sharing them. Returns false if
    /// the job can start nowhere.
    fn find_hold_nodes(&mut self, hold: &mut CapacityHold<'a>) -> bool {
        let shape = hold.shape;
        let source = runtime_source_for(hold.phase);
        let queue = self.queues.team_queue_of(&hold.job.spec);
        // Fair-share holds avoid each other. Other holds avoid those of their own team queue.
        let earlier = self.holds.all.iter().filter(|other| match other.deficit {
            Some(_) => hold.deficit.is_some(),
            None => hold.deficit.is_none() && self.queues.team_queue_of(&other.job.spec) == queue,
        });
        let taken: Vec<_> = earlier.flat_map(|other| &other.nodes).copied().collect();
        self.checks += taken.len() as u64;

        // Reuse the job's backfill reservation if it rests on the same predictions and there is nothing to avoid.
        let reserved = self.reservations.iter().find(|reservation| {
            reservation.details.job == hold.job.id
                && reservation.source == RuntimeSource::Predicted
                && source == RuntimeSource::Predicted
                && taken.is_empty()
        });
        let found = if let Some(reservation) = reserved {
            Some(reservation.details.clone())
        } else {
            self.capacity.set_closed(&taken, true);
            let disjoint = self.earliest_start(hold.job, shape, source);
            self.capacity.set_closed(&taken, false);
            disjoint
                .or_else(|| self.earliest_start(hold.job, shape, source))
                // A policy may predict no end for a replica that is already stopping.
                .or_else(|| self.earliest_start(hold.job, shape, RuntimeSource::Enforced))
        };
        let Some(found) = found else {
            return false;
        };

        // An equal backfill reservation protects the nodes already, provided that it assumes the same runtimes.
        let is_reserved = self.reservations.iter().any(|reservation| {
            let has_no_predictions =
                reservation.source == RuntimeSource::Expected || self.runtimes.is_none();
            reservation.details == found
                && (reservation.source == source
                    || (has_no_predictions && !self.has_estimates_on(&found.nodes)))
        });
        if !is_reserved {
            hold.scope = HoldScope::Nodes;
        }
        hold.placements = found.placements;
        hold.nodes = found.nodes;
        // The job starts once both its limits and its nodes allow it.
        hold.start_ms = hold
            .start_ms
            .zip(found.start_ms)
            .map(|(limits, nodes)| limits.max(nodes));
        true
    }

    /// True if a job on these nodes states an `expected` runtime. A reservation that trusts it may give away resources
    /// that the job will still occupy.
    fn has_estimates_on(&self, nodes: &[NodeId]) -> bool {
        let state = &self.view.state;
        let mut running = nodes
            .iter()
            .filter_map(|node| state.nodes.get(node))
            .flat_map(|node| node.jobs.keys())
            .filter_map(|id| state.job(*id));
        let mut unstarted = release::unstarted_releases(
            state,
            &self.plan.bundles,
            self.view.now_ms,
            (RuntimeSource::Enforced, None),
        );
        running.any(|job| job.spec.expected_ms > 0)
            || unstarted.any(|release| {
                release.spec.expected_ms > 0
                    && release
                        .placements()
                        .any(|task| nodes.binary_search(&task.node).is_ok())
            })
    }

    /// Drops all holds if a bundle starts a held job, or gives held nodes to a job that takes precedence.
    pub(crate) fn invalidate_holds(&mut self, bundle: &PlanBundle) {
        let is_stale = |hold: &CapacityHold<'_>| {
            bundle.starts.iter().any(|start| {
                let takes_nodes = hold.scope != HoldScope::Gpus && hold.overlaps(&start.placements);
                let must_yield = || {
                    let job = self.view.state.job(start.job);
                    job.is_some_and(|job| self.must_yield_to(job, hold))
                };
                start.job == hold.job.id || (takes_nodes && !must_yield())
            })
        };
        if self.holds.all.iter().any(is_stale) {
            // New holds may free other nodes. Jobs that were held back must get those first, so end the round.
            self.plan.stats.truncated |= self.memos.iter().any(|memo| !memo.held_back.is_empty());
            self.drop_holds();
        }
    }

    pub(crate) fn drop_holds(&mut self) {
        let (reservation_bits, _) = self.exclusions;
        self.set_exclusions(reservation_bits, Vec::new());
        self.holds = CapacityHolds::default();
        for memo in &mut self.memos {
            memo.held_back.clear();
        }
    }
}
