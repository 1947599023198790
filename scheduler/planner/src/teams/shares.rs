//! A team's usage for its weight, which orders it among its siblings.

use berth_state::teams::{Scope, TeamNode};
use berth_state::{COUNTED_MS, Job};
use berth_types::{Resource, TeamId};

use super::Teams;
use super::models::UsableModels;

/// How much more the past average counts than the current allocation. A team of large jobs is below its share while it waits for nodes,
/// and makes up this many parts of that for each part that it loses.
const PAST_WEIGHT: u128 = 8;
/// A past usage counts as lower if it is so by one part in so many.
const TOLERANCE: u128 = 100;

/// The first job of a lane whose turn has passed without a start.
#[derive(Clone, Debug)]
pub(crate) struct Passed<'a> {
    pub(crate) job: &'a Job,
    pub(crate) models: UsableModels<'a>,
    /// What it and the equal jobs behind it ask for.
    pub(crate) milligpu: u64,
}

/// GPU usage, in the unit of [`Queue::had`](berth_state::Queue::had) times a constant.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Served {
    /// The past average.
    pub(crate) past: u128,
    /// The weighted sum of that and the current allocation.
    pub(crate) total: u128,
}

impl Served {
    /// True if it is lower by both measures.
    pub(crate) fn is_behind(self, other: Self) -> bool {
        self.total < other.total && self.past + self.past / TOLERANCE < other.past
    }

    fn without(self, part: Self) -> Self {
        Self {
            past: self.past.saturating_sub(part.past),
            total: self.total.saturating_sub(part.total),
        }
    }
}

fn weight(team: &TeamNode, models: &UsableModels<'_>) -> u128 {
    let of_model = Resource::each(&team.model_weights)
        .find(|(resource, _)| Some(*resource) == models.weighted.map(Resource::Model));
    of_model
        .map_or(team.weight.into(), |(_, weight)| weight)
        .max(1)
        .into()
}

impl Teams<'_> {
    /// Of one model, or of all. Jobs without GPUs count a little.
    fn usage_of(&self, team: TeamId, model: Option<&str>) -> Served {
        let (record, held) = (
            self.state.teams.record(team),
            self.room.held(&Scope::Team(team)),
        );
        let now = match model.map(Resource::Model) {
            Some(model) => held.get(model).saturating_sub(record.leaving.get(model)),
            None => (held.milligpu + held.jobs)
                .saturating_sub(record.lent_milligpu + record.leaving.milligpu),
        };
        let past = u128::from(record.had_by(model, self.now_ms));
        Served {
            past: past << 20,
            total: (PAST_WEIGHT * past + u128::from(now) * u128::from(COUNTED_MS)) << 20,
        }
    }

    /// What counts for a job. A model with weights of its own counts only for jobs that can use it.
    fn usage(&self, team: TeamId, models: &UsableModels<'_>) -> Served {
        let weighted = self.state.teams.tree.weighted_models.iter();
        weighted
            .filter(|model| models.weighted.is_none() && !models.all.contains(&model.as_str()))
            .map(|model| self.usage_of(team, Some(model)))
            .fold(self.usage_of(team, models.weighted), Served::without)
    }

    /// Among siblings, the least goes first.
    fn served(&self, team: &TeamNode, models: &UsableModels<'_>) -> Served {
        let (usage, weight) = (self.usage(team.id, models), weight(team, models));
        Served {
            past: usage.past / weight,
            total: usage.total / weight,
        }
    }

    /// The same for the jobs of a team itself, which compete with the teams below it at a weight of 1.
    pub(crate) fn served_itself(&self, team: TeamId, models: &UsableModels<'_>) -> Served {
        let tree = &self.state.teams.tree;
        let children = tree.get(team).map_or(&[][..], |team| &team.children);
        if tree.ids.is_empty() || children.is_empty() && team != TeamId::ROOT {
            return Served::default();
        }
        (children.iter().map(|child| self.usage(*child, models)))
            .fold(self.usage(team, models), Served::without)
    }

    /// What `level` has had for its weight when the turn comes to a job of `team`, at or below it. What other teams there are owed and
    /// could not take counts too, or `team` would use up their part of the level's share.
    pub(crate) fn rank(
        &self,
        level: &TeamNode,
        team: TeamId,
        models: &UsableModels<'_>,
        passed: &[Passed<'_>],
    ) -> u128 {
        let passed = if level.children.is_empty() {
            &[]
        } else {
            passed
        };
        let owed = passed.iter().filter_map(|passed| {
            let other = passed.job.spec.team();
            self.state.teams.tree.lineage(other).find(|above| {
                above.id == level.id && models.classes & !passed.models.classes == 0
            })?;
            let (behind, ahead) = (
                self.served_beside(other, team, models),
                self.served_beside(team, other, models),
            );
            let weight = super::branch(self.state, other, team)
                .last()
                .map_or(1, |rival| weight(rival, models));
            let demand = (u128::from(passed.milligpu) * u128::from(COUNTED_MS)) << 20;
            behind
                .is_behind(ahead)
                .then(|| demand.min((ahead.total - behind.total).saturating_mul(weight)))
        });
        (self.usage(level.id, models).total + owed.sum::<u128>()) / weight(level, models)
    }

    /// A team's usage for its weight at the level where its jobs compete with those of `other`.
    pub(crate) fn served_beside(
        &self,
        team: TeamId,
        other: TeamId,
        models: &UsableModels<'_>,
    ) -> Served {
        match super::branch(self.state, team, other).last() {
            Some(level) => self.served(level, models),
            None => self.served_itself(team, models),
        }
    }
}
