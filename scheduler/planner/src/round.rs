//! One round: the walk through a proposal.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use berth_state::command::{Bundle, Start};
use berth_state::teams::{Allocated, LaneKey};
use berth_state::{Job, milligpu_of};
use berth_types::{JobId, JobSpec, TaskPlacement, TeamId};

use crate::backfill::predicted::RuntimePredictions;
use crate::backfill::reservation::Promise;
use crate::background::Omitted;
use crate::capacity::cache::CapacityCache;
use crate::capacity::memory::MostMemory;
use crate::capacity::shape::{ShapeId, Shapes};
use crate::capacity::{Capacity, Leeway};
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::guarantees::holds::Holds;
use crate::guarantees::overload::Overload;
use crate::index::pending::{LineRef, PendingLane};
use crate::place::Placed;
use crate::policy::{Action, ByPriority, Proposal, ProposedBundle, View};
use crate::queues::depth::QuickPass;
use crate::queues::team_queue::is_start;
use crate::queues::usage::weight;
use crate::queues::{QueueIndex, Queues, own_milligpu};
use crate::teams::limits::TeamMemo;
use crate::{
    Choice, Declined, GpuModel, IDLE_PAUSE_MS, JobIndex, Placer, Plan, PlanLimits, Preemptions,
    kept_size,
};

/// What a round has found out about a shape.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memo {
    /// Leeways with which it did not fit. Nothing is freed within a round, so it will not fit with less either.
    pub(crate) failed: Vec<Leeway>,
    /// Leeways and holds with which it did not fit, although it would have without the holds.
    pub(crate) held_back: Vec<(Leeway, Vec<usize>)>,
    /// Lanes in which nobody could make room for it behind holds, or within the limit.
    pub(crate) without_victims: BTreeSet<(QueueIndex, TeamId)>,
    /// Whether it fits the nodes in service at all, once asked.
    pub(crate) fits_when_empty: Option<bool>,
    /// Whether it would fit the empty cluster only without the node reservations, once asked.
    pub(crate) is_shut_out: Option<bool>,
    /// Why it waits, once told.
    pub(crate) reason: Option<WaitReason>,
    /// True once nobody who borrows could make room for it.
    pub(crate) unreclaimable: bool,
    /// True once loans alone could not.
    pub(crate) loans_are_no_help: bool,
    /// True once a job of this shape waits for what is promised; those behind it are promised nothing more.
    pub(crate) deferred: bool,
}

