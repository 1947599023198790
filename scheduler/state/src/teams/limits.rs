//! Checks requests against the limits of teams and QOS, for both the planner and `apply`.

use std::collections::BTreeMap;

use berth_types::{
    GpuBudget, JobSpec, MILLI, Qos, ResourceAmounts, TeamId, TrackedResource, UsageLimits,
};
use serde::{Deserialize, Serialize};

use super::{ResourceTotals, TeamNode};
use crate::{Job, JobKind, State};

/// The set of jobs that a limit counts. Stored in snapshots, so variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LimitScope {
    /// The jobs of a team and its descendants.
    Team(TeamId),
    /// One user's jobs in a team.
    Member(TeamId, String),
    /// The jobs of a QOS.
    Qos(String),
    /// One user's jobs in a QOS, as (QOS, user).
    QosUser(String, String),
    /// One team's jobs in a QOS.
    QosTeam(String, TeamId),
}

/// The origin of a per-job limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitSource<'a> {
    Queue(&'a str),
    Qos(&'a str),
    Team(&'a str),
}

/// A limit that a job would exceed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LimitExcess<'a> {
    /// A per-job limit.
    Job {
        source: LimitSource<'a>,
        resource: TrackedResource<'a>,
        limit: u64,
        requested: u64,
    },
    /// A limit on the total of a scope.
    Shared {
        scope: LimitScope,
        resource: TrackedResource<'a>,
        limit: u64,
        /// The scope's current total.
        allocated: u64,
        requested: u64,
    },
    /// A team's budget of GPU time.
    Budget {
        team: &'a str,
        budget: GpuBudget,
        /// The remaining budget, less what time limits have committed; `None` if it is spent.
        left_gpu_ms: Option<u64>,
    },
}

/// When a job that starts at this time reaches its time limit.
pub(super) fn deadline_ms(spec: &JobSpec, start_ms: u64) -> Option<u64> {
    (spec.time_limit_ms > 0).then(|| start_ms.saturating_add(spec.time_limit_ms))
}

impl State {
    /// The QOS whose limits hold for a job: its queue's, then its own.
    fn limiting_qos(
        &self,
        spec: &JobSpec,
    ) -> impl Iterator<Item = (&String, &Qos)> + Clone + use<'_> {
        let all_qos = &self.teams.config.qos;
        let mut by_queue = None;
        let mut by_job = None;
        if !all_qos.is_empty() {
            let queue_qos = self
                .limits_for(spec)
                .map_or("", |(_, limits)| &limits.limits_qos);
            by_queue = all_qos.get_key_value(queue_qos);
            if spec.qos() != queue_qos {
                by_job = all_qos.get_key_value(spec.qos());
            }
        }
        [by_queue, by_job].into_iter().flatten()
    }

    /// A job's scopes that have limits, other than teams.
    pub(super) fn non_team_scopes(
        &self,
        spec: &JobSpec,
    ) -> impl Iterator<Item = (LimitScope, &ResourceAmounts)> + use<'_> {
        let mut scopes = Vec::new();
        let team = spec.team();
        let user = || spec.user.clone();
        if let Some(node) = self.teams.tree.get(team) {
            let limits = &node.member(&spec.user).limits.per_user;
            if !limits.is_empty() {
                scopes.push((LimitScope::Member(team, user()), limits));
            }
        }
        for (name, qos) in self.limiting_qos(spec) {
            let limits = &qos.limits;
            if !limits.per_user.is_empty() {
                scopes.push((LimitScope::QosUser(name.clone(), user()), &limits.per_user));
            }
            if !qos.per_team.is_empty() {
                scopes.push((LimitScope::QosTeam(name.clone(), team), &qos.per_team));
            }
            if !limits.total.is_empty() {
                scopes.push((LimitScope::Qos(name.clone()), &limits.total));
            }
        }
        scopes.into_iter()
    }

    /// All scopes of a job with their limits, the narrow ones first.
    pub fn limit_scopes(
        &self,
        spec: &JobSpec,
    ) -> impl Iterator<Item = (LimitScope, &ResourceAmounts)> + use<'_> {
        let teams = self.teams.tree.lineage(spec.team());
        self.non_team_scopes(spec)
            .chain(teams.map(|team| (LimitScope::Team(team.id), &team.limit)))
    }

    /// True if a limit on unfinished jobs applies to this job.
    pub(super) fn limits_submissions(&self, spec: &JobSpec) -> bool {
        self.teams.tree.counts_submitted && self.has_limit_of(spec, TrackedResource::Submitted)
    }

    pub(super) fn has_limit_of(&self, spec: &JobSpec, resource: TrackedResource<'_>) -> bool {
        let mut limits = self
            .limit_scopes(spec)
            .flat_map(|(_, limits)| TrackedResource::entries(limits));
        limits.any(|(limited, _)| limited == resource)
    }

    /// Returns the sources of per-job limits. As in Slurm, the first that sets a limit decides, so a QOS can allow more
    /// than the team does.
    fn job_limit_sources(
        &self,
        spec: &JobSpec,
    ) -> impl Iterator<Item = (LimitSource<'_>, &UsageLimits)> + Clone + use<'_> {
        let team = self.teams.tree.get(spec.team()).map(|team| {
            let member = team.member(&spec.user);
            (LimitSource::Team(&team.name), &member.limits)
        });
        self.limiting_qos(spec)
            .map(|(name, qos)| (LimitSource::Qos(name), &qos.limits))
            .chain(team)
    }

    /// The longest time limit that a job's QOS or team allows.
    pub(crate) fn max_time_limit(&self, spec: &JobSpec) -> Option<(LimitSource<'_>, u64)> {
        let mut sources = self.job_limit_sources(spec);
        let (source, limits) = sources.find(|(_, limits)| limits.time_limit_ms > 0)?;
        Some((source, limits.time_limit_ms))
    }

    /// Returns a limit that a job exceeds even if no other job runs. A limit of 0 running jobs is left out, since it
    /// only pauses the job.
    pub fn standalone_excess(
        &self,
        spec: &JobSpec,
        requested: &ResourceTotals,
    ) -> Option<LimitExcess<'_>> {
        if let Some(excess) = self.job_excess(spec, |resource| requested.get(resource)) {
            return Some(excess);
        }
        for (scope, limits) in self.limit_scopes(spec) {
            for (resource, limit) in TrackedResource::entries(limits) {
                if resource != TrackedResource::Jobs && requested.get(resource) > limit {
                    return Some(LimitExcess::Shared {
                        scope,
                        resource,
                        limit,
                        allocated: 0,
                        requested: requested.get(resource),
                    });
                }
            }
        }
        None
    }

    /// Returns the first per-job limit that `requested` exceeds.
    pub(super) fn job_excess(
        &self,
        spec: &JobSpec,
        requested: impl Fn(TrackedResource<'_>) -> u64,
    ) -> Option<LimitExcess<'_>> {
        let check = |source, resource, limit| {
            let requested = requested(resource);
            (requested > limit).then_some(LimitExcess::Job {
                source,
                resource,
                limit,
                requested,
            })
        };
        if let Some((name, limits)) = self.limits_for(spec) {
            for (resource, limit) in TrackedResource::entries(&limits.job_limit) {
                if let Some(excess) = check(LimitSource::Queue(name), resource, limit) {
                    return Some(excess);
                }
            }
        }

        let sources = self.job_limit_sources(spec);
        for (index, (source, limits)) in sources.clone().enumerate() {
            for (name, limit) in &limits.per_job {
                // An earlier source that limits the same resource overrides this one.
                let mut earlier = sources.clone().take(index);
                if let Some(resource) = TrackedResource::parse(name)
                    && let Some(excess) = check(source, resource, *limit)
                    && earlier.all(|(_, limits)| !limits.per_job.contains_key(name))
                {
                    return Some(excess);
                }
            }
        }
        None
    }
}

