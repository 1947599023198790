//! Enforces team and QOS limits: restricts a job's size and GPU models to them, and keeps it waiting while even its
//! minimum would exceed one.
//!
//! Smaller jobs could take each GPU that becomes free under such a limit. So the first job that waits for a limit
//! claims it against later jobs: at once against lower priorities, and against all once it has waited for its queue's
//! maximum delay.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::teams::{LimitExcess, LimitScope, ResourceTotals};
use berth_state::{Job, State};
use berth_types::{GpuBudget, JobId, MILLI, TaskPlacement, TeamId, TrackedResource};

use super::models::UsableModels;
use crate::capacity::BackfillMask;
use crate::capacity::shape::ShapeId;
use crate::explain::reason::{WaitCode, WaitReason};
use crate::index::RuntimeMeasure;
use crate::round::{SchedulingRound, StartRequest};

/// The jobs that have claimed a limit.
struct LimitClaim<'a> {
    /// The first job that waits for the limit.
    first: &'a Job,
    /// The first job that has waited for its maximum delay.
    overdue: Option<&'a Job>,
}

/// Results about team limits and quotas, memoised for the round.
#[derive(Default)]
pub(crate) struct TeamMemo<'a> {
    models: BTreeMap<ShapeId, UsableModels<'a>>,
    claims: BTreeMap<(LimitScope, TrackedResource<'a>), LimitClaim<'a>>,
    /// The last job that a limit blocked, if the rest of its request group is blocked too.
    pub(crate) blocked_group_head: Option<JobId>,
    /// The (shape, queue, QOS, team) keys for which no victims were found. A team of `None` stands for all teams
    /// without quota left.
    pub(crate) without_victims: BTreeSet<(ShapeId, &'a str, &'a str, Option<TeamId>)>,
    /// The (shape, queue, QOS, team, limit scope) keys for which preemption at a limit was already tried.
    pub(super) tried_at_limit: BTreeSet<(ShapeId, &'a str, &'a str, TeamId, LimitScope)>,
    /// Jobs of preemptible classes, cheapest to evict first. Computed on first use.
    pub(super) preemptible: Option<Vec<&'a Job>>,
    /// Jobs beyond their team's quota, cheapest to evict first. Computed on first use.
    pub(super) over_quota_jobs: Option<Vec<&'a Job>>,
}

pub(crate) fn limit_wait_reason(state: &State, violation: &LimitExcess<'_>) -> WaitReason {
    WaitReason::new(WaitCode::Team(violation.code()), violation.text(state))
}

