//! Chooses the nodes that build environments.
//!
//! A job is placed only on nodes that have its environment, so it holds and preempts nothing for a build. The round is
//! planned again as if all nodes had it. The nodes that would then start the job, or are next in line for it, build.
//! That plan reuses the proposal without its scorer, so the policy sees nothing of it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::{BuildPhase, EnvironmentRecord, Job, JobStart, PendingKey, State};
use berth_types::builds::BuildUpdate;
use berth_types::{EnvironmentId, JobId, JobSpec, NodeId};

use crate::backfill::release::RuntimeSource;
use crate::capacity::ClusterCapacity;
use crate::capacity::shape::GpuMatch;
use crate::resize::lend::can_grow;
use crate::round::SchedulingRound;
use crate::{
    BackfillReservation, CapacityCache, ClusterSnapshot, MAX_WAIT_REASONS, Plan, PlanLimits,
    Planner, Proposal, RemainingJobs, WaitCode, WaitReason,
};

/// How many blocked requests get builds before their turn. More would push one another out of the nodes' stores.
const MAX_EARLY_REQUESTS: usize = 8;
const MAX_NAMED_NODES: usize = 4;

/// The nodes that lack an environment, each with a job that wants it there.
type WantedNodes = BTreeMap<NodeId, JobId>;

impl Planner {
    /// Adds to `plan` the builds that jobs wait for, and corrects those jobs' wait reasons.
    pub fn plan_builds(
        &mut self,
        view: &ClusterSnapshot,
        proposal: &Proposal,
        limits: &PlanLimits,
        plan: &mut Plan,
    ) {
        let state = &view.state;
        if state.environments.is_empty() || state.alarm.is_some() {
            self.build_cache = None;
            return;
        }
        // Builds take far longer than the interval between a large cluster's full passes.
        if self.skipped.lending && self.skipped.full_pass_until_ms.is_some() {
            return;
        }
        add_resets(view, plan);
        if !self.may_need_builds(view, proposal) {
            return;
        }
        let proposal = Proposal {
            remaining: RemainingJobs::InQueueOrder,
            scorer: None,
            ..proposal.clone()
        };
        let cache = self
            .build_cache
            .get_or_insert_with(CapacityCache::assuming_builds);
        let mut index = std::mem::take(&mut self.index);
        let mut round = SchedulingRound::new(view, limits, cache, &mut index);
        round.schedule(&proposal, self.skipped);
        round.reserve_deferred();
        let early = round.early_placements();
        let ideal = round.finish();
        self.index = index;
        plan.stats.node_checks += ideal.stats.node_checks;

        let wanted = wanted_nodes(state, plan, &ideal, &early);
        if limits.explain {
            explain_waits(state, &ideal, &wanted, plan);
        }
        for (id, nodes) in wanted {
            // On a busy cluster the wanted nodes change faster than builds end, so all running builds count.
            let running = state.environments[&id]
                .nodes_in(BuildPhase::Building)
                .count();
            let count = nodes.len().saturating_sub(running);
            let allowed = nodes.into_iter().filter(|(node, job)| {
                state.may_start_build(state.next_spec(&state.jobs[job]), *node)
            });
            for (node, job) in allowed.take(count) {
                plan.builds.push(BuildUpdate::Start { node, job });
            }
        }
    }

