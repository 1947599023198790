//! A job waits while it would pass a limit of its teams or QOS.
//!
//! Smaller jobs could take each GPU that such a limit frees. So the first job that waits for a limit claims it against the jobs
//! behind it: at once against lower priorities, and against all once it has waited for its queue's maximum delay.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::teams::{Allocated, Excess, Scope};
use berth_state::{Job, State};
use berth_types::{JobId, MILLI, Resource, TaskPlacement, TeamId};

use super::models::UsableModels;
use crate::capacity::Leeway;
use crate::capacity::shape::ShapeId;
use crate::explain::reason::{WaitCode, WaitReason};
use crate::index::Length;
use crate::round::{Round, StartRequest};

/// What a round has found out about the limits and quotas of teams.
#[derive(Default)]
pub(crate) struct TeamMemo<'a> {
    models: BTreeMap<ShapeId, UsableModels<'a>>,
    /// By limit: the first job that waits for it, and the first that has waited long.
    claims: BTreeMap<(Scope, Resource<'a>), (&'a Job, Option<&'a Job>)>,
    /// The last job that a limit has kept waiting, if the rest of its line must wait too.
    pub(crate) blocked_line: Option<JobId>,
    /// Requests by queue, QOS and team for which nobody could be preempted. Without a team, for all that have no quota left.
    pub(crate) without_victims: BTreeSet<(ShapeId, &'a str, &'a str, Option<TeamId>)>,
    /// The same at a limit.
    pub(super) stuck: BTreeSet<(ShapeId, &'a str, &'a str, TeamId, Scope)>,
    /// Jobs of preemptible classes, and jobs beyond their team's quota: the cheapest to stop first, found when first needed.
    pub(super) preemptible: Option<Vec<&'a Job>>,
    pub(super) borrowers: Option<Vec<&'a Job>>,
}

pub(crate) fn reason(state: &State, excess: &Excess<'_>) -> WaitReason {
    WaitReason::new(WaitCode::Team(excess.code()), excess.text(state))
}