impl<'a> SchedulingRound<'a> {
    pub(crate) fn usable_models(&mut self, shape: ShapeId) -> UsableModels<'a> {
        let state = &self.view.state;
        if !state.teams.is_active() {
            return UsableModels::default();
        }
        let entry = self.team_memo.models.entry(shape);
        entry
            .or_insert_with(|| {
                UsableModels::from_shape(state, &self.capacity, self.shapes.get(shape))
            })
            .clone()
    }

    /// Removes the GPU models whose limits the job would exceed from its shape. Fails with one such limit if the job
    /// cannot run without them.
    pub(crate) fn within_model_limits(
        &mut self,
        job: &Job,
        shape: ShapeId,
    ) -> Result<ShapeId, LimitExcess<'a>> {
        if self.view.state.teams.tree.models.is_empty() {
            return Ok(shape);
        }
        let usable = self.usable_models(shape).names;
        let Some(teams) = &self.queues.teams else {
            return Ok(shape);
        };
        let (exhausted, mut limits) =
            teams.exhausted_models(job, &usable, self.shapes.get(shape).min_milligpu());
        let Some(limit) = limits.pop() else {
            return Ok(shape);
        };
        let narrowed = self
            .shapes
            .without_models(shape, exhausted, &self.capacity.classes);
        self.memos.resize_with(self.shapes.len(), Default::default);
        if !self.fits_when_empty(narrowed) {
            return Err(limit);
        }
        Ok(narrowed)
    }

    /// Returns a job's allocation at the minimum size of its shape.
    pub(crate) fn min_allocation(&self, job: &Job, shape: ShapeId) -> ResourceTotals {
        let state = &self.view.state;
        let shape = self.shapes.get(shape);
        let workers = shape
            .groups
            .iter()
            .map(|group| shape.fixed_size.unwrap_or(group.min_workers));
        ResourceTotals::requested(state, state.next_spec(job), workers)
    }

    /// Returns the limit that keeps a job from starting anywhere, if any.
    pub(crate) fn team_violation(&mut self, job: &Job, shape: ShapeId) -> Option<LimitExcess<'a>> {
        let headroom = &self.queues.teams.as_ref()?.headroom;
        let violation = headroom.excess(job, &self.min_allocation(job, shape));
        violation.or_else(|| self.within_model_limits(job, shape).err())
    }

    /// True if a limit blocks every job of this job's request group.
    pub(crate) fn is_group_at_team_limit(&self, job: &Job) -> bool {
        let teams = self.queues.teams.as_ref();
        match teams.and_then(|teams| teams.violation_at_min_size(job)) {
            // A shorter job of the group may fit into what is left of a budget.
            Some(LimitExcess::Budget { left_gpu_ms, .. }) => left_gpu_ms.is_none(),
            violation => violation.is_some(),
        }
    }

    /// If a limit blocks the job, makes it wait or frees enough of the limit to start it. Returns false if no limit
    /// applies.
    pub(crate) fn wait_or_reclaim_at_team_limit(&mut self, job: &'a Job, shape: ShapeId) -> bool {
        let needs_reason = self.wants_wait_reason() || job.spec.start_now;
        let Some(violation) = self.team_violation(job, shape) else {
            let Some((claimant, scope)) = self.earlier_claimant(job, shape) else {
                return false;
            };
            self.team_memo.blocked_group_head = Some(job.id);
            if needs_reason {
                let claimant = claimant.label();
                let owner = scope.text(&self.view.state);
                let text =
                    format!("it could delay job {claimant}, which waits for the limit of {owner}");
                self.wait_or_reject(job, WaitReason::new(WaitCode::Priority, text));
            }
            return true;
        };

        // If this job must keep a fixed size, others of its request group may still fit with fewer workers.
        let mut blocks_group = self.shapes.get(shape).fixed_size.is_none();
        match &violation {
            LimitExcess::Shared {
                scope,
                resource,
                limit,
                requested,
                ..
            } if requested <= limit => {
                let started = *resource == TrackedResource::Nodes
                    && self.start_on_counted_nodes(job, shape, scope);
                if started || self.reclaim_within_team_limit(job, shape, scope, *resource) {
                    return true;
                }
                self.claim_limit(job, shape, (scope.clone(), *resource));
            }
            LimitExcess::Budget {
                budget,
                left_gpu_ms,
                ..
            } => {
                self.wake_for_budget_renewal(job, budget);
                blocks_group &= left_gpu_ms.is_none_or(|left| self.group_exceeds_budget(job, left));
            }
            // The job exceeds the limit on its own, so neither preempting nor claiming would help.
            LimitExcess::Shared { .. } | LimitExcess::Job { .. } => {}
        }
        self.team_memo.blocked_group_head = blocks_group.then_some(job.id);
        if needs_reason {
            self.wait_or_reject(job, limit_wait_reason(&self.view.state, &violation));
        }
        true
    }

    /// Asks for a round when the budget renews, provided that a full budget would let the job start.
    fn wake_for_budget_renewal(&mut self, job: &Job, budget: &GpuBudget) {
        // A strict budget must cover the job's whole time limit, so it never admits a job without one (0). Any other
        // budget only needs to have something left.
        let min_gpu_ms = if budget.is_strict && job.kind().runs_to_completion() {
            job.spec
                .min_milligpu()
                .saturating_mul(job.spec.time_limit_ms)
                .div_ceil(MILLI.into())
        } else {
            1
        };
        let renews_ms = budget.period.containing(self.view.now_ms).end;
        if renews_ms < u64::MAX && (1..=budget.gpu_ms).contains(&min_gpu_ms) {
            self.request_round_by(renews_ms);
        }
    }

    /// True if even the shortest time limit in a job's request group would cost more than `left_gpu_ms`.
    fn group_exceeds_budget(&self, job: &Job, left_gpu_ms: u64) -> bool {
        let gpu_ms = |ms: u64| ms.saturating_mul(job.spec.min_milligpu()) / u64::from(MILLI);
        self.index
            .shortest_ms(&self.view.state, job, RuntimeMeasure::TimeLimit)
            .is_none_or(|ms| gpu_ms(ms) > left_gpu_ms)
    }

    /// Tries to start a job that is at a node-count limit, preferably on the nodes that already count towards it.
    fn start_on_counted_nodes(&mut self, job: &'a Job, shape: ShapeId, scope: &LimitScope) -> bool {
        let mut requested = self.min_allocation(job, shape);
        // Check all other limits here. The node count is checked once the placement is known.
        requested.nodes = 0;
        let Some(teams) = &self.queues.teams else {
            return false;
        };
        let failed_masks = &self.memos[shape.index()].failed_masks;
        if teams.headroom.excess(job, &requested).is_some()
            || failed_masks.contains(&BackfillMask::ALL)
            || self.earlier_claimant(job, shape).is_some()
        {
            return false;
        }
        let counted = &teams.headroom.allocated(scope).workers_by_node;
        let nodes = self.capacity.nodes.iter().map(|node| node.id);
        let others = Vec::from_iter(nodes.filter(|node| !counted.contains_key(node)));
        self.checks += others.len() as u64;
        self.start_avoiding(job, shape, &others) || self.start_avoiding(job, shape, &[])
    }

    /// Claims a limit against later jobs, unless the job will not wait or could not start even below the limit.
    fn claim_limit(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        limit: (LimitScope, TrackedResource<'a>),
    ) {
        let existing = self.team_memo.claims.get(&limit);
        let first = existing.map_or(job, |claim| claim.first);
        if existing.is_some_and(|claim| claim.overdue.is_some())
            || job.spec.start_now
            || !self.fits_when_empty(shape)
            || self.is_blocked_by_reservations(job, shape)
        {
            return;
        }
        let overdue = self.has_waited_max_delay(job).then_some(job);
        self.team_memo
            .claims
            .insert(limit, LimitClaim { first, overdue });
    }

    /// Returns a job that has claimed a limit which `job` would use, and the limit's scope.
    fn earlier_claimant(&self, job: &Job, shape: ShapeId) -> Option<(&'a Job, LimitScope)> {
        let state = &self.view.state;
        let claims = &self.team_memo.claims;
        if claims.is_empty() {
            return None;
        }
        let requested = self.min_allocation(job, shape);
        let outranks = |first: &Job| {
            if state.team_queue_of(&first.spec) == state.team_queue_of(&job.spec) {
                first.spec.priority > job.spec.priority
            } else {
                state.priority_class(&first.spec) > state.priority_class(&job.spec)
            }
        };
        for (scope, limits) in state.limit_scopes(&job.spec) {
            for (resource, _) in TrackedResource::entries(limits) {
                if requested.get(resource) > 0
                    && let Some(claim) = claims.get(&(scope.clone(), resource))
                {
                    if outranks(claim.first) {
                        return Some((claim.first, scope));
                    }
                    if let Some(overdue) = claim.overdue
                        && !job.kind().goes_before_equals()
                    {
                        return Some((overdue, scope));
                    }
                }
            }
        }
        None
    }

    /// True if the limits of a job's teams and QOS allow these placements.
    pub(crate) fn team_allows(&self, job: &Job, tasks: &[TaskPlacement]) -> bool {
        self.queues.teams.as_ref().is_none_or(|teams| {
            let requested = ResourceTotals::placed(teams.state, &job.spec, tasks);
            teams.headroom.excess(job, &requested).is_none()
        })
    }

    /// True if the team and QOS limits allow `workers` per group on every matching GPU model.
    fn team_allows_workers(&mut self, job: &Job, shape: ShapeId, workers: &[u32]) -> bool {
        let usable = self.usable_models(shape).names;
        let state = &self.view.state;
        let mut requested =
            ResourceTotals::requested(state, state.next_spec(job), workers.iter().copied());
        let milligpu = requested.milligpu;
        for model in usable {
            requested.models.insert(model.to_owned(), milligpu);
        }
        self.queues
            .teams
            .as_ref()
            .is_none_or(|teams| teams.headroom.excess(job, &requested).is_none())
    }

    /// Drops a size or slots that exceed team limits, which policies are unaware of, so that the largest allowed size
    /// is used.
    pub(crate) fn cap_to_team_limits<'w>(
        &mut self,
        job: &Job,
        shape: ShapeId,
        mut request: StartRequest<'w>,
    ) -> StartRequest<'w> {
        if self.queues.teams.is_some() {
            request.slots.take_if(|slots| !self.team_allows(job, slots));
            request
                .workers
                .take_if(|workers| !self.team_allows_workers(job, shape, workers));
        }
        request
    }

    /// Reduces `max_sizes` until the limits allow it, but never below the job's minimum.
    pub(crate) fn max_sizes_for_team(
        &mut self,
        job: &Job,
        shape: ShapeId,
        max_sizes: Vec<u32>,
    ) -> Vec<u32> {
        let groups = self.shapes.get(shape).groups.iter().zip(&max_sizes);
        let max_extra = groups
            .clone()
            .map(|(group, max)| max.saturating_sub(group.min_workers))
            .max()
            .unwrap_or(0);
        if max_extra == 0 || self.queues.teams.is_none() {
            return max_sizes;
        }
        let sizes_with = |extra: u32| -> Vec<u32> {
            groups
                .clone()
                .map(|(group, max)| group.min_workers.saturating_add(extra).min(*max))
                .collect()
        };

        // Binary search for the most extra workers per group that the limits allow.
        let mut low = 0;
        let mut high = max_extra;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            if self.team_allows_workers(job, shape, &sizes_with(middle)) {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        sizes_with(low)
    }
}