/// A round under way.
pub(crate) struct Round<'a> {
    pub(crate) view: &'a View,
    pub(crate) limits: &'a PlanLimits,
    pub(crate) capacity: Capacity,
    pub(crate) queues: Queues<'a>,
    /// Jobs of queues that hold more than their quota, the cheapest to stop first; found when first needed.
    pub(crate) borrowers: Option<Vec<&'a Job>>,
    /// What is kept between rounds, without what is in `capacity`.
    pub(crate) cache: &'a mut CapacityCache,
    pub(crate) shapes: Shapes<'a>,
    pub(crate) memos: Vec<Memo>,
    pub(crate) team_memo: TeamMemo<'a>,
    /// Sorted when first needed.
    overdue_lines: Option<BTreeMap<LaneKey<'a>, Vec<LineRef<'a>>>>,
    pub(crate) most_memory: MostMemory,
    last_shape: Option<(JobId, ShapeId)>,
    pub(crate) promises: Vec<Promise>,
    /// Jobs that do not fit and have not been promised anything yet, in order: whether they are matters only once
    /// another job fits.
    pub(crate) deferred: Vec<(&'a Job, ShapeId)>,
    pub(crate) index: &'a JobIndex,
    /// Jobs that this round has decided about.
    pub(crate) decided: BTreeSet<JobId>,
    /// True once a job that does not fit stops everything behind it (`Strict`).
    pub(crate) stopped: bool,
    /// Shapes whose reason to wait was looked into.
    pub(crate) told: usize,
    pub(crate) tells_reasons: bool,
    /// `None` in a full pass.
    pub(crate) quick_pass: Option<QuickPass>,
    /// Reservations that there will be; [`apply`](berth_state::apply) bounds them.
    pub(crate) reserved: usize,
    /// See [`bar`](Self::bar).
    pub(crate) barring: (u64, Vec<usize>),
    pub(crate) holds: Holds<'a>,
    pub(crate) overloads: BTreeMap<LaneKey<'a>, Rc<Overload<'a>>>,
    pub(crate) preemptions: Preemptions<'a>,
    pub(crate) by_priority: ByPriority,
    pub(crate) placer: Option<&'a dyn Placer>,
    avoided_models: Option<&'a BTreeMap<JobId, Vec<GpuModel>>>,
    pub(crate) runtimes: Option<&'a RuntimePredictions>,
    /// The placer's latest choice for each job, with the tasks that it chose.
    pub(crate) choices: BTreeMap<JobId, (Choice, Vec<TaskPlacement>)>,
    pub(crate) declined: Declined,
    /// Bundles with starts that have yet to be looked at.
    pub(crate) starts_proposed: usize,
    /// True once a guarantee may have changed what the policy has counted on. A bundle that fails then is not its fault.
    pub(crate) has_overruled: bool,
    /// True once a job waits for loans that can go back only at a later checkpoint.
    pub(crate) awaits_loans: bool,
    pub(crate) checks: u64,
    /// Jobs looked at and node checks when the first bundle was planned.
    spent_before: Option<(usize, u64)>,
    pub(crate) plan: Plan,
}

impl<'a> Round<'a> {
    pub(crate) fn new(
        view: &'a View,
        limits: &'a PlanLimits,
        cache: &'a mut CapacityCache,
        index: &'a mut JobIndex,
    ) -> Self {
        index.follow(&view.state, view.now_ms);
        let index = &*index;
        Self {
            capacity: cache.take(&view.state),
            queues: Queues::with(&view.state, index),
            borrowers: None,
            cache,
            view,
            limits,
            shapes: Shapes::new(),
            memos: Vec::new(),
            team_memo: TeamMemo::default(),
            overdue_lines: None,
            most_memory: MostMemory::default(),
            last_shape: None,
            promises: Vec::new(),

            deferred: Vec::new(),
            index,
            decided: BTreeSet::new(),
            stopped: false,
            told: 0,
            tells_reasons: false,
            quick_pass: None,
            reserved: view.state.reservations.len(),
            barring: (0, Vec::new()),
            holds: Holds::default(),
            overloads: BTreeMap::new(),
            preemptions: Preemptions::with(view, index),
            by_priority: ByPriority::Never,
            placer: None,
            runtimes: None,
            avoided_models: None,
            choices: BTreeMap::new(),
            declined: Declined::default(),
            starts_proposed: 0,
            has_overruled: false,
            awaits_loans: false,
            checks: 0,
            spent_before: None,
            plan: Plan::default(),
        }
    }

    pub(crate) fn run(mut self, proposal: &'a Proposal, omitted: Omitted) -> Plan {
        self.tells_reasons = self.limits.explain && omitted.full_pass_until_ms.is_none();
        self.quick_pass = omitted
            .full_pass_until_ms
            .filter(|_| omitted.loans)
            .map(|at_ms| QuickPass::new(proposal, at_ms));
        self.by_priority = proposal.by_priority;
        self.placer = proposal.placer.as_deref();
        self.avoided_models = Some(&proposal.avoided_models);
        self.runtimes = proposal.runtimes.as_ref();
        self.plan.expedited.clone_from(&proposal.expedited);
        if self.view.state.alarm.is_none() {
            self.start_reserved(Some(proposal));
            self.evict_drained();
            self.resize_scaled();
            self.replace_workers();
            self.take_turns(proposal);
            if self.view.state.has_guarantees() && self.plan.stats.starts > 0 {
                // A job is also passed on the models that it avoids.
                let avoided = self.avoided_models.take();
                self.find_turns(!omitted.review);
                self.avoided_models = avoided;
            }
            if self.limits.lends && !omitted.loans && !self.plan.stats.cut && !self.awaits_loans {
                self.lend(proposal.sizes_jobs);
            }
        }
        self.set_targets(proposal);
        self.wake_for_windows();
        let begin_ms = self.index.next_begin_ms(&self.view.state);
        let is_followed =
            self.plan.stats.starts > 0 && self.placer.is_some_and(Placer::follows_starts);
        let followed_ms = is_followed.then_some(self.view.now_ms + 1);
        self.plan.wake_ms = [self.plan.wake_ms, begin_ms, followed_ms]
            .into_iter()
            .flatten()
            .min();
        self.finish()
    }

