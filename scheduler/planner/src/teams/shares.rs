//! Computes a team's usage per weight, which ranks it among its siblings.

use berth_state::teams::{LimitScope, TeamNode};
use berth_state::{Job, USAGE_WINDOW_MS};
use berth_types::{TeamId, TrackedResource};

use super::models::UsableModels;
use super::{TeamAccounts, diverging_ancestors};

/// Weight of past average usage relative to the current allocation. A team of large jobs falls below its share while it
/// waits for nodes, and a high weight lets it make up most of that deficit afterwards.
const PAST_WEIGHT: u128 = 8;
/// Past usage counts as lower only if it is lower by more than one part in this many.
const TOLERANCE_DIVISOR: u128 = 100;
/// Fixed-point bits that keep usage precise when it is divided by a team's weight.
const FRACTION_BITS: u32 = 20;

/// The first job of a team queue that was examined but did not start.
#[derive(Clone, Debug)]
pub(crate) struct SkippedHead<'a> {
    pub(crate) job: &'a Job,
    pub(crate) models: UsableModels<'a>,
    /// The total demand of the job's request group.
    pub(crate) milligpu: u64,
}

/// GPU usage in the unit of [`Queue::usage`](berth_state::Queue::usage), shifted left by [`FRACTION_BITS`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FairShareUsage {
    /// The past average.
    pub(crate) past: u128,
    /// The weighted sum of the past average and the current allocation.
    pub(crate) total: u128,
}

impl FairShareUsage {
    /// True if both the past and the total usage are lower.
    pub(crate) fn is_lower_than(self, other: Self) -> bool {
        self.total < other.total && self.past + self.past / TOLERANCE_DIVISOR < other.past
    }

    fn saturating_sub(self, part: Self) -> Self {
        Self {
            past: self.past.saturating_sub(part.past),
            total: self.total.saturating_sub(part.total),
        }
    }
}

fn team_weight(team: &TeamNode, models: &UsableModels<'_>) -> u128 {
    let model_weight = TrackedResource::entries(&team.model_weights)
        .find(|(resource, _)| Some(*resource) == models.weighted.map(TrackedResource::Model));
    model_weight
        .map_or(team.weight.into(), |(_, weight)| weight)
        .max(1)
        .into()
}

impl TeamAccounts<'_> {
    /// Returns a team's usage of one GPU model, or of all if `model` is `None`. In the latter case each job counts as
    /// one more milli-GPU, so that teams without GPUs also alternate.
    fn model_usage(&self, team: TeamId, model: Option<&str>) -> FairShareUsage {
        let record = self.state.teams.record(team);
        let allocated = self.headroom.allocated(&LimitScope::Team(team));
        let current = match model.map(TrackedResource::Model) {
            Some(model) => allocated
                .get(model)
                .saturating_sub(record.leaving.get(model)),
            None => (allocated.milligpu + allocated.jobs)
                .saturating_sub(record.borrowed_milligpu + record.leaving.milligpu),
        };
        let past = u128::from(record.usage_at(model, self.now_ms));
        let total = PAST_WEIGHT * past + u128::from(current) * u128::from(USAGE_WINDOW_MS);
        FairShareUsage {
            past: past << FRACTION_BITS,
            total: total << FRACTION_BITS,
        }
    }

    /// Returns the usage that ranks a job. A model with its own weights counts only for jobs that can use it.
    fn usage(&self, team: TeamId, models: &UsableModels<'_>) -> FairShareUsage {
        let mut usage = self.model_usage(team, models.weighted);
        for model in &self.state.teams.tree.weighted_models {
            if models.weighted.is_none() && !models.names.contains(&model.as_str()) {
                usage = usage.saturating_sub(self.model_usage(team, Some(model)));
            }
        }
        usage
    }

    /// Returns a team's usage divided by its weight. Among siblings, the lowest goes first.
    fn weighted_usage(&self, team: &TeamNode, models: &UsableModels<'_>) -> FairShareUsage {
        let usage = self.usage(team.id, models);
        let weight = team_weight(team, models);
        FairShareUsage {
            past: usage.past / weight,
            total: usage.total / weight,
        }
    }

    /// Returns the usage of a team's own jobs, which compete with its child teams at a weight of 1.
    pub(crate) fn direct_usage(&self, team: TeamId, models: &UsableModels<'_>) -> FairShareUsage {
        let tree = &self.state.teams.tree;
        let children = tree.get(team).map_or(&[][..], |team| &team.children);
        // Without child teams, there is nothing to compete with.
        if tree.ids.is_empty() || (children.is_empty() && team != TeamId::ROOT) {
            return FairShareUsage::default();
        }
        children
            .iter()
            .map(|child| self.usage(*child, models))
            .fold(self.usage(team, models), FairShareUsage::saturating_sub)
    }

    /// Returns the usage per weight of `level` for a job of `team`, which is `level` or a descendant. What its other
    /// descendants are owed but could not start counts as used, or `team` would use up their part of the level's share.
    pub(crate) fn rank(
        &self,
        level: &TeamNode,
        team: TeamId,
        models: &UsableModels<'_>,
        skipped: &[SkippedHead<'_>],
    ) -> u128 {
        if level.children.is_empty() {
            return self.weighted_usage(level, models).total;
        }
        let mut usage = self.usage(level.id, models).total;
        for head in skipped {
            let other = head.job.spec.team();
            let can_use_same_nodes = (models.class_bits & !head.models.class_bits) == 0;
            let mut ancestors = self.state.teams.tree.lineage(other);
            if !can_use_same_nodes || !ancestors.any(|ancestor| ancestor.id == level.id) {
                continue;
            }
            let behind = self.usage_against(other, team, models);
            let ahead = self.usage_against(team, other, models);
            if behind.is_lower_than(ahead) {
                let sibling = diverging_ancestors(self.state, other, team).last();
                let weight = sibling.map_or(1, |sibling| team_weight(sibling, models));
                let deficit = (ahead.total - behind.total).saturating_mul(weight);
                let demand = u128::from(head.milligpu) * u128::from(USAGE_WINDOW_MS);
                usage += deficit.min(demand << FRACTION_BITS);
            }
        }
        usage / team_weight(level, models)
    }

    /// Returns a team's usage per weight at the level where it competes with `other`.
    pub(crate) fn usage_against(
        &self,
        team: TeamId,
        other: TeamId,
        models: &UsableModels<'_>,
    ) -> FairShareUsage {
        match diverging_ancestors(self.state, team, other).last() {
            Some(level) => self.weighted_usage(level, models),
            None => self.direct_usage(team, models),
        }
    }
}
