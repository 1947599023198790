//! Whether a job may take more. The planner and `apply` both ask here.

use std::collections::BTreeMap;

use berth_types::{Amounts, Budget, JobSpec, MILLI, Qos, Resource, TeamId, UsageLimits};
use serde::{Deserialize, Serialize};

use super::{Allocated, TeamNode};
use crate::{Job, State};

/// The jobs that a limit counts. Kept in snapshots: the list is append-only.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// Those of a team and of the teams below it.
    Team(TeamId),
    /// Those of one user in a team.
    Member(TeamId, String),
    /// Those of a QOS.
    Qos(String),
    /// Those of one user in a QOS.
    QosUser(String, String),
    /// Those of one team in a QOS.
    QosTeam(String, TeamId),
}

/// Who has set a limit for each job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source<'a> {
    Queue(&'a str),
    Qos(&'a str),
    Team(&'a str),
}

/// A limit that a job would pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Excess<'a> {
    /// One for each job.
    Job {
        /// Whose it is.
        source: Source<'a>,
        /// What is limited.
        resource: Resource<'a>,
        /// The limit.
        limit: u64,
        /// What the job needs.
        wanted: u64,
    },
    /// One that jobs share.
    Shared {
        /// Which jobs.
        scope: Scope,
        /// What is limited.
        resource: Resource<'a>,
        /// The limit.
        limit: u64,
        /// What they hold.
        held: u64,
        /// What the job needs.
        wanted: u64,
    },
    /// A budget.
    Budget {
        /// Whose it is.
        team: &'a str,
        /// The budget.
        budget: Budget,
        /// What is left of it, without what time limits have committed. `None` if it is spent.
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
        let all = &self.teams.config.qos;
        let both = (!all.is_empty()).then(|| {
            let of_queue = self
                .terms_of(spec)
                .map_or("", |(_, terms)| &terms.limits_qos);
            let own = all
                .get_key_value(spec.qos())
                .filter(|_| spec.qos() != of_queue);
            [all.get_key_value(of_queue), own]
        });
        both.unwrap_or_default().into_iter().flatten()
    }

    /// A job's scopes that have limits, other than teams.
    pub(super) fn narrow_scopes(
        &self,
        spec: &JobSpec,
    ) -> impl Iterator<Item = (Scope, &Amounts)> + use<'_> {
        let mut scopes = Vec::new();
        let (team, user) = (spec.team(), || spec.user.clone());
        if let Some(node) = self.teams.tree.get(team) {
            let limits = &node.member(&spec.user).limits.per_user;
            scopes.extend((!limits.is_empty()).then(|| (Scope::Member(team, user()), limits)));
        }
        for (name, qos) in self.limiting_qos(spec) {
            let UsageLimits {
                total, per_user, ..
            } = &qos.limits;
            scopes.extend(
                (!per_user.is_empty()).then(|| (Scope::QosUser(name.clone(), user()), per_user)),
            );
            scopes.extend(
                (!qos.per_team.is_empty())
                    .then(|| (Scope::QosTeam(name.clone(), team), &qos.per_team)),
            );
            scopes.extend((!total.is_empty()).then(|| (Scope::Qos(name.clone()), total)));
        }
        scopes.into_iter()
    }

    /// All scopes of a job with their limits, the narrow ones first.
    pub fn scopes(&self, spec: &JobSpec) -> impl Iterator<Item = (Scope, &Amounts)> + use<'_> {
        let teams = self.teams.tree.lineage(spec.team());
        (self.narrow_scopes(spec)).chain(teams.map(|team| (Scope::Team(team.id), &team.limit)))
    }

    pub(super) fn limits_submissions(&self, spec: &JobSpec) -> bool {
        self.teams.tree.counts_submitted && self.has_limit_of(spec, Resource::Submitted)
    }

    pub(super) fn has_limit_of(&self, spec: &JobSpec, resource: Resource<'_>) -> bool {
        let mut limits = self
            .scopes(spec)
            .flat_map(|(_, limits)| Resource::each(limits));
        limits.any(|(limited, _)| limited == resource)
    }

    /// Who may set limits for each job. As in Slurm, the first that sets one decides, so a QOS can allow more than the team does.
    fn job_limit_sources(
        &self,
        spec: &JobSpec,
    ) -> impl Iterator<Item = (Source<'_>, &UsageLimits)> + Clone + use<'_> {
        let team = self.teams.tree.get(spec.team());
        let team = team.map(|team| (Source::Team(&team.name), &team.member(&spec.user).limits));
        (self
            .limiting_qos(spec)
            .map(|(name, qos)| (Source::Qos(name), &qos.limits)))
        .chain(team)
    }

    /// The longest time limit that a job's QOS or team allows.
    pub(crate) fn longest_time(&self, spec: &JobSpec) -> Option<(Source<'_>, u64)> {
        let mut sources = self.job_limit_sources(spec);
        let (source, limits) = sources.find(|(_, limits)| limits.time_limit_ms > 0)?;
        Some((source, limits.time_limit_ms))
    }

    /// A limit that a job passes even if no other runs. A limit of no running jobs only pauses it.
    pub fn lone_excess(&self, spec: &JobSpec, wanted: &Allocated) -> Option<Excess<'_>> {
        self.job_excess(spec, |resource| wanted.get(resource))
            .or_else(|| {
                self.scopes(spec).find_map(|(scope, limits)| {
                    let (resource, limit) = Resource::each(limits).find(|(resource, limit)| {
                        *resource != Resource::Jobs && wanted.get(*resource) > *limit
                    })?;
                    Some(Excess::Shared {
                        scope,
                        resource,
                        limit,
                        held: 0,
                        wanted: wanted.get(resource),
                    })
                })
            })
    }

    /// The limit for each job that `wanted` passes, among the resources that count.
    pub(super) fn job_excess(
        &self,
        spec: &JobSpec,
        wanted: impl Fn(Resource<'_>) -> u64,
    ) -> Option<Excess<'_>> {
        let check = |source, (resource, limit)| {
            let wanted = wanted(resource);
            (wanted > limit).then_some(Excess::Job {
                source,
                resource,
                limit,
                wanted,
            })
        };
        let of_queue = self.terms_of(spec).and_then(|(name, terms)| {
            Resource::each(&terms.job_limit).find_map(|limit| check(Source::Queue(name), limit))
        });
        let sources = self.job_limit_sources(spec);
        of_queue.or_else(|| {
            sources
                .clone()
                .enumerate()
                .find_map(|(at, (source, limits))| {
                    limits.per_job.iter().find_map(|(name, limit)| {
                        let mut earlier = sources.clone().take(at);
                        check(source, (Resource::parse(name)?, *limit)).filter(|_| {
                            earlier.all(|(_, limits)| !limits.per_job.contains_key(name))
                        })
                    })
                })
        })
    }
}