    pub(crate) fn finish(mut self) -> Plan {
        self.plan.stats.shapes = self.shapes.len();
        self.plan.stats.node_checks = self.checks;
        self.plan.declined.append(&mut self.declined.jobs);
        let mut told = self.promises.into_iter().map(|promise| promise.told);
        self.plan.reservation = told.next();
        self.plan.further = told.collect();
        self.cache.put_back(self.capacity);
        self.plan
    }

    /// Work counts only once something is planned. Otherwise each round would give up at the same job, and those behind it would starve.
    pub(crate) fn is_spent(&self) -> bool {
        let stats = &self.plan.stats;
        stats.cut
            || stats.starts >= self.limits.max_starts
            || self.spent_before.is_some_and(|(looked_at, checks)| {
                stats.looked_at - looked_at >= self.limits.max_looked_at
                    || self.checks - checks >= self.limits.max_node_checks
            })
    }

    pub(crate) fn consider(&mut self, bundle: &ProposedBundle, proposal: &Proposal) {
        match bundle.actions.as_slice() {
            [
                Action::Start {
                    job,
                    workers,
                    slots,
                },
            ] => {
                let request = StartRequest {
                    job: *job,
                    workers: workers.as_deref(),
                    slots: slots.as_deref(),
                    why: &bundle.reason,
                };
                // Its slots may be checked several times.
                let most = self.plan.stats.replaced + 1;
                self.start_one(&request, proposal.backfill);
                self.plan.stats.replaced = self.plan.stats.replaced.min(most);
            }
            [Action::Share { job, beside }] => self.start_beside(*job, *beside, &bundle.reason),
            [Action::Part(job)] => self.part(*job, &bundle.reason),
            // The policy cannot know what is promised to pending jobs, so a refusal does not count against it.
            actions @ [Action::Move { .. }] => drop(self.carry_out(actions, &bundle.reason)),
            actions => {
                for action in actions {
                    if let Action::Wait(job) = action {
                        self.wait_by_policy(*job, &bundle.reason);
                    }
                }
                if self.carry_out(actions, &bundle.reason).is_err() {
                    self.on_refused(actions, proposal);
                }
            }
        }
    }

    /// If a guarantee stood in a bundle's way, its jobs may still start where there is room.
    fn on_refused(&mut self, actions: &[Action], proposal: &Proposal) {
        if !self.has_overruled {
            self.plan.stats.refused += 1;
            return;
        }
        let state = &self.view.state;
        let starts = actions.iter().filter(|action| is_start(action));
        let mut jobs = Vec::from_iter(starts.filter_map(|action| state.job(action.job())));
        if jobs.iter().any(|job| job.spec.user != jobs[0].spec.user) {
            // Each gets its chance when it is its user's turn.
            self.starts_proposed += 1;
            return;
        }
        jobs.retain(|job| self.startable(job.id).is_some());
        jobs.sort_by_key(|job| job.pending_key());
        for job in jobs {
            let is_lower = |id: JobId| {
                state
                    .job(id)
                    .is_some_and(|victim| victim.spec.priority < job.spec.priority)
            };
            let preempts = actions
                .iter()
                .any(|action| matches!(action, Action::Stop(id) if is_lower(*id)));
            if !(preempts && self.preempt_behind_holds(job)) {
                self.start_unproposed(job, proposal);
            }
        }
    }