/// The totals of teams and QOS, overlaid with the changes of a plan.
#[derive(Clone, Debug)]
pub struct TeamCapacity<'a> {
    state: &'a State,
    now_ms: u64,
    changed: BTreeMap<LimitScope, ResourceTotals>,
}

impl<'a> TeamCapacity<'a> {
    pub fn new(state: &'a State, now_ms: u64) -> Self {
        Self {
            state,
            now_ms,
            changed: BTreeMap::new(),
        }
    }

    /// Returns a scope's allocation, including the plan's changes.
    pub fn allocated(&self, scope: &LimitScope) -> &ResourceTotals {
        self.changed
            .get(scope)
            .unwrap_or_else(|| self.state.teams.allocated(scope))
    }

    /// Adds an allocation that starts now to a job's scopes, or subtracts it.
    pub fn adjust(&mut self, spec: &JobSpec, amount: ResourceTotals, is_taken: bool) {
        let amount = amount.with_deadline(deadline_ms(spec, self.now_ms));
        self.adjust_scopes(spec, &amount, is_taken);
    }

    /// Subtracts a job's whole charge from its scopes, or adds it back.
    pub fn adjust_charge(&mut self, job: &Job, is_taken: bool) {
        if let Some(charge) = self.state.teams.charges.get(&job.id) {
            self.adjust_scopes(&job.spec, &charge.allocated, is_taken);
        }
    }

