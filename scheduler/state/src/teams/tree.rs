//! The team hierarchy with inherited settings resolved, and indexes of its members.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_types::{
    GpuBudget, MemberOverride, ResourceAmounts, SiteConfig, Team, TeamId, TrackedResource,
    UsageLimits,
};

use crate::State;

/// A team in the tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TeamNode {
    pub id: TeamId,
    pub name: String,
    /// The parent team, which is the root for a top-level team.
    pub parent: TeamId,
    /// The direct children.
    pub children: Vec<TeamId>,
    /// See [`Team::weight`].
    pub weight: u32,
    /// See [`Team::model_weights`].
    pub model_weights: ResourceAmounts,
    /// The quota, raised to at least the sum of the children's quotas.
    pub quota: ResourceAmounts,
    /// The limits on the team's total.
    pub limit: ResourceAmounts,
    pub budget: Option<GpuBudget>,
    /// The settings of members without an override.
    defaults: MemberOverride,
    overrides: BTreeMap<String, MemberOverride>,
}

impl TeamNode {
    /// Returns a member's effective settings, including inherited ones.
    pub fn member(&self, user: &str) -> &MemberOverride {
        self.overrides.get(user).unwrap_or(&self.defaults)
    }
}

/// Teams by the name of a user or a group. Keyed by the name's hash, since comparing strings costs a CPU cache miss at
/// each step of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MembershipIndex(BTreeMap<u64, Vec<(String, TeamId)>>);

impl MembershipIndex {
    fn hash(name: &str) -> u64 {
        name.bytes().fold(0, |hash: u64, byte| {
            hash.wrapping_mul(257).wrapping_add(byte.into())
        })
    }

    fn add(&mut self, name: &str, team: TeamId) {
        let bucket = self.0.entry(Self::hash(name)).or_default();
        bucket.push((name.to_owned(), team));
    }

    pub(super) fn teams_of(&self, name: &str) -> impl Iterator<Item = TeamId> + Clone {
        let bucket = self.0.get(&Self::hash(name)).into_iter().flatten();
        bucket
            .filter(move |(member, _)| member == name)
            .map(|(_, team)| *team)
    }
}

/// The team hierarchy, derived from the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TeamTree {
    /// The teams, indexed by id.
    nodes: Vec<Option<TeamNode>>,
    pub ids: BTreeMap<String, TeamId>,
    pub(super) by_member: MembershipIndex,
    pub(super) by_group: MembershipIndex,
    pub(super) unix_groups: BTreeSet<String>,
    /// The GPU models that some setting names.
    pub models: BTreeSet<String>,
    /// The GPU models that have weights.
    pub weighted_models: BTreeSet<String>,
    /// True if some team has a quota.
    pub has_quotas: bool,
    /// True if some QOS or queue sets `preemptible`.
    pub has_preemption: bool,
    /// The lowest tier and QOS priority that a job of a preemptible QOS or queue can have.
    pub lowest_preemptible: Option<(i32, i32)>,
    /// True if some limit is on unfinished jobs.
    pub(super) counts_submitted: bool,
    /// True if some limit is on nodes.
    pub(super) counts_nodes: bool,
    /// See [`TeamAccounting::is_active`](super::TeamAccounting::is_active).
    pub(super) is_active: bool,
}

/// Fills a member's unset settings from a team.
fn inherit(member: &mut MemberOverride, from: &Team) {
    let limits = &mut member.limits;
    for (amounts, inherited) in [
        (&mut limits.per_user, &from.limits.per_user),
        (&mut limits.per_job, &from.limits.per_job),
    ] {
        for (name, amount) in inherited {
            amounts.entry(name.clone()).or_insert(*amount);
        }
    }
    if limits.time_limit_ms == 0 {
        limits.time_limit_ms = from.limits.time_limit_ms;
    }
    if member.qos.is_empty() {
        member.qos.clone_from(&from.qos);
    }
    if member.default_qos.is_empty() {
        member.default_qos.clone_from(&from.default_qos);
    }
}

fn models(amounts: &ResourceAmounts) -> impl Iterator<Item = String> {
    TrackedResource::entries(amounts).filter_map(|(resource, _)| match resource {
        TrackedResource::Model(model) => Some(model.to_owned()),
        _ => None,
    })
}

impl TeamTree {
    pub(super) fn build(state: &State) -> Self {
        let config = &state.teams.config;
        let names = &state.teams.names;
        let ids = names.iter().cloned().zip((0..).map(TeamId));
        let mut tree = Self {
            nodes: vec![None; names.len()],
            ids: ids.filter(|(name, _)| !name.is_empty()).collect(),
            is_active: !config.teams.is_empty() || !config.qos.is_empty(),
            ..Self::default()
        };
        // Children are added first, since a parent's quota depends on theirs.
        let mut teams = Vec::from_iter(&config.teams);
        teams.sort_by_cached_key(|(name, _)| Reverse(config.lineage(name).count()));
        let mut children: BTreeMap<&str, Vec<TeamId>> = BTreeMap::new();
        for (name, team) in teams {
            let child_ids = children.remove(name.as_str()).unwrap_or_default();
            if let Some(id) = tree.add_team(config, name, team, child_ids) {
                children.entry(&team.parent).or_default().push(id);
            }
        }
        for qos in config.qos.values() {
            tree.index_limits(&qos.limits);
            tree.index_amounts(&qos.per_team);
        }
        tree.index_queues(state);
        tree
    }

