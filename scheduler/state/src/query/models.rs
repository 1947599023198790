//! GPU models that a job asks for, by the names that its cluster has for them.

use std::collections::BTreeSet;

use berth_types::{JobSpec, Resources, gpu_model};

use crate::State;

/// The label with a site's own name for a node's GPUs, as in Slurm's `gres.conf`.
const TYPE_LABEL: &str = "gpu-type";

/// The job with the GPU models as nodes call them: `NVIDIA A100-SXM4-40GB` becomes `a100` with at least 40 GB. `None` if it
/// names them so already.
///
/// Whoever takes a submission asks; the log then says what was meant, and all masters read it alike.
pub fn with_known_models(state: &State, spec: &JobSpec) -> Option<JobSpec> {
    let is_typed = |r: &Resources| !r.gpu_types.is_empty();
    if !spec.groups.iter().any(|group| is_typed(&group.resources)) {
        return None;
    }
    let gpus = state.shapes.keys().flat_map(|shape| shape.gpus.keys());
    let known: BTreeSet<(&str, u64)> = gpus.map(|(model, mem)| (model.as_str(), *mem)).collect();
    let mut named = spec.clone();
    for group in &mut named.groups {
        by_label(state, &mut group.resources, &known);
        name(&mut group.resources, &known);
    }
    (named != *spec).then_some(named)
}

/// A type that means no model stands for the models of the nodes that have it as their label.
fn by_label(state: &State, wants: &mut Resources, known: &BTreeSet<(&str, u64)>) {
    for wanted in std::mem::take(&mut wants.gpu_types) {
        let labelled = state.shapes.keys().filter(|shape| {
            (shape.labels.get(TYPE_LABEL)).is_some_and(|label| label.eq_ignore_ascii_case(&wanted))
        });
        let models = BTreeSet::from_iter(
            labelled
                .flat_map(|shape| shape.gpus.keys())
                .map(|(model, _)| model.clone()),
        );
        match models.is_empty()
            || known
                .iter()
                .any(|(model, _)| gpu_model::is_same(&wanted, model))
        {
            true => wants.gpu_types.push(wanted),
            false => wants.gpu_types.extend(models),
        }
    }
}

fn name(wants: &mut Resources, known: &BTreeSet<(&str, u64)>) {
    let mut types: Vec<String> = Vec::new();
    let mut add = |model: &str| {
        if !types.iter().any(|t| t.eq_ignore_ascii_case(model)) {
            types.push(model.to_owned());
        }
    };
    let mut memory = Some(u64::MAX);
    for wanted in &wants.gpu_types {
        let instances = known.iter().map(|(model, _)| *model);
        let instances = Vec::from_iter(instances.filter(|m| gpu_model::names_instance(wanted, m)));
        if !instances.is_empty() {
            instances.into_iter().for_each(&mut add);
            // The memory in such a name is the whole GPU's.
            memory = None;
            continue;
        }
        let is_known = known.iter().any(|(m, _)| m.eq_ignore_ascii_case(wanted));
        let alike = known.iter().filter(|(m, _)| gpu_model::is_same(wanted, m));
        let alike: Vec<_> = alike.collect();
        if is_known {
            add(wanted);
            let spellings = alike.iter().filter(|(model, _)| also_means(wanted, model));
            spellings.for_each(|(model, _)| add(model));
        } else if alike.is_empty() && !gpu_model::is_long(wanted) {
            add(wanted);
        } else if alike.is_empty() {
            add(&gpu_model::short(wanted));
        } else {
            alike.iter().for_each(|(model, _)| add(model));
        }
        // A GPU whose driver does not tell its memory would never do.
        let told = gpu_model::memory_bytes(wanted);
        let told = told.filter(|_| alike.is_empty() || alike.iter().any(|(_, mem)| *mem > 0));
        memory = memory.and_then(|least| Some(least.min(told?)));
    }
    if let Some(least) = memory.filter(|_| !types.is_empty() && wants.gpu_mem_bytes == 0) {
        wants.gpu_mem_bytes = least;
    }
    wants.gpu_types = types;
}

/// Whether a name that nodes declare also means another declared name of its model. The short name means all of them, and the
/// driver's name means the short one. Other names tell variants apart, as `h100-sxm` and `h100-pcie` do, and stay apart.
fn also_means(wanted: &str, other: &str) -> bool {
    let is_short = |name: &str| {
        gpu_model::short(name).eq_ignore_ascii_case(name) && gpu_model::memory_bytes(name).is_none()
    };
    is_short(wanted) || (gpu_model::is_long(wanted) && is_short(other))
}