    /// True if a job that may start, grow or move lacks its environment on a node that suits it.
    fn may_need_builds(&mut self, view: &ClusterSnapshot, proposal: &Proposal) -> bool {
        let state = &view.state;
        let mut ids = Vec::from_iter(state.next_specs.keys().copied());
        let growing = state.resizable.iter().filter(|id| {
            state
                .job(**id)
                .is_some_and(|job| job.lacks_workers() || can_grow(job))
        });
        ids.extend(growing);
        for bundle in &proposal.bundles {
            ids.extend(bundle.actions.iter().map(|action| action.job()));
        }
        if state.index.nodes.evicting > 0 {
            for node in state.nodes.values().filter(|node| node.drain.is_some()) {
                ids.extend(node.jobs.keys());
            }
        }
        // A deadline moves a job between spot and other nodes.
        if !view.pools.is_empty() {
            self.index.sync(state, view.now_ms);
            ids.extend(self.index.deadlines(state).iter().map(|(_, id)| *id));
        }

        let jobs = ids.into_iter().filter_map(|id| state.job(id));
        let pending = state.request_groups.keys().map(|request| request.spec());
        let mut specs = pending.chain(jobs.map(|job| &job.spec));
        let capacity = self.cache.take(state);
        let is_needed = specs.any(|spec| has_unbuilt_class(&capacity, spec));
        self.cache.put_back(capacity);
        is_needed
    }
}

fn has_unbuilt_class(capacity: &ClusterCapacity, spec: &JobSpec) -> bool {
    let Some(id) = spec.environment_id() else {
        return false;
    };
    capacity.classes.iter().any(|class| {
        let mut groups = spec.groups.iter();
        !class.has_environment(id)
            && groups.any(|group| GpuMatch::for_node(group, &class.spec) != GpuMatch::No)
    })
}

impl SchedulingRound<'_> {
    /// Finds the soonest placements of the first blocked jobs that have too few builds, or have waited too long.
    /// Without its environment a gang gets no reservation, and might never see enough free nodes.
    fn early_placements(&mut self) -> Vec<BackfillReservation> {
        let view = self.view;
        let state = &view.state;
        let mut heads = BTreeSet::<&PendingKey>::new();
        for (request, jobs) in &state.request_groups {
            if request.spec().environment_id().is_some() {
                heads.extend(jobs.get_min());
            }
        }
        let mut placements = Vec::new();
        let mut examined = 0;
        for job in heads.into_iter().filter_map(|key| state.job(key.job)) {
            let (Some(record), Some(shape)) =
                (state.environment_of(job), self.contending_shape(job))
            else {
                continue;
            };
            let ready = record.nodes_in(BuildPhase::Ready);
            let usable = ready
                .filter(|node| self.capacity.can_host(self.shapes.get(shape), *node))
                .count();
            if let Some(soonest) = self.earliest_start(job, shape, RuntimeSource::Expected)
                && (usable < soonest.nodes.len() || state.is_overdue(job, view.now_ms))
            {
                placements.push(soonest);
            }
            examined += 1;
            if examined == MAX_EARLY_REQUESTS {
                break;
            }
        }
        placements
    }
}

fn add_resets(view: &ClusterSnapshot, plan: &mut Plan) {
    for (&environment, record) in &view.state.environments {
        for (&node, build) in &record.builds {
            let is_due = match build.phase {
                BuildPhase::Building => view.state.nodes[&node].lost,
                BuildPhase::Paused => build.is_pause_over(view.now_ms),
                BuildPhase::Ready | BuildPhase::Missing => false,
            };
            if is_due {
                plan.builds.push(BuildUpdate::Reset { node, environment });
            }
        }
    }
}

fn starts_of(plan: &Plan) -> impl Iterator<Item = &JobStart> {
    plan.bundles.iter().flat_map(|bundle| &bundle.starts)
}

fn wanted_nodes(
    state: &State,
    real: &Plan,
    ideal: &Plan,
    early: &[BackfillReservation],
) -> BTreeMap<EnvironmentId, WantedNodes> {
    let real_sizes =
        BTreeMap::from_iter(starts_of(real).map(|start| (start.job, start.placements.len())));
    let reservations = ideal
        .reservation
        .iter()
        .chain(&ideal.other_reservations)
        .chain(early);
    let reserved = reservations.map(|reservation| (reservation.job, &reservation.placements));
    let started = starts_of(ideal).map(|start| (start.job, &start.placements));

    let mut wanted = BTreeMap::<EnvironmentId, WantedNodes>::new();
    let mut unserved = BTreeSet::new();
    for (job, tasks) in started.chain(reserved) {
        let Some(id) = state.jobs[&job].spec.environment_id() else {
            continue;
        };
        if real_sizes.get(&job).is_none_or(|size| *size < tasks.len()) {
            unserved.insert(id);
        }
        for task in tasks {
            if !state.nodes[&task.node].has_environment(id) {
                wanted
                    .entry(id)
                    .or_default()
                    .entry(task.node)
                    .or_insert(job);
            }
        }
    }
    // Another node is not worth a build if all jobs start anyway.
    wanted.retain(|id, _| unserved.contains(id));
    wanted
}