    fn add_team(
        &mut self,
        config: &SiteConfig,
        name: &str,
        team: &Team,
        children: Vec<TeamId>,
    ) -> Option<TeamId> {
        let id = *self.ids.get(name)?;
        self.index_team(id, team);
        let quota = self.effective_quota(team, &children);
        let with_inherited = |mut member: MemberOverride| {
            for (_, ancestor) in config.lineage(name) {
                inherit(&mut member, ancestor);
            }
            member
        };
        let overrides = team.overrides.clone().into_iter();
        *self.nodes.get_mut(id.index())? = Some(TeamNode {
            id,
            name: name.to_owned(),
            parent: self.ids.get(&team.parent).copied().unwrap_or_default(),
            children,
            weight: team.weight,
            model_weights: team.model_weights.clone(),
            quota,
            limit: team.limits.total.clone(),
            budget: team.budget,
            defaults: with_inherited(MemberOverride::default()),
            overrides: overrides
                .map(|(user, member)| (user, with_inherited(member)))
                .collect(),
        });
        Some(id)
    }

    /// See [`TeamNode::quota`].
    fn effective_quota(&self, team: &Team, children: &[TeamId]) -> ResourceAmounts {
        let mut quota = ResourceAmounts::new();
        let children = children.iter().filter_map(|child| self.get(*child));
        for (name, amount) in children.flat_map(|child| &child.quota) {
            let sum = quota.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*amount);
        }
        for (name, amount) in &team.quota {
            let sum = quota.entry(name.clone()).or_default();
            *sum = (*sum).max(*amount);
        }
        quota
    }

    fn index_team(&mut self, id: TeamId, team: &Team) {
        for user in &team.members {
            self.by_member.add(user, id);
        }
        for group in &team.groups {
            self.by_group.add(group, id);
            self.unix_groups.insert(group.clone());
        }
        self.weighted_models.extend(models(&team.model_weights));
        self.has_quotas |= !team.quota.is_empty();
        self.index_amounts(&team.model_weights);
        self.index_amounts(&team.quota);
        self.index_limits(&team.limits);
        for member in team.overrides.values() {
            self.index_limits(&member.limits);
        }
    }

    fn index_queues(&mut self, state: &State) {
        let queues = || {
            state
                .queues
                .values()
                .filter_map(|queue| queue.limits.as_deref())
        };
        for limits in queues() {
            self.index_amounts(&limits.job_limit);
            self.unix_groups.extend(limits.groups.iter().cloned());
            self.is_active |=
                limits.tier != 0 || limits.preemptible.is_some() || !limits.job_limit.is_empty();
        }

        // A QOS may be combined with any queue, so each is paired with the lowest value of the other.
        let qos = || state.teams.config.qos.values();
        let min_tier = queues().map(|limits| limits.tier).fold(0, i32::min);
        let min_priority = qos().map(|qos| qos.priority).fold(0, i32::min);
        let classes: Vec<_> = qos()
            .map(|qos| (qos.preemptible, (min_tier, qos.priority)))
            .chain(queues().map(|limits| (limits.preemptible, (limits.tier, min_priority))))
            .collect();
        self.has_preemption = classes.iter().any(|(setting, _)| setting.is_some());
        let preemptible = classes.iter().filter(|(setting, _)| *setting == Some(true));
        self.lowest_preemptible = preemptible.map(|(_, class)| *class).min();
    }

    fn index_limits(&mut self, limits: &UsageLimits) {
        for amounts in [&limits.total, &limits.per_user, &limits.per_job] {
            self.index_amounts(amounts);
        }
    }

    /// Notes which GPU models and optional resources a setting names, since only those are counted.
    fn index_amounts(&mut self, amounts: &ResourceAmounts) {
        self.models.extend(models(amounts));
        for (resource, _) in TrackedResource::entries(amounts) {
            self.counts_submitted |= resource == TrackedResource::Submitted;
            self.counts_nodes |= resource == TrackedResource::Nodes;
        }
    }

    /// True if both trees give a job the same charge, as long as its teams, QOS and queue have the same settings.
    pub(crate) fn charges_alike(&self, other: &Self) -> bool {
        self.models == other.models && self.has_quotas == other.has_quotas
    }

    /// Returns one more than the highest team id. The root's id, 0, always exists.
    pub fn id_count(&self) -> usize {
        self.nodes.len().max(1)
    }

    /// Returns a team, or `None` for the root.
    pub fn get(&self, id: TeamId) -> Option<&TeamNode> {
        self.nodes.get(id.index())?.as_ref()
    }

    /// Returns a team's name, which is empty for the root.
    pub fn name(&self, id: TeamId) -> &str {
        self.get(id).map_or("", |team| &team.name)
    }

    /// Returns a team and its ancestors, without the root.
    pub fn lineage(&self, id: TeamId) -> impl Iterator<Item = &TeamNode> + Clone {
        std::iter::successors(self.get(id), |team| self.get(team.parent))
    }

    /// Returns the teams whose records count a job of this team: its lineage, or only the root for a job without a
    /// team.
    pub fn charged_teams(&self, id: TeamId) -> impl Iterator<Item = TeamId> {
        std::iter::once(id).chain(self.lineage(id).skip(1).map(|team| team.id))
    }
}
