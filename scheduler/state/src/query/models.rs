//! Translates the GPU models that a job requests into the names that the cluster's nodes use.

use std::collections::BTreeSet;

use berth_types::{JobSpec, WorkerResources, gpu_model};

use crate::State;

/// The label with a site's own name for a node's GPUs, as in Slurm's `gres.conf`.
const TYPE_LABEL: &str = "gpu-type";

/// The cluster's GPUs, as pairs of model and memory in bytes.
type AvailableGpus<'a> = BTreeSet<(&'a str, u64)>;

/// Returns the spec with GPU models as nodes name them: `NVIDIA A100-SXM4-40GB` becomes `a100` with at least 40 GB.
/// Returns `None` if nothing changes.
///
/// This runs before a submission is proposed, so the log has the resolved names and all masters read them alike.
pub fn resolve_gpu_models(state: &State, spec: &JobSpec) -> Option<JobSpec> {
    let mut groups = spec.groups.iter();
    if groups.all(|group| group.resources.gpu_types.is_empty()) {
        return None;
    }
    let gpus = state.shapes.keys().flat_map(|shape| shape.gpus.keys());
    let available: AvailableGpus = gpus.map(|(model, mem)| (model.as_str(), *mem)).collect();
    let mut resolved = spec.clone();
    for group in &mut resolved.groups {
        resolve_labels(state, &mut group.resources, &available);
        resolve_names(&mut group.resources, &available);
    }
    (resolved != *spec).then_some(resolved)
}

/// Replaces a type that names no model with the models of the nodes that have it as their label.
fn resolve_labels(state: &State, resources: &mut WorkerResources, available: &AvailableGpus) {
    for requested in std::mem::take(&mut resources.gpu_types) {
        let labelled = state.shapes.keys().filter(|shape| {
            let label = shape.labels.get(TYPE_LABEL);
            label.is_some_and(|label| label.eq_ignore_ascii_case(&requested))
        });
        let models: BTreeSet<_> = labelled
            .flat_map(|shape| shape.gpus.keys())
            .map(|(model, _)| model.clone())
            .collect();
        let names_model = available
            .iter()
            .any(|(model, _)| gpu_model::is_same(&requested, model));
        if names_model || models.is_empty() {
            resources.gpu_types.push(requested);
        } else {
            resources.gpu_types.extend(models);
        }
    }
}

/// Replaces each type with the nodes' names for it. If all types imply a memory size, the smallest is required.
fn resolve_names(resources: &mut WorkerResources, available: &AvailableGpus) {
    let mut types: Vec<String> = Vec::new();
    let mut add = |model: &str| {
        if !types.iter().any(|known| known.eq_ignore_ascii_case(model)) {
            types.push(model.to_owned());
        }
    };
    let models = || available.iter().map(|(model, _)| *model);
    // The smallest memory size that the names imply; `None` once a name implies none.
    let mut min_implied_bytes = Some(u64::MAX);
    for requested in &resources.gpu_types {
        let instances: Vec<_> = models()
            .filter(|model| gpu_model::matches_mig_model(requested, model))
            .collect();
        if !instances.is_empty() {
            instances.into_iter().for_each(&mut add);
            // The memory size in a MIG name is that of the whole GPU, not of the instance.
            min_implied_bytes = None;
            continue;
        }

        let same_model: Vec<_> = available
            .iter()
            .filter(|(model, _)| gpu_model::is_same(requested, model))
            .collect();
        if models().any(|model| model.eq_ignore_ascii_case(requested)) {
            add(requested);
            for (model, _) in &same_model {
                if is_alias_of(requested, model) {
                    add(model);
                }
            }
        } else if !same_model.is_empty() {
            same_model.iter().for_each(|(model, _)| add(model));
        } else if gpu_model::has_brand(requested) {
            // No node has this model, so only the spelling is normalised.
            add(&gpu_model::short_name(requested));
        } else {
            add(requested);
        }

        // A memory requirement would exclude every GPU whose driver reports no memory.
        let may_require = same_model.is_empty() || same_model.iter().any(|(_, mem)| *mem > 0);
        min_implied_bytes = match (min_implied_bytes, gpu_model::memory_bytes(requested)) {
            (Some(min_bytes), Some(implied)) if may_require => Some(min_bytes.min(implied)),
            _ => None,
        };
    }
    // An explicit memory request takes precedence.
    if let Some(min_bytes) = min_implied_bytes
        && !types.is_empty()
        && resources.gpu_mem_bytes == 0
    {
        resources.gpu_mem_bytes = min_bytes;
    }
    resources.gpu_types = types;
}

/// True if a request for one name of a model also accepts its `other` name. The short name (`a100`) accepts all names,
/// and the driver's name accepts the short one. Variants, such as `h100-sxm` and `h100-pcie`, stay distinct.
fn is_alias_of(requested: &str, other: &str) -> bool {
    let is_short = |name: &str| {
        gpu_model::short_name(name).eq_ignore_ascii_case(name)
            && gpu_model::memory_bytes(name).is_none()
    };
    is_short(requested) || (gpu_model::has_brand(requested) && is_short(other))
}
