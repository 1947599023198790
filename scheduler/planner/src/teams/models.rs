//! Determines which per-model quotas, limits and weights apply to a job that could run on several GPU models.

use std::collections::BTreeSet;

use berth_state::teams::{LimitExcess, ResourceTotals};
use berth_state::{Job, State};
use berth_types::limits::matches_model;
use berth_types::{JobSpec, MILLI};

use super::TeamAccounts;
use crate::capacity::ClusterCapacity;
use crate::capacity::shape::RequestShape;

/// The GPU models named in team settings that a job can use.
#[derive(Clone, Debug, Default)]
pub(crate) struct UsableModels<'a> {
    pub(crate) names: Vec<&'a str>,
    /// A model with its own fair-share weights, if the job can use no other.
    pub(crate) weighted: Option<&'a str>,
    /// True if per-model weights are configured and no GPU that the job can use is free.
    pub(crate) all_busy: bool,
    /// One bit per matching node class. Beyond 64 classes, bits are shared.
    pub(crate) class_bits: u64,
}

impl<'a> UsableModels<'a> {
    /// Finds the names in team settings that match the given GPU `models`.
    fn matching(state: &'a State, models: &BTreeSet<&str>) -> Self {
        let tree = &state.teams.tree;
        let matches_any = |name: &&String| models.iter().any(|model| matches_model(name, model));
        let matches_all = |name: &&String| models.iter().all(|model| matches_model(name, model));
        Self {
            names: tree
                .models
                .iter()
                .filter(matches_any)
                .map(String::as_str)
                .collect(),
            weighted: tree
                .weighted_models
                .iter()
                .filter(matches_any)
                .find(matches_all)
                .map(String::as_str),
            ..Self::default()
        }
    }

    /// Uses the GPU types that a job requests, without examining nodes.
    pub(crate) fn from_spec(state: &'a State, spec: &JobSpec) -> Self {
        let types: BTreeSet<&str> = spec
            .groups
            .iter()
            .flat_map(|group| &group.resources.gpu_types)
            .map(String::as_str)
            .collect();
        if !types.is_empty() {
            return Self::matching(state, &types);
        }
        Self {
            names: state.teams.tree.models.iter().map(String::as_str).collect(),
            ..Self::default()
        }
    }

    /// Uses the GPUs of the nodes that match a shape.
    pub(crate) fn from_shape(
        state: &'a State,
        capacity: &ClusterCapacity,
        shape: &RequestShape<'_>,
    ) -> Self {
        let class_bits = shape
            .classes()
            .fold(0, |bits, class| bits | (1 << (class % u64::BITS)));
        if state.teams.tree.models.is_empty() {
            return Self {
                class_bits,
                ..Self::default()
            };
        }

        let mut models = BTreeSet::new();
        for (group, by_class) in shape.groups.iter().zip(&*shape.matches) {
            if group.resources.milligpu == 0 {
                continue;
            }
            for (class, gpu_match) in capacity.classes.iter().zip(by_class) {
                for (index, gpu) in class.spec.gpus.iter().enumerate() {
                    if gpu_match.accepts(index) {
                        models.insert(gpu.model.as_str());
                    }
                }
            }
        }
        // `free_in_class` counts only whole GPUs, so a fraction may fit even if it is 0.
        let needs_whole_gpus = shape
            .groups
            .iter()
            .any(|group| group.resources.milligpu >= MILLI);
        Self {
            class_bits,
            all_busy: needs_whole_gpus
                && !state.teams.tree.weighted_models.is_empty()
                && shape
                    .classes()
                    .all(|class| capacity.free_in_class(class) == 0),
            ..Self::matching(state, &models)
        }
    }
}

impl<'a> TeamAccounts<'a> {
    /// Returns the `usable` models on which `milligpu` more would exceed a limit, and those limits.
    pub(crate) fn exhausted_models(
        &self,
        job: &Job,
        usable: &[&'a str],
        milligpu: u64,
    ) -> (Vec<&'a str>, Vec<LimitExcess<'a>>) {
        let exhausted = usable.iter().filter_map(|model| {
            let mut requested = ResourceTotals::NONE;
            requested.models.insert((*model).to_owned(), milligpu);
            Some((*model, self.headroom.excess(job, &requested)?))
        });
        exhausted.unzip()
    }
}