    /// Targets that pools can have, and when the policy wants to be asked again.
    fn set_targets(&mut self, proposal: &Proposal) {
        for (name, &target) in &proposal.pools {
            let Some(pool) = self.view.pools.iter().find(|pool| pool.name == *name) else {
                self.plan.stats.refused += 1;
                continue;
            };
            let target = target.min(pool.max_nodes).max(pool.min_nodes);
            self.plan.pools.insert(name.clone(), target);
        }
        self.plan.keep_nodes.clone_from(&proposal.keep_nodes);
        let later = proposal.wake_ms.filter(|&at| at > self.view.now_ms);
        // A policy that counted on starts which were not made would ask again and again at once.
        let pause_ms = if self.plan.bundles.is_empty() {
            IDLE_PAUSE_MS
        } else {
            0
        };
        let later = later.map(|at| at.max(self.view.now_ms.saturating_add(pause_ms)));
        self.plan.wake_ms = self.plan.wake_ms.into_iter().chain(later).min();
    }

    fn wait_by_policy(&mut self, job: JobId, why: &str) {
        let Some(record) = self.startable(job) else {
            return;
        };
        let why = if why.is_empty() {
            "delayed by the scheduling policy"
        } else {
            why
        };
        self.turn_away(record, WaitReason::new(WaitCode::Policy, why));
    }