impl<'a> Round<'a> {
    pub(crate) fn usable_models(&mut self, shape: ShapeId) -> UsableModels<'a> {
        let state = &self.view.state;
        if !state.teams.is_active() {
            return UsableModels::default();
        }
        let known = self.team_memo.models.entry(shape);
        known
            .or_insert_with(|| UsableModels::of(state, &self.capacity, self.shapes.get(shape)))
            .clone()
    }

    /// A job's shape without the models whose limits it would pass, or one of those limits if it cannot do without them.
    pub(crate) fn within_model_limits(
        &mut self,
        job: &Job,
        shape: ShapeId,
    ) -> Result<ShapeId, Excess<'a>> {
        if self.view.state.teams.tree.models.is_empty() {
            return Ok(shape);
        }
        let usable = self.usable_models(shape).all;
        let Some(teams) = self.queues.teams.as_ref().filter(|_| !usable.is_empty()) else {
            return Ok(shape);
        };
        let (full, mut limits) =
            teams.full_models(job, &usable, self.shapes.get(shape).least_milligpu());
        let Some(limit) = limits.pop() else {
            return Ok(shape);
        };
        let narrowed = self
            .shapes
            .without_models(shape, full, &self.capacity.classes);
        self.memos.resize_with(self.shapes.len(), Default::default);
        self.fits_when_empty(narrowed)
            .then_some(narrowed)
            .ok_or(limit)
    }

    /// What a job needs at the least size of its shape.
    pub(crate) fn least_of(&self, job: &Job, shape: ShapeId) -> Allocated {
        let (state, shape) = (&self.view.state, self.shapes.get(shape));
        let workers = shape
            .groups
            .iter()
            .map(|group| shape.size.unwrap_or(group.min_workers));
        Allocated::requested(state, state.next_spec(job), workers)
    }

    /// The limit that keeps a job from starting anywhere.
    pub(crate) fn team_excess(&mut self, job: &Job, shape: ShapeId) -> Option<Excess<'a>> {
        let excess = self
            .queues
            .teams
            .as_ref()?
            .room
            .excess(job, &self.least_of(job, shape));
        excess.or_else(|| self.within_model_limits(job, shape).err())
    }

    /// True if a limit keeps all jobs of this one's line from starting.
    pub(crate) fn is_line_at_team_limit(&self, job: &Job) -> bool {
        let excess = self
            .queues
            .teams
            .as_ref()
            .and_then(|teams| teams.least_excess(job));
        excess.is_some_and(|excess| {
            !matches!(
                excess,
                Excess::Budget {
                    left_gpu_ms: Some(_),
                    ..
                }
            )
        })
    }

    /// True if a limit has decided about a job: it waits, or others are preempted for it.
    pub(crate) fn meets_team_limit(&mut self, job: &'a Job, shape: ShapeId) -> bool {
        let is_told = self.tells_why() || job.spec.start_now;
        let Some(excess) = self.team_excess(job, shape) else {
            let Some((first, scope)) = self.claimant_before(job, shape) else {
                return false;
            };
            self.team_memo.blocked_line = Some(job.id);
            if is_told {
                let (first, whose) = (first.label(), scope.text(&self.view.state));
                let text =
                    format!("it could delay job {first}, which waits for the limit of {whose}");
                self.turn_away(job, WaitReason::new(WaitCode::Priority, text));
            }
            return true;
        };
        let mut holds_for_line = self.shapes.get(shape).size.is_none();
        match &excess {
            Excess::Shared {
                scope,
                resource,
                limit,
                wanted,
                ..
            } if wanted <= limit => {
                if *resource == Resource::Nodes && self.start_on_counted_nodes(job, shape, scope)
                    || self.reclaim_within_team_limit(job, shape, scope, *resource)
                {
                    return true;
                }
                self.claim(job, shape, (scope.clone(), *resource));
            }
            Excess::Budget {
                budget,
                left_gpu_ms,
                ..
            } => {
                let least_gpu_ms = match budget.is_strict && job.replica.is_none() {
                    true => job
                        .spec
                        .min_milligpu()
                        .saturating_mul(job.spec.time_limit_ms)
                        .div_ceil(MILLI.into()),
                    false => 1,
                };
                let renews_ms = Some(budget.period.around(self.view.now_ms).end)
                    .filter(|ms| *ms < u64::MAX && (1..=budget.gpu_ms).contains(&least_gpu_ms));
                self.plan.wake_ms = self.plan.wake_ms.into_iter().chain(renews_ms).min();
                holds_for_line &= left_gpu_ms.is_none_or(|left| {
                    let shortest_ms =
                        (self.index).shortest_ms(&self.view.state, job, Length::TimeLimit);
                    shortest_ms.is_none_or(|ms| {
                        ms.saturating_mul(job.spec.min_milligpu()) / u64::from(MILLI) > left
                    })
                });
            }
            Excess::Shared { .. } | Excess::Job { .. } => {}
        }
        self.team_memo.blocked_line = holds_for_line.then_some(job.id);
        if is_told {
            self.turn_away(job, reason(&self.view.state, &excess));
        }
        true
    }

    /// A job at a limit of nodes may still share those that count already.
    fn start_on_counted_nodes(&mut self, job: &'a Job, shape: ShapeId, scope: &Scope) -> bool {
        let mut wanted = self.least_of(job, shape);
        wanted.nodes = 0;
        let Some(teams) = self
            .queues
            .teams
            .as_ref()
            .filter(|teams| teams.room.excess(job, &wanted).is_none())
        else {
            return false;
        };
        if self.memos[shape.index()].failed.contains(&Leeway::ALL)
            || self.claimant_before(job, shape).is_some()
        {
            return false;
        }
        let counted = &teams.room.held(scope).hosts;
        let nodes = self.capacity.seats.iter().map(|seat| seat.id);
        let others = Vec::from_iter(nodes.filter(|node| !counted.contains_key(node)));
        self.checks += others.len() as u64;
        self.start_avoiding(job, shape, &others) || self.start_avoiding(job, shape, &[])
    }

    fn claim(&mut self, job: &'a Job, shape: ShapeId, limit: (Scope, Resource<'a>)) {
        let is_settled =
            (self.team_memo.claims.get(&limit)).is_some_and(|(_, overdue)| overdue.is_some());
        if is_settled
            || job.spec.start_now
            || !self.fits_when_empty(shape)
            || self.is_shut_out(job, shape)
        {
            return;
        }
        let overdue = self.has_waited_max_delay(job).then_some(job);
        self.team_memo.claims.entry(limit).or_insert((job, None)).1 = overdue;
    }

    /// A job that has claimed a limit which this one would take from.
    fn claimant_before(&self, job: &Job, shape: ShapeId) -> Option<(&'a Job, Scope)> {
        let (state, claims) = (&self.view.state, &self.team_memo.claims);
        let wanted = (!claims.is_empty()).then(|| self.least_of(job, shape))?;
        let outranks = |first: &&Job| match state.lane_of(&first.spec) == state.lane_of(&job.spec) {
            true => first.spec.priority > job.spec.priority,
            false => state.class_of(&first.spec) > state.class_of(&job.spec),
        };
        state.scopes(&job.spec).find_map(|(scope, limits)| {
            let mut needed =
                Resource::each(limits).filter(|(resource, _)| wanted.get(*resource) > 0);
            let first = needed.find_map(|(resource, _)| {
                let (first, overdue) = claims.get(&(scope.clone(), resource))?;
                Some(*first)
                    .filter(outranks)
                    .or(overdue.filter(|_| job.replica.is_none()))
            });
            Some((first?, scope))
        })
    }

    /// True if the limits of a job's teams and QOS allow these placements.
    pub(crate) fn team_allows(&self, job: &Job, tasks: &[TaskPlacement]) -> bool {
        self.queues.teams.as_ref().is_none_or(|teams| {
            let wanted = Allocated::placed(teams.state, &job.spec, tasks);
            teams.room.excess(job, &wanted).is_none()
        })
    }

    /// True if they allow so many workers by group, on whichever GPUs suit.
    fn team_allows_workers(&mut self, job: &Job, shape: ShapeId, workers: &[u32]) -> bool {
        let (usable, state) = (self.usable_models(shape).all, &self.view.state);
        let mut wanted = Allocated::requested(state, state.next_spec(job), workers.iter().copied());
        (wanted.models).extend(
            usable
                .into_iter()
                .map(|model| (model.to_owned(), wanted.milligpu)),
        );
        (self.queues.teams.as_ref()).is_none_or(|teams| teams.room.excess(job, &wanted).is_none())
    }

    /// Policies know nothing of these limits. If they ask for too much, the largest size within the limits will do.
    pub(crate) fn within_team_limits<'w>(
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

    /// The most workers by group, up to these, that the limits allow. Never fewer than the job needs.
    pub(crate) fn most_within_team_limits(
        &mut self,
        job: &Job,
        shape: ShapeId,
        most: Vec<u32>,
    ) -> Vec<u32> {
        let groups = self.shapes.get(shape).groups.iter().zip(&most);
        let extra = groups
            .clone()
            .map(|(group, most)| most.saturating_sub(group.min_workers));
        let Some(mut high) = extra
            .max()
            .filter(|extra| *extra > 0 && self.queues.teams.is_some())
        else {
            return most;
        };
        let with = |extra: u32| {
            Vec::from_iter(
                groups
                    .clone()
                    .map(|(group, most)| group.min_workers.saturating_add(extra).min(*most)),
            )
        };
        let mut low = 0;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            match self.team_allows_workers(job, shape, &with(middle)) {
                true => low = middle,
                false => high = middle - 1,
            }
        }
        with(low)
    }
}
