//! One round: the walk through a proposal.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{AttemptEnd, JobId, JobSpec, NodeId, TaskPlacement};

use crate::backfill::promise::{self, Promise};
use crate::backfill::release::{Release, Trust};
use crate::capacity::cache::CapacityCache;
use crate::capacity::shape::{ShapeId, Shapes};
use crate::capacity::{Capacity, Leeway};
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::place::slots;
use crate::place::{Placed, largest_of, place};
use crate::policy::{Action, Backfill, Proposal, ProposedBundle, Rest, View};
use crate::queues::{Queues, most_workers};
use crate::{MAX_WAITING, Plan, PlanLimits};
use berth_state::command::{Bundle, Start};
use berth_state::{Job, milligpu_of};

/// What a round has found out about a shape.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memo {
    /// Leeways with which it did not fit. Nothing is freed within a round, so it will not fit with less either.
    pub(crate) failed: Vec<Leeway>,
    /// Whether it fits the nodes in service at all, once asked.
    pub(crate) fits_when_empty: Option<bool>,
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
    pub(crate) capacity: Capacity<'a>,
    pub(crate) queues: Queues<'a>,
    /// Jobs of queues that hold more than their quota, the cheapest to stop first; found when first needed.
    pub(crate) borrowers: Option<Vec<&'a Job>>,
    /// What is kept between rounds, without what is in `capacity`.
    pub(crate) cache: CapacityCache,
    pub(crate) shapes: Shapes<'a>,
    pub(crate) memos: Vec<Memo>,
    pub(crate) promises: Vec<Promise>,
    /// The nodes in service as if nothing ran; fetched when first needed.
    pub(crate) emptied: Option<Capacity<'a>>,
    /// Jobs that do not fit and have not been promised anything yet, in order: whether they are matters only once
    /// another job fits.
    pub(crate) deferred: Vec<(&'a Job, ShapeId)>,
    /// What attempts and reservations will release, by what is trusted; built when first needed.
    pub(crate) releases: BTreeMap<Trust, Vec<Release<'a>>>,
    /// Jobs that this round has decided about.
    pub(crate) decided: BTreeSet<JobId>,
    /// True once a job that does not fit stops everything behind it (`Strict`).
    pub(crate) stopped: bool,
    /// Shapes whose reason to wait was looked into.
    pub(crate) told: usize,
    /// Reservations that there will be; [`apply`](berth_state::apply) bounds them.
    pub(crate) reserved: usize,
    /// See [`search_for`](Self::search_for).
    pub(crate) barring: u64,
    pub(crate) checks: u64,
    pub(crate) plan: Plan,
}

impl<'a> Round<'a> {
    pub(crate) fn new(view: &'a View, limits: &'a PlanLimits, mut cache: CapacityCache) -> Self {
        Self {
            capacity: cache.take(&view.state),
            queues: Queues::of(&view.state, view.now_ms),
            borrowers: None,
            cache,
            view,
            limits,
            shapes: Shapes::new(),
            memos: Vec::new(),
            promises: Vec::new(),
            emptied: None,
            deferred: Vec::new(),
            releases: BTreeMap::new(),
            decided: BTreeSet::new(),
            stopped: false,
            told: 0,
            reserved: view.state.reservations.len(),
            barring: 0,
            checks: 0,
            plan: Plan::default(),
        }
    }

    /// The plan, and what is kept for the next round.
    pub(crate) fn run(mut self, proposal: &Proposal) -> (Plan, CapacityCache) {
        if self.view.state.alarm.is_none() {
            self.start_reserved();
            self.evict_drained();
            self.resize_scaled();
            self.replace_workers();
            if self.queues.is_empty() {
                self.take_as_proposed(proposal);
            } else {
                self.take_turns(proposal);
            }
            if self.limits.lends && !self.plan.stats.cut {
                self.lend(proposal.sizes_jobs);
            }
        }
        self.set_targets(proposal);
        self.wake_for_windows();
        self.plan.stats.shapes = self.shapes.len();
        self.plan.stats.node_checks = self.checks;
        let mut told = self.promises.into_iter().map(|promise| promise.told);
        self.plan.reservation = told.next();
        self.plan.further = told.collect();
        if let Some(emptied) = self.emptied {
            self.cache.put_back_emptied(emptied);
        }
        self.cache.put_back(self.capacity);
        (self.plan, self.cache)
    }