    /// A job that could be started if there were room: pending, not spoken for, its back-off over.
    pub(crate) fn startable(&mut self, job: JobId) -> Option<&'a Job> {
        self.if_startable(self.view.state.job(job)?)
    }

    pub(crate) fn if_startable(&mut self, record: &'a Job) -> Option<&'a Job> {
        let (state, job) = (&self.view.state, record.id);
        if !record.is_pending()
            || state.reservations.contains_key(&job)
            || self.decided.contains(&job)
            || self.declined.jobs.contains(&job)
            || record.not_before_ms > self.view.now_ms
        {
            return None;
        }
        let spec = state.next_spec(record);
        if let Some(reason) = crate::node_reservations::awaited(state, spec, self.view.now_ms)
            .or_else(|| self.queues.at_user_limit(spec))
        {
            self.turn_away(record, reason);
            return None;
        }
        Some(record)
    }

    pub(crate) fn pending_in(&self, lane: LaneKey<'_>) -> Option<&'a PendingLane> {
        self.index.pending(&self.view.state).lane(lane)
    }

    /// The lines of a lane's jobs that may start.
    pub(crate) fn lines_of(
        &self,
        lane: LaneKey<'_>,
    ) -> impl Iterator<Item = LineRef<'a>> + use<'a> {
        self.pending_in(lane)
            .into_iter()
            .flat_map(PendingLane::lines)
    }

    pub(crate) fn overdue_lines_of(
        &mut self,
        lane: LaneKey<'a>,
    ) -> impl Iterator<Item = LineRef<'a>> {
        let lanes = self.overdue_lines.get_or_insert_with(|| {
            let mut lanes: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for line in self.index.overdue(&self.view.state) {
                lanes.entry(line.0.lane()).or_default().push(line);
            }
            lanes
        });
        lanes.get(&lane).into_iter().flatten().copied()
    }

    /// What a job asks for, on the GPU models that its limits leave it now.
    pub(crate) fn shape_of(&mut self, job: &'a Job) -> ShapeId {
        let shape = self.requested_shape(job);
        let shape = self.within_model_limits(job, shape).unwrap_or(shape);
        let Some(avoided) = self.models_avoided_by(job) else {
            return shape;
        };
        let narrowed = self.shapes.avoiding(shape, avoided, &self.capacity);
        self.memos.resize_with(self.shapes.len(), Memo::default);
        if !self.fits_when_empty(narrowed) || self.is_shut_out(job, narrowed) {
            return shape;
        }
        self.plan.declined.insert(job.id);
        narrowed
    }

    pub(crate) fn models_avoided_by(&self, job: &Job) -> Option<&'a [GpuModel]> {
        let avoided = self.avoided_models?.get(&job.id)?;
        crate::may_avoid_models(self.view, job).then_some(avoided)
    }

    fn requested_shape(&mut self, job: &'a Job) -> ShapeId {
        // A job is asked for several times in a row.
        if let Some((_, shape)) = self.last_shape.filter(|(id, _)| *id == job.id) {
            return shape;
        }
        let spec = self.view.state.next_spec(job);
        let shape = self.shapes.intern_cached(spec, &mut self.capacity);
        let shape = self.shapes.with_bars(shape, self.bars_of(job));
        let kept = kept_size(self.view, job).map(|size| self.shapes.with_size(shape, size));
        self.memos.resize_with(self.shapes.len(), Memo::default);
        // Rather than wait for ever, it takes another size of its range.
        let is_possible = |kept: &ShapeId| {
            self.shapes.get(*kept).least_milligpu() <= self.queues.ceiling(spec)
                && self
                    .view
                    .state
                    .lone_excess(spec, &self.least_of(job, *kept))
                    .is_none()
                && self.fits_when_empty(*kept)
        };
        let shape = kept.filter(is_possible).unwrap_or(shape);
        self.last_shape = Some((job.id, shape));
        shape
    }

    /// A job takes these places, of its queue's as well.
    pub(crate) fn take(&mut self, job: &Job, tasks: &[TaskPlacement], leeway: Leeway) {
        self.capacity.take(&job.spec.groups, tasks, leeway);
        self.queues.take(&job.spec, tasks);
    }

    /// Gives back what a job holds; undoes a [`take`](Self::take) with [`Leeway::ALL`].
    pub(crate) fn give(&mut self, job: &Job, tasks: &[TaskPlacement]) {
        self.capacity.give(&job.spec.groups, tasks);
        self.queues.give(&job.spec, tasks);
    }

    /// Counts placements against the limits of teams while a bundle is tried, or stops doing so.
    pub(crate) fn try_for_team(&mut self, job: &Job, tasks: &[TaskPlacement], is_taken: bool) {
        if let Some(teams) = &mut self.queues.teams {
            let amount = Allocated::placed(teams.state, &job.spec, tasks);
            teams.room.change(&job.spec, amount, is_taken);
        }
    }

    /// The start of a job in these places, with a port of rank 0's node.
    pub(crate) fn start(&mut self, job: &Job, placed: &Placed, why: &str) -> Option<Start> {
        let because = if self.limits.explain {
            self.because(job, placed, why)
        } else {
            why.to_owned()
        };
        let epoch = self.view.state.next_epoch(job)?;
        let groups = &self.view.state.next_spec(job).groups;
        if !self.capacity.has_ports(groups, &placed.tasks) {
            return None;
        }
        let master_port = self
            .capacity
            .lease_for((groups, &placed.tasks), job.id, epoch)?;
        Some(Start {
            job: job.id,
            epoch,
            placements: placed.tasks.clone(),
            master_port,
            because,
            beside: None,
        })
    }

    /// The placer's choice, if this placement is its result.
    pub(crate) fn choice_of(&self, job: &Job, placed: &Placed) -> Option<&Choice> {
        let (choice, tasks) = self.choices.get(&job.id)?;
        (*tasks == placed.tasks).then_some(choice)
    }

    fn because(&self, job: &Job, placed: &Placed, why: &str) -> String {
        let groups = &self.view.state.next_spec(job).groups;
        let mut because = reason::because(&self.capacity, groups, placed);
        if let Some(choice) = self
            .choice_of(job, placed)
            .filter(|choice| !choice.waits && !choice.reason.is_empty())
        {
            if choice.placement > 0 {
                because = because.replacen("best fit: ", "", 1);
            }
            because = format!("{because}; {}", choice.reason);
        }
        let classes = self.capacity.classes_of(&placed.tasks);
        let mut promises = self.promises.iter();
        if let Some(promise) = promises.find(|promise| promise.concerns(&self.capacity, &classes)) {
            because.push_str(&format!(
                "; does not delay job {} ahead of it",
                promise.told.job
            ));
        }
        if why.is_empty() {
            because
        } else {
            format!("{why}: {because}")
        }
    }

    pub(crate) fn wait(&mut self, job: JobId, mut reason: WaitReason) {
        if self.tells_why() {
            if matches!(reason.code, WaitCode::Resources | WaitCode::Priority)
                && self.plan.declined.contains(&job)
                && let Some(avoided) = self.avoided_models.and_then(|all| all.get(&job))
            {
                let names = Vec::from_iter(avoided.iter().map(|model| &*model.name)).join(" or ");
                reason = WaitReason::new(
                    WaitCode::Policy,
                    format!(
                        "waits for faster GPUs than {names} (`gpu_types` chooses the model instead): {}",
                        reason.text
                    ),
                );
            }
            // The first one is why it did not start; what is found later stands behind it.
            self.plan.waiting.entry(job).or_insert(reason);
        }
    }

    pub(crate) fn push(&mut self, bundle: Bundle) {
        let (state, usage) = (&self.view.state, &mut self.preemptions.usage);
        for job in bundle
            .evictions
            .iter()
            .filter_map(|eviction| state.job(eviction.job))
        {
            usage.add(&job.spec, -weight(own_milligpu(job)));
        }
        for start in bundle
            .starts
            .iter()
            .filter(|start| !state.reservations.contains_key(&start.job))
        {
            if let Some(job) = state.job(start.job) {
                self.queues.count_start(state, job);
                usage.add(&job.spec, weight(milligpu_of(&start.placements)));
            }
        }
        if let Some(teams) = &mut self.queues.teams {
            teams.count(&bundle);
        }
        self.spent_before
            .get_or_insert((self.plan.stats.looked_at, self.checks));
        self.open_backfill_windows(&bundle.starts);
        self.review_holds(&bundle);
        self.plan.stats.starts += bundle.starts.len();
        self.plan.stats.evictions += bundle.evictions.len();
        self.decided
            .extend(bundle.starts.iter().map(|start| start.job));
        self.decided
            .extend(bundle.evictions.iter().map(|eviction| eviction.job));
        self.plan.bundles.push(bundle);
    }
}