    fn adjust_scopes(&mut self, spec: &JobSpec, amount: &ResourceTotals, is_taken: bool) {
        let teams = &self.state.teams;
        let non_team = self.state.non_team_scopes(spec).map(|(scope, _)| scope);
        for scope in non_team.chain(teams.tree.charged_teams(spec.team()).map(LimitScope::Team)) {
            let sum = self
                .changed
                .entry(scope)
                .or_insert_with_key(|scope| teams.allocated(scope).clone());
            sum.adjust(amount, is_taken);
        }
    }

    /// Returns the first limit that a job exceeds with this allocation. A running job may always move or shrink.
    pub fn excess(&self, job: &Job, requested: &ResourceTotals) -> Option<LimitExcess<'a>> {
        let running = match job.attempt {
            Some(_) if let Some(charge) = self.state.teams.charges.get(&job.id) => &charge.running,
            _ => return self.excess_if_added(&job.spec, requested),
        };
        let has_new_nodes =
            || requested.nodes_shared_with(running) < requested.workers_by_node.len() as u64;
        self.first_excess(&job.spec, requested, |resource| {
            requested.get(resource) > running.get(resource)
                || (resource == TrackedResource::Nodes && has_new_nodes())
        })
    }

    /// Returns the first limit that a job exceeds if it takes `extra` as well.
    pub fn excess_if_added(
        &self,
        spec: &JobSpec,
        extra: &ResourceTotals,
    ) -> Option<LimitExcess<'a>> {
        self.first_excess(spec, extra, |_| true)
    }

    /// Checks per-job limits, then budgets, then shared limits, for the resources that `grows` selects.
    fn first_excess(
        &self,
        spec: &JobSpec,
        extra: &ResourceTotals,
        grows: impl Fn(TrackedResource<'_>) -> bool,
    ) -> Option<LimitExcess<'a>> {
        let requested = |resource: TrackedResource<'_>| {
            if grows(resource) {
                extra.get(resource)
            } else {
                0
            }
        };
        let mut teams = self.state.teams.tree.lineage(spec.team());
        let milligpu = requested(TrackedResource::Gpus);
        self.state
            .job_excess(spec, requested)
            .or_else(|| teams.find_map(|team| self.budget_excess(team, spec, milligpu)))
            .or_else(|| self.shared_excess(spec, extra, &requested))
    }

    fn shared_excess(
        &self,
        spec: &JobSpec,
        extra: &ResourceTotals,
        requested: &impl Fn(TrackedResource<'_>) -> u64,
    ) -> Option<LimitExcess<'a>> {
        for (scope, limits) in self.state.limit_scopes(spec) {
            for (resource, limit) in TrackedResource::entries(limits) {
                // Nodes that the scope already uses do not count again.
                let shared = match resource {
                    TrackedResource::Nodes => extra.nodes_shared_with(self.allocated(&scope)),
                    _ => 0,
                };
                let requested = requested(resource).saturating_sub(shared);
                if requested == 0 {
                    continue;
                }
                let allocated = self.allocated(&scope).get(resource);
                if allocated.saturating_add(requested) > limit {
                    return Some(LimitExcess::Shared {
                        scope,
                        resource,
                        limit,
                        allocated,
                        requested,
                    });
                }
            }
        }
        None
    }

    fn budget_excess(
        &self,
        team: &'a TeamNode,
        spec: &JobSpec,
        milligpu: u64,
    ) -> Option<LimitExcess<'a>> {
        if milligpu == 0 {
            return None;
        }
        let budget = team.budget?;
        let excess = |left_gpu_ms| LimitExcess::Budget {
            team: &team.name,
            budget,
            left_gpu_ms,
        };
        let record = self.state.teams.record(team.id);
        let spent = record.spent_at(budget.period, self.now_ms);
        let left = (u128::from(budget.gpu_ms) * u128::from(MILLI)).saturating_sub(spent.into());
        if left == 0 {
            return Some(excess(None));
        }
        // A strict budget must also cover the job's whole time limit. Services are exempt, since replicas have none.
        if !budget.is_strict || !JobKind::from_spec(spec).runs_to_completion() {
            return None;
        }
        let allocated = self.allocated(&LimitScope::Team(team.id));
        let uncommitted = left.saturating_sub(allocated.committed(self.now_ms));
        let needed = u128::from(milligpu) * u128::from(spec.time_limit_ms);
        // A job without a time limit could overspend, so it never passes.
        if spec.time_limit_ms > 0 && needed <= uncommitted {
            return None;
        }
        Some(excess(u64::try_from(uncommitted / u128::from(MILLI)).ok()))
    }
}