    fn take_as_proposed(&mut self, proposal: &Proposal) {
        for bundle in &proposal.bundles {
            if self.is_spent() {
                self.plan.stats.cut = true;
                return;
            }
            self.plan.stats.looked_at += 1;
            self.consider(bundle, proposal.backfill);
        }
        if proposal.rest == Rest::InTurn {
            self.start_in_turn(proposal.backfill);
        }
    }

    pub(crate) fn is_spent(&self) -> bool {
        let stats = &self.plan.stats;
        stats.starts >= self.limits.max_starts
            || stats.looked_at >= self.limits.max_looked_at
            || self.checks >= self.limits.max_node_checks
    }

    pub(crate) fn consider(&mut self, bundle: &ProposedBundle, backfill: Backfill) {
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
                self.start_one(&request, backfill);
            }
            [Action::Share { job, beside }] => self.start_beside(*job, *beside, &bundle.reason),
            [Action::Part(job)] => self.part(*job, &bundle.reason),
            actions => {
                for action in actions {
                    if let Action::Wait(job) = action {
                        self.wait_by_policy(*job, &bundle.reason);
                    }
                }
                self.carry_out(actions, &bundle.reason);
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
        self.plan.wake_ms = self.plan.wake_ms.into_iter().chain(later).min();
    }

    fn wait_by_policy(&mut self, job: JobId, why: &str) {
        let Some(record) = self.startable(job) else {
            return;
        };
        let why = if why.is_empty() {
            "the policy lets it wait"
        } else {
            why
        };
        self.turn_away(record, WaitReason::new(WaitCode::Policy, why));
    }