/// The real round takes a missing environment for a missing node, so the reasons come from the `ideal` one.
fn explain_waits(
    state: &State,
    ideal: &Plan,
    wanted: &BTreeMap<EnvironmentId, WantedNodes>,
    plan: &mut Plan,
) {
    let started = BTreeSet::from_iter(starts_of(plan).map(|start| start.job));
    let could_start = BTreeSet::from_iter(starts_of(ideal).map(|start| start.job));
    let mut by_environment = BTreeMap::new();
    for id in could_start.iter().chain(ideal.wait_reasons.keys()) {
        let job = &state.jobs[id];
        let Some(record) = state.environment_of(job) else {
            continue;
        };
        let has_room =
            plan.wait_reasons.len() < MAX_WAIT_REASONS || plan.wait_reasons.contains_key(id);
        if started.contains(id) || !job.is_pending() || !has_room {
            continue;
        }
        let wanted = job.spec.environment_id().and_then(|id| wanted.get(&id));
        let for_build = by_environment
            .entry(job.spec.environment_id())
            .or_insert_with(|| build_reason(state, record, wanted));
        let reason = match ideal.wait_reasons.get(id) {
            Some(reason) if !is_due_to_build(reason.code, record) => Some(reason.clone()),
            _ => for_build.clone(),
        };
        if let Some(reason) = reason {
            plan.wait_reasons.insert(*id, reason);
        }
    }
}

fn is_due_to_build(code: WaitCode, record: &EnvironmentRecord) -> bool {
    match code {
        WaitCode::ReqNodeNotAvail => record.has_node_in(BuildPhase::Paused),
        WaitCode::Resources | WaitCode::Priority => {
            !record.has_node_in(BuildPhase::Ready) && record.has_node_in(BuildPhase::Building)
        }
        _ => false,
    }
}

/// `None` if all builds so far have succeeded, and no other is wanted.
fn build_reason(
    state: &State,
    record: &EnvironmentRecord,
    wanted: Option<&WantedNodes>,
) -> Option<WaitReason> {
    let building = record.nodes_in(BuildPhase::Building);
    let names = Vec::from_iter(building.filter_map(|node| state.name_of_node(node)));
    let text = if names.len() > MAX_NAMED_NODES {
        format!("its environment is being built on {} nodes", names.len())
    } else if !names.is_empty() {
        format!("its environment is being built on {}", names.join(", "))
    } else if let Some(node) = record.nodes_in(BuildPhase::Paused).next() {
        let name = state.name_of_node(node).unwrap_or_default();
        format!(
            "{name} will build its environment again: {}",
            record.builds[&node].error
        )
    } else if wanted.is_none() && record.has_node_in(BuildPhase::Ready) {
        return None;
    } else {
        "waits for a node to build its environment".to_owned()
    };
    Some(WaitReason {
        remedy: Some("the end of the build, whose output `berth logs` shows".into()),
        ..WaitReason::new(WaitCode::Setup, text)
    })
}

/// Returns the job as if every node had its environment.
pub(crate) fn without_environment(job: &Job) -> Cow<'_, Job> {
    if job.spec.environment_id().is_none() {
        return Cow::Borrowed(job);
    }
    let mut job = job.clone();
    for group in &mut Arc::make_mut(&mut job.spec).groups {
        group.needs.environment_id = None;
    }
    Cow::Owned(job)
}
