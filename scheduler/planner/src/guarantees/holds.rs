//! Backfill delays neither a higher priority nor an overdue job of its queue and team, nor a team that is [`fair_share`] its fair share.
//!
//! Before a job starts, each waiting job that [`precedes`] it gets a hold: the nodes on which it can start soonest by the time limits of
//! what runs, and its part of the queue's and its user's limits. The job may use these only if its own time limit ends before then.
//!
//! Except against a higher priority, [predictions](crate::backfill::predicted) may stand in for time limits. Then only the first of the
//! overdue jobs that want the same nodes has a hold, as in EASY backfill: many uncertain holds would keep most nodes idle.
//!
//! A [promise](crate::backfill::promise) is finer, but there is only one for each class of nodes, and only if the policy wants it.

mod fair_share;

use std::collections::{BTreeMap, BTreeSet};

use berth_state::command::Bundle;
use berth_state::teams::LaneKey;
use berth_state::{BackfillPhase, Job, Turns};
use berth_types::{JobId, MILLI, NO_LIMIT, NodeId, TaskPlacement};

use crate::backfill::predicted::{BackfillGap, trust_in};
use crate::backfill::release::{self, Trust};
use crate::capacity::Leeway;
use crate::capacity::shape::ShapeId;
use crate::explain::reason::{WaitCode, WaitReason};
use crate::policy::View;
use crate::round::Round;

/// Most jobs of one queue for which nodes are searched. Further ones hold the GPUs of all nodes that suit them.
const MAX_SEARCHES: usize = 32;

/// What is kept for one waiting job.
struct Hold<'a> {
    job: &'a Job,
    shape: ShapeId,
    scope: Scope,
    /// Ascending.
    nodes: Vec<NodeId>,
    /// Where the job would sit on them.
    hosts: Vec<TaskPlacement>,
    milligpu: u64,
    /// When the job can start, if that is known.
    start_ms: Option<u64>,
    phase: BackfillPhase,
    /// If it holds against the teams or users who have had more.
    deficit: Option<fair_share::Deficit<'a>>,
}

impl Hold<'_> {
    fn gap(&self) -> BackfillGap {
        BackfillGap {
            start_ms: self.start_ms,
            trust: trust_in(self.phase),
            phase: self.phase,
            pending_since_ms: super::overload::queued_ms(self.job),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Whole nodes, and limits.
    Nodes,
    /// Nodes and limits, against jobs with GPUs.
    Gpus,
    /// Limits alone, since a promise keeps its nodes.
    Limits,
    /// Its user's limit, for which it waits. If time limits tell until when, also nodes against lower priorities.
    User,
}

/// The holds of a round; made when a job is about to pass others.
#[derive(Default)]
pub(crate) struct Holds<'a> {
    all: Vec<Hold<'a>>,
    queues: BTreeMap<LaneKey<'a>, Unheld<'a>>,
    owed: fair_share::Owed<'a>,
    /// The jobs of the bundle under trial, which hold nothing against each other.
    pub(crate) served: Vec<JobId>,
}

impl Holds<'_> {
    pub(crate) fn gaps(&self) -> impl Iterator<Item = (JobId, BackfillGap)> {
        self.all.iter().map(|hold| (hold.job.id, hold.gap()))
    }
}

/// The waiting jobs of a queue that were not looked at yet.
struct Unheld<'a> {
    by_priority: Turns<'a>,
    /// `by_priority` has the lines whose first job has a higher priority than this.
    loaded_above: i32,
    overdue: Turns<'a>,
    seen: BTreeSet<JobId>,
    searches: usize,
    /// Sets of classes whose GPUs are held altogether.
    closed: BTreeSet<Vec<u32>>,
    /// Shapes and users whose further jobs can only take the place of one that has a hold.
    saturated: BTreeSet<(usize, &'a str)>,
    /// The priority of the overdue jobs that take turns at a hold, and the classes of nodes that have one.
    overdue_priority: Option<i32>,
    overdue_classes: BTreeSet<u32>,
}