    /// A job that could be started if there were room: pending, not spoken for, its back-off over.
    pub(crate) fn startable(&mut self, job: JobId) -> Option<&'a Job> {
        let state = &self.view.state;
        let record = state.jobs.get(&job)?;
        if !record.is_pending()
            || state.reservations.contains_key(&job)
            || self.decided.contains(&job)
        {
            return None;
        }
        if record.not_before_ms > self.view.now_ms {
            let wait_ms = record.not_before_ms - self.view.now_ms;
            let wake_ms = self.plan.wake_ms.get_or_insert(u64::MAX);
            *wake_ms = record.not_before_ms.min(*wake_ms);
            if self.limits.explain {
                let wait = reason::about(wait_ms);
                let text = match record.epoch.0 {
                    0 => format!("it is to begin in {wait}"),
                    _ => format!("its back-off after {} ends in {wait}", last_end(record)),
                };
                self.wait(job, WaitReason::new(WaitCode::BeginTime, text));
            }
            return None;
        }
        let spec = state.next_spec(record);
        if let Some(reason) = crate::windows::awaited(state, spec, self.view.now_ms)
            .or_else(|| self.queues.at_user_limit(spec))
        {
            self.turn_away(record, reason);
            return None;
        }
        Some(record)
    }

    pub(crate) fn start_one(&mut self, request: &StartRequest<'_>, backfill: Backfill) {
        let Some(job) = self.startable(request.job) else {
            // Who waits for its reserved place or the end of its back-off may well be proposed.
            let job = self.view.state.jobs.get(&request.job);
            let may_start = job.is_some_and(|job| job.is_pending());
            let is_known = may_start || self.decided.contains(&request.job);
            self.plan.stats.refused += usize::from(!is_known);
            return;
        };
        if self.stopped {
            self.turn_away(
                job,
                WaitReason::new(WaitCode::Priority, "a job ahead of it does not fit"),
            );
            return;
        }
        let spec = self.view.state.next_spec(job);
        let headroom = self.queues.headroom(spec);
        // Policies that choose sizes know nothing of limits: then the largest size below the limit will do.
        let within_limit = StartRequest {
            workers: None,
            slots: None,
            ..*request
        };
        let is_too_large = request.milligpu(spec) > headroom && spec.min_milligpu() <= headroom;
        let request = if is_too_large { &within_limit } else { request };
        let wanted = request.milligpu(spec);
        if wanted > headroom {
            if self.reclaim_within_limit(job, wanted - headroom) {
                return;
            }
            let reason = self.queues.why_at_limit(&job.spec, wanted);
            self.turn_away(job, reason);
            return;
        }
        let shape = self.shape_of(job);
        let (mut leeway, mut found) = self.look(job, shape, request);
        if matches!(found, Ok(Some(_))) && !self.deferred.is_empty() {
            self.promise_deferred();
            (leeway, found) = self.look(job, shape, request);
        }
        match found {
            Ok(Some(placed)) if self.emit(job, &placed, leeway, request.why) => {}
            Ok(_) => {
                // Another job of its shape may end before the reservation begins.
                if request.workers.is_none() && !self.search_for(job) {
                    self.memos[shape.0 as usize].failed.push(leeway);
                }
                if self.reclaim(job, shape) {
                    // The next one that asks for the same may be promised its place, so it is looked at, too.
                    self.memos[shape.0 as usize].failed.clear();
                    return;
                }
                self.on_blocked(job, shape, backfill);
            }
            Err(Refused) => self.plan.stats.refused += 1,
        }
    }

    /// Places for a request beside what has been promised, and the leeway that they were looked for with.
    fn look(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
    ) -> (Leeway, Result<Option<Placed>, Refused>) {
        let leeway = self.leeway(job);
        let failed = &self.memos[shape.0 as usize].failed;
        if request.workers.is_none() && failed.iter().any(|failed| failed.covers(leeway)) {
            return (leeway, Ok(None));
        }
        (leeway, self.find(job, shape, request, leeway))
    }

    pub(crate) fn shape_of(&mut self, job: &'a Job) -> ShapeId {
        let (cache, capacity) = (&mut self.cache, &self.capacity);
        let spec = self.view.state.next_spec(job);
        let matches = || cache.matches(spec, capacity);
        let shape = self.shapes.intern_with(spec, matches);
        self.memos.resize(self.shapes.len(), Memo::default());
        shape
    }

    pub(crate) fn leeway(&self, job: &Job) -> Leeway {
        promise::leeway(&self.promises, &job.spec, self.view.now_ms)
    }

    /// Places for a request, away from nodes that could not start the job lately, and from the other replicas of its service, if
    /// others have room.
    pub(crate) fn find(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        leeway: Leeway,
    ) -> Result<Option<Placed>, Refused> {
        self.search_for(job);
        for mut suspects in self.crowded(job).into_iter().chain([Vec::new()]) {
            suspects.extend(failed_on(job));
            if suspects.is_empty() {
                continue;
            }
            suspects.sort_unstable();
            suspects.dedup();
            self.capacity.set_closed(&suspects, true);
            let found = self.find_near_datasets(job, shape, request, leeway);
            self.capacity.set_closed(&suspects, false);
            if !matches!(found, Ok(None)) {
                return found;
            }
        }
        self.find_near_datasets(job, shape, request, leeway)
    }

    /// For a replica: the nodes that have another of its service, then those that have the most.
    fn crowded(&self, job: &Job) -> Vec<Vec<NodeId>> {
        let state = &self.view.state;
        let service = (job.replica.as_ref()).and_then(|of| state.job(of.service)?.service.as_ref());
        let Some(service) = service else {
            return Vec::new();
        };
        let starts = self.plan.bundles.iter().flat_map(|bundle| &bundle.starts);
        let planned = starts.filter(|start| service.replicas.contains(&start.job));
        let placed = state
            .replicas_of(service)
            .filter_map(|other| Some(other.door()?.0));
        let mut counts = BTreeMap::<NodeId, u32>::new();
        for node in placed.chain(planned.filter_map(|start| Some(start.placements.first()?.node))) {
            *counts.entry(node).or_default() += 1;
        }
        let from = |least: u32| {
            counts
                .iter()
                .filter(move |(_, count)| **count >= least)
                .map(|(node, _)| *node)
        };
        let levels = BTreeSet::from_iter(counts.values().copied());
        levels
            .into_iter()
            .map(|least| from(least).collect())
            .collect()
    }

    fn find_near_datasets(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        leeway: Leeway,
    ) -> Result<Option<Placed>, Refused> {
        let found = self.find_anywhere(job, shape, request, leeway)?;
        Ok(found.map(|found| {
            self.near_datasets(job, shape, &found, leeway)
                .unwrap_or(found)
        }))
    }

    /// Places for a request: its own slots if they hold, else the best ones.
    fn find_anywhere(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        leeway: Leeway,
    ) -> Result<Option<Placed>, Refused> {
        let (capacity, checks) = (&self.capacity, &mut self.checks);
        let shape = self.shapes.get(shape);
        if let Some(slots) = request.slots {
            *checks += slots.len() as u64;
            if let Some(placed) = slots::check(capacity, shape, slots, leeway) {
                return Ok(Some(placed));
            }
            self.plan.stats.replaced += 1;
        }
        let Some(workers) = request.workers else {
            let spec = self.view.state.next_spec(job);
            // What it took beyond its fewest workers would be taken back at once.
            let yields = self.limits.lends
                && spec.borrow == Some(true)
                && job.is_pending()
                && self.view.state.pending.len() > 1;
            let most = most_workers(
                spec,
                if yields {
                    0
                } else {
                    self.queues.headroom(spec)
                },
            );
            return Ok(largest_of(capacity, shape, most, leeway, checks));
        };
        let groups = shape.groups.iter();
        let bounds = groups.map(|group| group.min_workers..=group.max_workers);
        let is_within = bounds.len() == workers.len()
            && bounds.zip(workers).all(|(bounds, n)| bounds.contains(n));
        if !is_within {
            return Err(Refused);
        }
        Ok(place(capacity, shape, workers, leeway, checks))
    }

    /// Adds a bundle with one start. False if no port is left after all.
    fn emit(&mut self, job: &Job, placed: &Placed, leeway: Leeway, why: &str) -> bool {
        let Some(start) = self.start(job, placed, why) else {
            return false;
        };
        self.take(job, &placed.tasks, leeway);
        self.plan.stats.backfilled += usize::from(!self.promises.is_empty());
        self.push(Bundle {
            evictions: Vec::new(),
            starts: vec![start],
        });
        true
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

    fn because(&self, job: &Job, placed: &Placed, why: &str) -> String {
        let groups = &self.view.state.next_spec(job).groups;
        let mut because = reason::because(&self.capacity, groups, placed);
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

    pub(crate) fn wait(&mut self, job: JobId, reason: WaitReason) {
        if self.limits.explain && self.plan.waiting.len() < MAX_WAITING {
            // The first one is why it did not start; what is found later stands behind it.
            self.plan.waiting.entry(job).or_insert(reason);
        }
    }

    pub(crate) fn push(&mut self, bundle: Bundle) {
        for job in bundle
            .starts
            .iter()
            .filter_map(|start| self.view.state.job(start.job))
        {
            self.queues.count_start(&self.view.state, job);
        }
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

/// Nodes that could not start the job's newest attempts, for a cause that is theirs.
fn failed_on(job: &Job) -> Vec<NodeId> {
    let newest = job.past.iter().rev();
    let failed = newest.take_while(|past| matches!(past.end, AttemptEnd::NotStarted { .. }));
    failed.flat_map(|past| past.nodes.iter().copied()).collect()
}

fn last_end(job: &Job) -> &'static str {
    match job.past.last().map(|past| &past.end) {
        Some(AttemptEnd::Failed { .. }) => "a failure",
        Some(AttemptEnd::NodeLost { .. }) => "the loss of a node",
        Some(AttemptEnd::NotStarted { .. }) => "a node that could not start it",
        _ => "its last attempt",
    }
}