/// The state's sums, with what a plan takes and gives back.
#[derive(Clone, Debug)]
pub struct TeamRoom<'a> {
    state: &'a State,
    now_ms: u64,
    changed: BTreeMap<Scope, Allocated>,
}

impl<'a> TeamRoom<'a> {
    /// With nothing taken yet.
    pub fn new(state: &'a State, now_ms: u64) -> Self {
        Self {
            state,
            now_ms,
            changed: BTreeMap::new(),
        }
    }

    /// What the jobs of a scope hold.
    pub fn held(&self, scope: &Scope) -> &Allocated {
        (self.changed.get(scope)).unwrap_or_else(|| self.state.teams.held(scope))
    }

    /// A job takes so much from now on, or gives it back.
    pub fn change(&mut self, spec: &JobSpec, amount: Allocated, is_taken: bool) {
        let amount = amount.until(deadline_ms(spec, self.now_ms));
        self.change_exactly(spec, &amount, is_taken);
    }

    /// A job gives back all that it is charged with, or takes that again.
    pub fn change_charge(&mut self, job: &Job, is_taken: bool) {
        if let Some(charge) = self.state.teams.charges.get(&job.id) {
            self.change_exactly(&job.spec, &charge.held, is_taken);
        }
    }

    fn change_exactly(&mut self, spec: &JobSpec, amount: &Allocated, is_taken: bool) {
        let teams = &self.state.teams;
        let narrow = self.state.narrow_scopes(spec).map(|(scope, _)| scope);
        for scope in narrow.chain(teams.tree.counted_in(spec.team()).map(Scope::Team)) {
            let sum = self
                .changed
                .entry(scope)
                .or_insert_with_key(|scope| teams.held(scope).clone());
            sum.change(amount, is_taken);
        }
    }