/// A start that a policy asks for.
pub(crate) struct StartRequest<'w> {
    pub(crate) job: JobId,
    pub(crate) workers: Option<&'w [u32]>,
    pub(crate) slots: Option<&'w [TaskPlacement]>,
    pub(crate) why: &'w str,
}

impl StartRequest<'_> {
    /// Policies that choose sizes know nothing of limits: then the largest size below the limit will do.
    pub(crate) fn within(&self, spec: &JobSpec, headroom: u64) -> Self {
        let is_within = self.milligpu(spec) <= headroom;
        Self {
            workers: self.workers.filter(|_| is_within),
            slots: self.slots.filter(|_| is_within),
            ..*self
        }
    }

    /// True if no size of the job fits where this request does not.
    pub(crate) fn is_least(&self, spec: &JobSpec) -> bool {
        self.workers.is_none_or(|workers| {
            self.slots.is_none()
                && workers
                    .iter()
                    .eq(spec.groups.iter().map(|group| &group.min_workers))
        })
    }

    /// What it asks for at least, in thousandths of GPUs: no less than the job needs, since places that do not hold are
    /// replaced.
    pub(crate) fn milligpu(&self, spec: &JobSpec) -> u64 {
        let asked = match (self.slots, self.workers) {
            (Some(slots), _) => milligpu_of(slots),
            (None, Some(workers)) => (spec.groups.iter().zip(workers))
                .map(|(group, count)| u64::from(group.resources.milligpu) * u64::from(*count))
                .sum(),
            (None, None) => 0,
        };
        asked.max(spec.min_milligpu())
    }
}

/// A request that breaks a hard rule.
pub(crate) struct Refused;