/// A line of [`Unheld`] whose first job was taken.
#[derive(Clone, Copy)]
enum Line {
    ByPriority(usize),
    Overdue(usize),
}

/// True if `job` must not delay `waiting`.
fn precedes(view: &View, waiting: &Job, job: &Job) -> bool {
    let state = &view.state;
    let is_overdue = || {
        job.replica.is_none()
            && waiting.pending_key() < job.pending_key()
            && state.is_overdue(waiting, view.now_ms)
    };
    (waiting.spec.priority > job.spec.priority || is_overdue())
        && state.lane_of(&waiting.spec) == state.lane_of(&job.spec)
}

impl<'a> Unheld<'a> {
    fn move_up(&mut self, line: Option<Line>) {
        match line {
            Some(Line::ByPriority(line)) => self.by_priority.move_up(line),
            Some(Line::Overdue(line)) => self.overdue.move_up(line),
            None => {}
        }
    }

    /// The next job that precedes `job`, with its line if the caller may move that up.
    fn next(&mut self, view: &'a View, job: &Job) -> Option<(&'a Job, Option<Line>)> {
        loop {
            let higher = self
                .by_priority
                .peek()
                .filter(|key| key.priority.0 > job.spec.priority);
            let is_next = |overdue: &&Job| {
                precedes(view, overdue, job)
                    && higher.is_none_or(|key| key.priority.0 <= overdue.spec.priority)
            };
            let overdue = self
                .overdue
                .peek()
                .and_then(|key| view.state.job(key.job))
                .map(AsRef::as_ref);
            let (next, line) = match overdue.filter(is_next) {
                Some(overdue) => (
                    overdue,
                    self.overdue.pop().map(|(_, line)| Line::Overdue(line)),
                ),
                None => {
                    let (key, line) = higher.and_then(|_| self.by_priority.pop())?;
                    let goes_on =
                        self.closed.is_empty() || !self.by_priority.asked(line).is_plain();
                    (
                        &**view.state.job(key.job)?,
                        goes_on.then_some(Line::ByPriority(line)),
                    )
                }
            };
            if self.seen.insert(next.id) {
                return Some((next, line));
            }
            self.move_up(line);
        }
    }
}

impl<'a> Round<'a> {
    /// True if `job` must not delay the job of a hold.
    fn is_behind(&self, job: &Job, hold: &Hold<'_>) -> bool {
        match &hold.deficit {
            Some(deficit) => self.owes_held(job, hold.job, deficit),
            None => precedes(self.view, hold.job, job),
        }
    }

    /// Makes the holds of all jobs that precede this one.
    pub(crate) fn hold_ahead_of(&mut self, job: &Job) {
        let (view, state) = (self.view, &self.view.state);
        let lane = state.lane_of(&job.spec);
        if self
            .holds
            .queues
            .get(&lane)
            .is_some_and(|unheld| unheld.overdue_priority > Some(job.spec.priority))
        {
            // Against this job, each of those needs a hold by time limits.
            let served = std::mem::take(&mut self.holds.served);
            self.drop_holds();
            self.holds.served = served;
        }
        self.hold_for_teams_behind(job);
        self.hold_for_users_behind(job);
        let is_outranked = state
            .pending
            .get_min()
            .is_some_and(|key| key.priority.0 > job.spec.priority);
        if !state.has_guarantees() || !is_outranked && self.index.overdue(state).next().is_none() {
            return;
        }
        let mut unheld = self.holds.queues.remove(&lane).unwrap_or_else(|| Unheld {
            by_priority: Turns::default(),
            loaded_above: i32::MAX,
            overdue: Turns::of(self.overdue_lines_of(lane), None),
            seen: BTreeSet::new(),
            searches: 0,
            closed: BTreeSet::new(),
            saturated: BTreeSet::new(),
            overdue_priority: None,
            overdue_classes: BTreeSet::new(),
        });
        if job.spec.priority < unheld.loaded_above
            && let Some(pending) = self.pending_in(lane)
        {
            pending
                .lines_with(job.spec.priority + 1..=unheld.loaded_above)
                .for_each(|line| unheld.by_priority.push(line));
            unheld.loaded_above = job.spec.priority;
        }
        while let Some((waiting, line)) = unheld.next(view, job) {
            let shape = self.contender(waiting);
            let hold = shape.and_then(|shape| match waiting.spec.priority > job.spec.priority {
                true => self.hold_for(waiting, shape, BackfillPhase::Strict, &mut unheld),
                false => self.hold_for_overdue(waiting, shape, &mut unheld),
            });
            // Equal jobs behind one that needs no hold of its own need none either.
            let needs_none = match shape {
                Some(shape) => hold.is_none() && self.speaks_for_line(waiting, shape),
                None => self.is_line_shut_out(waiting) || self.is_line_at_team_limit(waiting),
            };
            unheld.move_up(line.filter(|_| !needs_none));
            self.holds.all.extend(hold);
        }
        self.holds.queues.insert(lane, unheld);
    }