    /// The first limit that a job passes with this allocation. A running job may always move or shrink.
    pub fn excess(&self, job: &Job, wanted: &Allocated) -> Option<Excess<'a>> {
        let charge = job
            .attempt
            .as_ref()
            .and_then(|_| self.state.teams.charges.get(&job.id));
        self.excess_in(&job.spec, wanted, |resource| {
            charge.is_none_or(|charge| {
                wanted.get(resource) > charge.running.get(resource)
                    || resource == Resource::Nodes
                        && wanted.nodes_shared_with(&charge.running) < wanted.hosts.len() as u64
            })
        })
    }

    /// The first limit that a job passes if it takes so much more.
    pub fn excess_of(&self, spec: &JobSpec, more: &Allocated) -> Option<Excess<'a>> {
        self.excess_in(spec, more, |_| true)
    }

    fn excess_in(
        &self,
        spec: &JobSpec,
        more: &Allocated,
        grows: impl Fn(Resource<'_>) -> bool,
    ) -> Option<Excess<'a>> {
        let wanted = |resource: Resource<'_>| {
            if grows(resource) {
                more.get(resource)
            } else {
                0
            }
        };
        let mut teams = self.state.teams.tree.lineage(spec.team());
        (self.state.job_excess(spec, wanted))
            .or_else(|| {
                teams.find_map(|team| self.budget_excess(team, spec, wanted(Resource::Gpus)))
            })
            .or_else(|| self.shared_excess(spec, more, &wanted))
    }

    fn shared_excess(
        &self,
        spec: &JobSpec,
        more: &Allocated,
        wanted: &impl Fn(Resource<'_>) -> u64,
    ) -> Option<Excess<'a>> {
        self.state.scopes(spec).find_map(|(scope, limits)| {
            Resource::each(limits).find_map(|(resource, limit)| {
                let shared = match resource {
                    Resource::Nodes => more.nodes_shared_with(self.held(&scope)),
                    _ => 0,
                };
                let wanted = wanted(resource)
                    .checked_sub(shared)
                    .filter(|wanted| *wanted > 0)?;
                let held = self.held(&scope).get(resource);
                (held.saturating_add(wanted) > limit).then(|| Excess::Shared {
                    scope: scope.clone(),
                    resource,
                    limit,
                    held,
                    wanted,
                })
            })
        })
    }

    fn budget_excess(
        &self,
        team: &'a TeamNode,
        spec: &JobSpec,
        milligpu: u64,
    ) -> Option<Excess<'a>> {
        let budget = team.budget.filter(|_| milligpu > 0)?;
        let excess = |left_gpu_ms| Excess::Budget {
            team: &team.name,
            budget,
            left_gpu_ms,
        };
        let spent = self
            .state
            .teams
            .record(team.id)
            .spent_by(budget.period, self.now_ms);
        let left = (u128::from(budget.gpu_ms) * u128::from(MILLI)).saturating_sub(spent.into());
        if left == 0 {
            return Some(excess(None));
        }
        // Replicas have no time limits.
        if !budget.is_strict || spec.service.is_some() {
            return None;
        }
        let left = left.saturating_sub(self.held(&Scope::Team(team.id)).committed(self.now_ms));
        let is_covered =
            (1..=left).contains(&(u128::from(milligpu) * u128::from(spec.time_limit_ms)));
        (!is_covered).then(|| excess(u64::try_from(left / u128::from(MILLI)).ok()))
    }
}
