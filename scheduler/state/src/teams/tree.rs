//! The teams by number, with what each inherits, and indexes of their members.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{
    Amounts, Budget, MemberOverride, Resource, SiteConfig, Team, TeamId, UsageLimits,
};

use crate::State;

/// A team in the tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TeamNode {
    /// Its number.
    pub id: TeamId,
    /// Its name.
    pub name: String,
    /// The root at the top.
    pub parent: TeamId,
    /// The teams right below it.
    pub children: Vec<TeamId>,
    /// See [`Team::weight`].
    pub weight: u32,
    /// See [`Team::model_weights`].
    pub model_weights: Amounts,
    /// At least the sum of its children's quotas.
    pub quota: Amounts,
    /// Its total limits.
    pub limit: Amounts,
    /// Its budget.
    pub budget: Option<Budget>,
    /// For members without an override.
    usual: MemberOverride,
    overrides: BTreeMap<String, MemberOverride>,
}

impl TeamNode {
    /// What holds for a member, with all that is inherited.
    pub fn member(&self, user: &str) -> &MemberOverride {
        self.overrides.get(user).unwrap_or(&self.usual)
    }
}

/// Teams by the name of a user or a group. Keyed by its hash, since a search among thousands of strings misses the cache at each one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Memberships(BTreeMap<u64, Vec<(String, TeamId)>>);

impl Memberships {
    fn hash(name: &str) -> u64 {
        name.bytes().fold(0, |hash: u64, byte| {
            hash.wrapping_mul(257).wrapping_add(byte.into())
        })
    }

    fn add(&mut self, name: &str, team: TeamId) {
        self.0
            .entry(Self::hash(name))
            .or_default()
            .push((name.to_owned(), team));
    }

    pub(super) fn of(&self, name: &str) -> impl Iterator<Item = TeamId> + Clone {
        let found = self.0.get(&Self::hash(name)).into_iter().flatten();
        found
            .filter(move |(member, _)| member == name)
            .map(|(_, team)| *team)
    }
}

/// Derived from the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree {
    /// By number.
    nodes: Vec<Option<TeamNode>>,
    /// By name.
    pub ids: BTreeMap<String, TeamId>,
    pub(super) by_member: Memberships,
    pub(super) by_group: Memberships,
    pub(super) unix_groups: BTreeSet<String>,
    /// The GPU models that some setting names.
    pub models: BTreeSet<String>,
    /// Those of them that have weights.
    pub weighted_models: BTreeSet<String>,
    /// Some team has a quota.
    pub has_quotas: bool,
    /// Some QOS or queue says whether it is preemptible.
    pub has_preemption: bool,
    /// The lowest QOS priority that a job of a preemptible QOS or queue can have, with the lowest tier.
    pub lowest_preemptible: Option<(i32, i32)>,
    /// Some limit is on unfinished jobs.
    pub(super) counts_submitted: bool,
    /// Some limit is on nodes.
    pub(super) counts_nodes: bool,
    pub(super) is_active: bool,
}