    fn hold_for_overdue(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        unheld: &mut Unheld<'a>,
    ) -> Option<Hold<'a>> {
        let phase = self.backfill_phase(job);
        if phase == BackfillPhase::Strict || self.queues.at_user_limit(&job.spec).is_some() {
            return self.hold_for(job, shape, BackfillPhase::Strict, unheld);
        }
        unheld.overdue_priority = Some(job.spec.priority);
        if self
            .shapes
            .get(shape)
            .classes()
            .all(|class| unheld.overdue_classes.contains(&class))
        {
            return None;
        }
        let hold = self.hold_for(job, shape, phase, unheld)?;
        unheld
            .overdue_classes
            .extend(self.shapes.get(shape).classes());
        Some(hold)
    }

    fn hold_for(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        phase: BackfillPhase,
        unheld: &mut Unheld<'a>,
    ) -> Option<Hold<'a>> {
        let milligpu = self.shapes.get(shape).least_milligpu();
        let kind = (shape.index(), job.spec.user.as_str());
        if unheld.saturated.contains(&kind) || self.is_saturated(job, shape, false) {
            unheld.saturated.insert(kind);
            return None;
        }
        let mut hold = Hold {
            job,
            shape,
            scope: Scope::Limits,
            nodes: Vec::new(),
            hosts: Vec::new(),
            milligpu,
            start_ms: None,
            phase,
            deficit: None,
        };
        if self.queues.at_user_limit(&job.spec).is_some() {
            return self.hold_at_user_limit(hold);
        }
        unheld.searches += 1;
        if unheld.searches > MAX_SEARCHES {
            let classes = Vec::from_iter(self.shapes.get(shape).classes());
            unheld.closed.insert(classes.clone()).then_some(())?;
            let seats = self
                .capacity
                .seats
                .iter()
                .filter(|seat| classes.binary_search(&seat.class).is_ok());
            hold.nodes = seats.map(|seat| seat.id).collect();
            hold.scope = if milligpu > 0 {
                Scope::Gpus
            } else {
                Scope::Nodes
            };
            // None of the jobs that it stands for starts before something ends.
            hold.start_ms = self
                .coming_releases(Trust::Enforced)
                .next()
                .and_then(|first| first.when.at_ms());
        } else {
            hold.start_ms = self.relief(job, milligpu, trust_in(phase)).at_ms;
            self.find_nodes(&mut hold)?;
        }
        Some(hold)
    }

    fn hold_at_user_limit(&mut self, mut hold: Hold<'a>) -> Option<Hold<'a>> {
        let (job, milligpu) = (hold.job, hold.milligpu);
        // One is enough: it takes all that the limit leaves.
        let is_same = |other: &Hold<'_>| {
            other.scope == Scope::User
                && other.job.spec.user == job.spec.user
                && other.job.spec.queue == job.spec.queue
                && other.job.spec.team() == job.spec.team()
        };
        if self.holds.all.iter().any(is_same) {
            return None;
        }
        let relief = self.relief(job, milligpu, Trust::Enforced);
        hold.start_ms = relief.at_ms;
        if relief.at_ms.is_some() && !relief.frees_its_place && self.holds.all.len() < MAX_SEARCHES
        {
            self.find_nodes(&mut hold);
        }
        hold.scope = Scope::User;
        Some(hold)
    }

    /// True if as many equal jobs have holds as limits and GPUs ever let run at once.
    fn is_saturated(&self, job: &Job, shape: ShapeId, is_owed: bool) -> bool {
        let is_equal = |hold: &&Hold<'_>| {
            hold.shape == shape
                && hold.deficit.is_some() == is_owed
                && hold.job.spec.team() == job.spec.team()
                && (&hold.job.spec.user, &hold.job.spec.queue) == (&job.spec.user, &job.spec.queue)
        };
        let equal = self.holds.all.iter().filter(is_equal).count() as u64;
        let request = self.shapes.get(shape);
        let most_milligpu = || {
            let classes = request
                .classes()
                .map(|class| &self.capacity.classes[class as usize]);
            let gpus: usize = classes
                .map(|class| class.nodes as usize * class.spec.gpus.len())
                .sum();
            (gpus as u64 * u64::from(MILLI)).min(self.queues.ceiling(&job.spec))
        };
        equal > 0
            && (equal >= self.queues.free_job_slots(&job.spec)
                || (equal + 1) * request.least_milligpu() > most_milligpu())
    }

    /// Beside the nodes of earlier holds, or else on them once those jobs have ended.
    fn find_nodes(&mut self, hold: &mut Hold<'a>) -> Option<()> {
        let (shape, trust) = (hold.shape, trust_in(hold.phase));
        let queue = self.queues.lane_of(&hold.job.spec);
        let earlier = self.holds.all.iter().filter(|other| match other.deficit {
            Some(_) => hold.deficit.is_some(),
            None => hold.deficit.is_none() && self.queues.lane_of(&other.job.spec) == queue,
        });
        let taken = Vec::from_iter(earlier.flat_map(|other| &other.nodes).copied());
        self.checks += taken.len() as u64;
        let promised = self.promises.iter().find(|promise| {
            promise.told.job == hold.job.id
                && [promise.trust, trust] == [Trust::Predicted; 2]
                && taken.is_empty()
        });
        let found = promised.map(|promise| promise.told.clone()).or_else(|| {
            self.capacity.set_closed(&taken, true);
            let beside = self.soonest(hold.job, shape, trust);
            self.capacity.set_closed(&taken, false);
            beside.or_else(|| self.soonest(hold.job, shape, trust))
        })?;
        let is_kept = self.promises.iter().any(|promise| {
            promise.told == found
                && (promise.trust == trust
                    || (promise.trust == Trust::Expected || self.runtimes.is_none())
                        && !self.has_estimates_on(&found.nodes))
        });
        if !is_kept {
            hold.scope = Scope::Nodes;
        }
        hold.hosts = found.placements;

        hold.nodes = found.nodes;
        hold.start_ms = hold
            .start_ms
            .zip(found.start_ms)
            .map(|(limits, nodes)| limits.max(nodes));
        Some(())
    }

    /// True if a job on these nodes has an `expected`. A promise that trusts it may give away what that job will still hold.
    fn has_estimates_on(&self, nodes: &[NodeId]) -> bool {
        let state = &self.view.state;
        let mut running = nodes
            .iter()
            .filter_map(|node| state.nodes.get(node))
            .flat_map(|node| node.jobs.keys())
            .filter_map(|id| state.job(*id));
        let mut unstarted = release::unstarted(
            state,
            &self.plan.bundles,
            self.view.now_ms,
            (Trust::Enforced, None),
        );
        running.any(|job| job.spec.expected_ms > 0)
            || unstarted.any(|release| {
                release.spec.expected_ms > 0
                    && release
                        .placements()
                        .any(|task| nodes.binary_search(&task.node).is_ok())
            })
    }

    /// The holds made so far that are in this job's way, by index.
    pub(crate) fn holds_against(&self, job: &Job) -> Vec<usize> {
        let binds = |hold: &Hold<'_>| {
            let is_own = || hold.job.spec.user == job.spec.user;
            let is_in_scope = match hold.scope {
                Scope::Nodes => true,
                Scope::Limits if !self.shares_queue(hold, job) => false,
                Scope::Gpus | Scope::Limits => {
                    job.spec.min_milligpu() > 0
                        || is_own() && self.queues.free_job_slots(&job.spec) < NO_LIMIT
                }
                Scope::User => {
                    is_own() || !hold.nodes.is_empty() && hold.job.spec.priority > job.spec.priority
                }
            };
            is_in_scope
                && !self.fits_gap(job, hold.gap())
                && !self.holds.served.contains(&hold.job.id)
                && self.is_behind(job, hold)
        };
        (0..self.holds.all.len())
            .filter(|at| binds(&self.holds.all[*at]))
            .collect()
    }

    /// True for a job without GPUs that leaves the jobs of these holds, which wait for GPUs, all their CPUs and memory.
    pub(crate) fn fits_beside(
        &mut self,
        holds: &[usize],
        job: &Job,
        tasks: &[TaskPlacement],
    ) -> bool {
        let holds = || holds.iter().map(|at| &self.holds.all[*at]);
        if job.spec.min_milligpu() > 0 || holds().any(|hold| hold.milligpu == 0) {
            return false;
        }
        let claims = || {
            holds()
                .map(|hold| (hold.job, &hold.hosts[..]))
                .chain([(job, tasks)])
        };
        claims().for_each(|(job, tasks)| self.capacity.take(&job.spec.groups, tasks, Leeway::ALL));
        let fits = self.capacity.is_sound(&job.spec.groups, tasks);
        claims().for_each(|(job, tasks)| self.capacity.give(&job.spec.groups, tasks));
        fits
    }

    /// The placements of these holds, if the rest of their nodes may be used. Several jobs that wait for nodes could need it.
    pub(crate) fn exact_claims(
        &self,
        holds: &[usize],
    ) -> Option<Vec<(&'a Job, Vec<TaskPlacement>)>> {
        let is_exact = |hold: &Hold<'_>| {
            hold.scope == Scope::User || holds.len() == 1 && !hold.hosts.is_empty()
        };
        let holds = holds.iter().map(|at| &self.holds.all[*at]);
        holds
            .map(|hold| is_exact(hold).then(|| (hold.job, hold.hosts.clone())))
            .collect()
    }

    /// True if restarting `other` on these placements for the sake of `job` could delay a job that precedes `job`, because the time
    /// limit of `other` begins anew.
    pub(crate) fn restart_delays(&self, job: &Job, other: &Job, tasks: &[TaskPlacement]) -> bool {
        let ends_ms = release::duration(&other.spec, Trust::Enforced)
            .map(|ms| ms.saturating_add(self.view.now_ms));
        self.holds.all.iter().any(|hold| {
            ends_ms
                .zip(hold.start_ms)
                .is_some_and(|(ends_ms, start_ms)| ends_ms > start_ms)
                && self.is_behind(job, hold)
                && tasks
                    .iter()
                    .any(|task| hold.nodes.binary_search(&task.node).is_ok())
        })
    }

    /// True if no job of this one's line is short enough to pass one of these holds.
    pub(crate) fn bind_line(&self, holds: &[usize], job: &Job) -> bool {
        !holds
            .iter()
            .any(|at| self.line_fits_gap(job, self.holds.all[*at].gap()))
    }

    /// The nodes that these holds close.
    pub(crate) fn held_nodes(&self, holds: &[usize]) -> Vec<NodeId> {
        let holds = holds.iter().map(|at| &self.holds.all[*at]);
        holds
            .filter(|hold| hold.scope != Scope::Limits)
            .flat_map(|hold| &hold.nodes)
            .copied()
            .collect()
    }

    fn shares_queue(&self, hold: &Hold<'_>, job: &Job) -> bool {
        hold.deficit.is_none()
            || self.queues.index_of(&hold.job.spec) == self.queues.index_of(&job.spec)
    }

    /// False if all jobs that its user may still start are held for others.
    pub(crate) fn has_job_slot(&self, job: &Job) -> bool {
        let free = self.queues.free_job_slots(&job.spec);
        let is_own = |at: &usize| {
            let hold = &self.holds.all[*at];
            hold.job.spec.user == job.spec.user && self.shares_queue(hold, job)
        };
        free == NO_LIMIT
            || job.attempt.is_some()
            || free.max(1) > self.holds_against(job).into_iter().filter(is_own).count() as u64
    }

    /// What a job may still take by the limits of its queue and user, beside what is held for others.
    pub(crate) fn headroom(&self, job: &Job) -> u64 {
        if self.queues.ceiling(&job.spec) == NO_LIMIT {
            return NO_LIMIT;
        }
        let against = self.holds_against(job);
        let left = |free: u64, counts: &dyn Fn(&Hold<'_>) -> bool| {
            let holds = (against.iter().map(|at| &self.holds.all[*at]))
                .filter(|hold| counts(hold) && self.shares_queue(hold, job));
            let mut held: u64 = holds.clone().map(|hold| hold.milligpu).sum();
            let is_in_the_way = free
                .checked_sub(job.spec.min_milligpu())
                .is_some_and(|spare| spare < held);
            // Jobs that are held on the same nodes run one after the other.
            if is_in_the_way && holds.clone().all(|hold| !hold.nodes.is_empty()) {
                let nodes = BTreeSet::from_iter(holds.flat_map(|hold| &hold.nodes));
                let nodes = nodes
                    .into_iter()
                    .filter_map(|id| self.view.state.nodes.get(id));
                held = held.min(
                    nodes
                        .map(|node| node.spec.gpus.len() as u64 * u64::from(MILLI))
                        .sum(),
                );
            }
            free.saturating_sub(held)
        };
        let of_queue = left(self.queues.queue_headroom(&job.spec), &|hold| {
            hold.scope != Scope::User
        });
        let of_user = left(self.queues.user_headroom(&job.spec), &|hold| {
            hold.job.spec.user == job.spec.user
        });
        of_queue.min(of_user)
    }

    /// Why a job waits that would fit but for these holds.
    pub(crate) fn why_held_back(&self, job: &Job, holds: &[usize]) -> Option<WaitReason> {
        let Hold {
            job: first,
            deficit,
            ..
        } = &self.holds.all[*holds.first()?];
        let why = if let Some(fair_share::Deficit::User(_)) = deficit {
            "whose user has had less than their fair share"
        } else if deficit.is_some() {
            "whose team has used less of its fair share"
        } else if first.spec.priority > job.spec.priority {
            "which has a higher priority"
        } else {
            "which is overdue"
        };
        let text = format!("it could delay job {}, {why}", first.label());
        Some(WaitReason::new(WaitCode::Priority, text))
    }

    /// Drops all holds if a bundle has started one of their jobs, or has taken nodes by a right that goes before theirs.
    pub(crate) fn review_holds(&mut self, bundle: &Bundle) {
        let is_void = |hold: &Hold<'_>| {
            bundle.starts.iter().any(|start| {
                let takes_nodes = || {
                    hold.scope != Scope::Gpus
                        && start
                            .placements
                            .iter()
                            .any(|task| hold.nodes.binary_search(&task.node).is_ok())
                };
                let is_bound = || {
                    self.view
                        .state
                        .job(start.job)
                        .is_some_and(|job| self.is_behind(job, hold))
                };
                start.job == hold.job.id || takes_nodes() && !is_bound()
            })
        };
        if self.holds.all.iter().any(is_void) {
            // New holds may leave other nodes open, which those who were held back must be offered first.
            self.plan.stats.cut |= self.memos.iter().any(|memo| !memo.held_back.is_empty());
            self.drop_holds();
        }
    }

    pub(crate) fn drop_holds(&mut self) {
        self.bar(self.barring.0, Vec::new());
        self.holds = Holds::default();
        self.memos
            .iter_mut()
            .for_each(|memo| memo.held_back.clear());
    }
}
