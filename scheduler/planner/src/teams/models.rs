//! The GPU models of quotas, limits and weights, for jobs that could run on several.

use std::collections::BTreeSet;

use berth_state::teams::{Allocated, Excess};
use berth_state::{Job, State};
use berth_types::JobSpec;
use berth_types::limits::names_model;

use super::Teams;
use crate::capacity::Capacity;
use crate::capacity::shape::Shape;

/// Which of the models that settings name a job can use.
#[derive(Clone, Debug, Default)]
pub(crate) struct UsableModels<'a> {
    pub(crate) all: Vec<&'a str>,
    /// One with weights of its own, if the job can use no other.
    pub(crate) weighted: Option<&'a str>,
    /// Some models have weights, and no GPU for this job is free.
    pub(crate) are_busy: bool,
    /// A bit for each class of nodes that suits it. Beyond 64, classes share bits.
    pub(crate) classes: u64,
}

impl<'a> UsableModels<'a> {
    fn among(state: &'a State, models: &BTreeSet<&str>) -> Self {
        let tree = &state.teams.tree;
        let means_some = |name: &&String| models.iter().any(|model| names_model(name, model));
        let means_all = |name: &&String| models.iter().all(|model| names_model(name, model));
        Self {
            all: tree
                .models
                .iter()
                .filter(means_some)
                .map(String::as_str)
                .collect(),
            weighted: (tree
                .weighted_models
                .iter()
                .filter(means_some)
                .find(means_all))
            .map(String::as_str),
            ..Self::default()
        }
    }

    /// By the models that a job names, without a look at nodes.
    pub(crate) fn named(state: &'a State, spec: &JobSpec) -> Self {
        let types = spec
            .groups
            .iter()
            .flat_map(|group| &group.resources.gpu_types);
        let all = state.teams.tree.models.iter();
        match BTreeSet::from_iter(types.map(String::as_str)) {
            types if types.is_empty() => Self {
                all: all.map(String::as_str).collect(),
                ..Self::default()
            },
            types => Self::among(state, &types),
        }
    }

    /// By the nodes that suit a shape.
    pub(crate) fn of(state: &'a State, capacity: &Capacity, shape: &Shape<'_>) -> Self {
        let classes = shape
            .classes()
            .fold(0, |bits, class| bits | 1 << (class % 64));
        if state.teams.tree.models.is_empty() {
            return Self {
                classes,
                ..Self::default()
            };
        }
        let mut models = BTreeSet::new();
        for (_, by_class) in (shape.groups.iter().zip(&*shape.matches))
            .filter(|(group, _)| group.resources.milligpu > 0)
        {
            for (class, suitable) in capacity.classes.iter().zip(by_class) {
                let gpus = class
                    .spec
                    .gpus
                    .iter()
                    .enumerate()
                    .filter(|(at, _)| suitable.suits(*at));
                models.extend(gpus.map(|(_, gpu)| gpu.model.as_str()));
            }
        }
        let is_whole =
            (shape.groups.iter()).any(|group| group.resources.milligpu >= berth_types::MILLI);
        Self {
            classes,
            are_busy: is_whole
                && !state.teams.tree.weighted_models.is_empty()
                && shape
                    .classes()
                    .all(|class| capacity.free_in_class(class) == 0),
            ..Self::among(state, &models)
        }
    }
}

impl<'a> Teams<'a> {
    /// Those of these models of which a job may not take so many GPUs, each with its limit.
    pub(crate) fn full_models(
        &self,
        job: &Job,
        usable: &[&'a str],
        milligpu: u64,
    ) -> (Vec<&'a str>, Vec<Excess<'a>>) {
        let full = usable.iter().filter_map(|model| {
            let mut wanted = Allocated::NONE;
            wanted.models.insert((*model).to_owned(), milligpu);
            Some((*model, self.room.excess(job, &wanted)?))
        });
        full.unzip()
    }
}