/// Fills in what is not set.
fn inherit(member: &mut MemberOverride, from: &Team) {
    let limits = &mut member.limits;
    for (own, inherited) in [
        (&mut limits.per_user, &from.limits.per_user),
        (&mut limits.per_job, &from.limits.per_job),
    ] {
        for (name, amount) in inherited {
            own.entry(name.clone()).or_insert(*amount);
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

fn models(amounts: &Amounts) -> impl Iterator<Item = String> {
    Resource::each(amounts).filter_map(|(resource, _)| match resource {
        Resource::Model(model) => Some(model.to_owned()),
        _ => None,
    })
}

impl Tree {
    pub(super) fn of(state: &State) -> Self {
        let (config, names) = (&state.teams.config, &state.teams.names);
        let ids = names.iter().cloned().zip((0..).map(TeamId));
        let mut tree = Self {
            nodes: vec![None; names.len()],
            ids: ids.filter(|(name, _)| !name.is_empty()).collect(),
            is_active: !config.teams.is_empty() || !config.qos.is_empty(),
            ..Self::default()
        };
        // Children come before their parents.
        let mut teams = Vec::from_iter(&config.teams);
        teams.sort_by_cached_key(|(name, _)| std::cmp::Reverse(config.lineage(name).count()));
        let mut children: BTreeMap<&str, Vec<TeamId>> = BTreeMap::new();
        for (name, team) in teams {
            let below = children.remove(name.as_str()).unwrap_or_default();
            let id = tree.add_team(config, name, team, below);
            children.entry(&team.parent).or_default().extend(id);
        }
        for qos in config.qos.values() {
            tree.note_limits(&qos.limits);
            tree.note(&qos.per_team);
        }
        tree.note_queues(state);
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
        for (index, names) in [
            (&mut self.by_member, &team.members),
            (&mut self.by_group, &team.groups),
        ] {
            (names.iter()).for_each(|name| index.add(name, id));
        }
        self.unix_groups.extend(team.groups.iter().cloned());
        self.weighted_models.extend(models(&team.model_weights));
        self.has_quotas |= !team.quota.is_empty();
        self.note(&team.model_weights);
        self.note(&team.quota);
        self.note_limits(&team.limits);
        (team.overrides.values()).for_each(|member| self.note_limits(&member.limits));
        let mut quota = Amounts::new();
        for (name, amount) in
            (children.iter().filter_map(|child| self.get(*child))).flat_map(|child| &child.quota)
        {
            let sum = quota.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*amount);
        }
        for (name, amount) in &team.quota {
            let sum = quota.entry(name.clone()).or_default();
            *sum = (*sum).max(*amount);
        }
        let complete = |mut member: MemberOverride| {
            (config.lineage(name)).for_each(|(_, team)| inherit(&mut member, team));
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
            usual: complete(MemberOverride::default()),
            overrides: overrides
                .map(|(user, member)| (user, complete(member)))
                .collect(),
        });
        Some(id)
    }

    fn note_queues(&mut self, state: &State) {
        let queues = || {
            state
                .queues
                .values()
                .filter_map(|queue| queue.terms.as_deref())
        };
        for terms in queues() {
            self.note(&terms.job_limit);
            self.unix_groups.extend(terms.groups.iter().cloned());
            self.is_active |=
                terms.tier != 0 || terms.preemptible.is_some() || !terms.job_limit.is_empty();
        }
        let qos = || state.teams.config.qos.values();
        let least_tier = queues().map(|terms| terms.tier).fold(0, i32::min);
        let least_priority = qos().map(|qos| qos.priority).fold(0, i32::min);
        let classes = (qos().map(|qos| (qos.preemptible, (least_tier, qos.priority))))
            .chain(queues().map(|terms| (terms.preemptible, (terms.tier, least_priority))));
        let classes = Vec::from_iter(classes.filter_map(|(says, class)| Some((says?, class))));
        self.has_preemption = !classes.is_empty();
        self.lowest_preemptible = (classes.into_iter())
            .filter_map(|(is_preemptible, class)| is_preemptible.then_some(class))
            .min();
    }

    fn note_limits(&mut self, limits: &UsageLimits) {
        for amounts in [&limits.total, &limits.per_user, &limits.per_job] {
            self.note(amounts);
        }
    }

    fn note(&mut self, amounts: &Amounts) {
        self.models.extend(models(amounts));
        for (resource, _) in Resource::each(amounts) {
            self.counts_submitted |= resource == Resource::Submitted;
            self.counts_nodes |= resource == Resource::Nodes;
        }
    }

    /// True if both charge a job with the same, as long as its teams, QOS and queue have the same settings.
    pub(crate) fn counts_alike(&self, other: &Self) -> bool {
        (&self.models, self.has_quotas) == (&other.models, other.has_quotas)
    }

    /// One more than the largest number of a team.
    pub fn id_count(&self) -> usize {
        self.nodes.len().max(1)
    }

    /// `None` for the root.
    pub fn get(&self, id: TeamId) -> Option<&TeamNode> {
        self.nodes.get(id.index())?.as_ref()
    }

    /// Empty for the root.
    pub fn name(&self, id: TeamId) -> &str {
        self.get(id).map_or("", |team| &team.name)
    }

    /// A team and those above it, without the root.
    pub fn lineage(&self, id: TeamId) -> impl Iterator<Item = &TeamNode> + Clone {
        std::iter::successors(self.get(id), |team| self.get(team.parent))
    }

    /// The records that a job of this team counts in.
    pub fn counted_in(&self, id: TeamId) -> impl Iterator<Item = TeamId> {
        std::iter::once(id).chain(self.lineage(id).skip(1).map(|team| team.id))
    }
}
