//! Explains which resource a job that can never start lacks, and suggests a request that would fit.

use std::collections::BTreeSet;

use berth_types::layout::has_features;
use berth_types::suitability::accepts_model;
use berth_types::{GroupSpec, MILLI, ResourceCounts, ValidationError, custom_resources};

use super::fit::{workers_on, workers_that_fit};
use crate::{NodeShape, State};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const MAX_NAMED_MODELS: usize = 8;
/// Suggestions are searched in steps of a hundredth of a CPU, and of 64 MiB.
const CPU_STEP: u64 = 10;
const MEMORY_STEP: u64 = 64 * MIB;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ResourceKind {
    Gpus,
    Cpus,
    Memory,
}

impl ResourceKind {
    const ALL: [ResourceKind; 3] = [ResourceKind::Gpus, ResourceKind::Cpus, ResourceKind::Memory];

    fn name(self) -> &'static str {
        match self {
            ResourceKind::Gpus => "GPUs",
            ResourceKind::Cpus => "CPUs",
            ResourceKind::Memory => "memory",
        }
    }

    /// Returns the resource's key in a job file.
    fn key(self) -> &'static str {
        match self {
            ResourceKind::Gpus => "gpus",
            ResourceKind::Cpus => "cpus",
            ResourceKind::Memory => "memory",
        }
    }

    /// Returns the group with `amount` of this resource per worker.
    fn with_amount(self, group: &GroupSpec, amount: u64) -> GroupSpec {
        let mut group = group.clone();
        let clamped = u32::try_from(amount).unwrap_or(u32::MAX);
        match self {
            ResourceKind::Gpus => group.resources.milligpu = clamped,
            ResourceKind::Cpus => group.resources.millicpu = clamped,
            ResourceKind::Memory => group.resources.mem_bytes = amount,
        }
        group
    }

    /// Formats the amount that each worker requests.
    fn describe(self, group: &GroupSpec) -> String {
        let request = &group.resources;
        match self {
            ResourceKind::Gpus => format_gpus(request.milligpu.into()),
            ResourceKind::Cpus => format_milli(request.millicpu.into(), "CPU"),
            ResourceKind::Memory => format!("{} of memory", format_bytes(request.mem_bytes)),
        }
    }

    /// Returns the largest amount with which all workers fit, as a line of a job file.
    fn suggestion(self, state: &State, group: &GroupSpec) -> Option<String> {
        let (current, step) = match self {
            // With less of a GPU it would be a different job.
            ResourceKind::Gpus => return None,
            ResourceKind::Cpus => (u64::from(group.resources.millicpu), CPU_STEP),
            ResourceKind::Memory => (group.resources.mem_bytes, MEMORY_STEP),
        };
        // Binary search for the largest number of steps that fits.
        let mut low = 0;
        let mut high = current / step + 1;
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            if all_workers_fit(state, &self.with_amount(group, middle * step)) {
                low = middle;
            } else {
                high = middle;
            }
        }
        let amount = round_down(low * step, rounding_steps(self));
        (amount > 0).then(|| match self {
            ResourceKind::Memory => {
                format!("memory = \"{}\"", format_bytes(amount).replace(' ', ""))
            }
            _ => format!("cpus = {}", amount as f64 / f64::from(MILLI)),
        })
    }
}

/// Returns the round amounts whose multiples people request, largest first.
fn rounding_steps(kind: ResourceKind) -> &'static [u64] {
    match kind {
        ResourceKind::Memory => &[GIB, 256 * MIB],
        // In thousandths: a half, a quarter and a tenth.
        ResourceKind::Gpus | ResourceKind::Cpus => &[500, 250, 100],
    }
}

/// Rounds down to a multiple of the largest step that does not exceed the amount.
fn round_down(amount: u64, steps: &[u64]) -> u64 {
    let step = steps.iter().find(|step| amount >= **step);
    step.map_or(amount, |step| amount - amount % step)
}

fn all_workers_fit(state: &State, group: &GroupSpec) -> bool {
    let needed = u64::from(group.min_workers);
    workers_that_fit(state, group, needed) >= needed
}

/// Returns the resources that keep some of a group's workers from fitting.
fn scarce_resources(state: &State, group: &GroupSpec) -> Vec<ResourceKind> {
    let only = |kind: &ResourceKind| {
        let others = ResourceKind::ALL.into_iter().filter(|other| other != kind);
        others.fold(group.clone(), |group, other| other.with_amount(&group, 0))
    };
    let mut kinds = ResourceKind::ALL.to_vec();
    kinds.retain(|kind| !all_workers_fit(state, &only(kind)));
    if !kinds.is_empty() {
        return kinds;
    }
    // Each resource suffices, but on different nodes. GPUs come last, since other requests are easier to reduce.
    for kind in [ResourceKind::Cpus, ResourceKind::Memory, ResourceKind::Gpus] {
        if all_workers_fit(state, &kind.with_amount(group, 0)) {
            return vec![kind];
        }
    }
    ResourceKind::ALL.to_vec()
}

/// Explains why only `capacity` of a group's workers fit.
pub(super) fn shortage_error(
    state: &State,
    index: usize,
    group: &GroupSpec,
    capacity: u64,
) -> ValidationError {
    let needed = group.min_workers;
    let field = format!("groups[{index}].min_workers");
    let workers = if capacity == 1 { "worker" } else { "workers" };
    // Counted resources, such as scratch space, are the cause if everything fits without them.
    let mut without_counted = group.clone();
    without_counted.resources.counted = ResourceCounts::default();
    if all_workers_fit(state, &without_counted) {
        let taken = Vec::from_iter(group.resources.counted.descriptions()).join(" and ");
        let message = format!(
            "{needed} workers are asked for, and the cluster has room for {capacity}: each worker takes {taken}"
        );
        let hint = format!("ask for less of that, or for {capacity} {workers}");
        return ValidationError::new(field, message, hint);
    }

    let group = &without_counted;
    let kinds = scarce_resources(state, group);
    let names: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
    let taken: Vec<String> = kinds.iter().map(|kind| kind.describe(group)).collect();
    let message = format!(
        "{needed} workers are asked for, and the cluster has {} for {capacity}: each worker takes {}",
        names.join(" and "),
        taken.join(" and ")
    );
    let mut hint = format!("ask for {capacity} {workers}");
    if let [kind] = kinds[..]
        && let Some(suggestion) = kind.suggestion(state, group)
    {
        hint = format!("{suggestion} would do; or {hint}");
    }
    ValidationError::new(field, message, hint)
}

/// Explains why one worker fits on no node. Only the first cause is given, in the order in which people think of them.
pub(super) fn worker_size_error(state: &State, index: usize, group: &GroupSpec) -> ValidationError {
    let shapes: Vec<&NodeShape> = state.shapes.keys().map(AsRef::as_ref).collect();
    let labelled: Vec<&NodeShape> = shapes
        .iter()
        .copied()
        .filter(|shape| group.constraints().accepts_host(*shape))
        .collect();
    let shortage = if labelled.is_empty() {
        Some(label_shortage(&shapes, group))
    } else {
        gpu_shortage(&labelled, group).or_else(|| host_shortage(&labelled, group))
    };
    let Shortage {
        field,
        message,
        hint,
    } = shortage.unwrap_or_else(|| combined_shortage(&labelled, group));
    ValidationError::new(format!("groups[{index}].{field}"), message, hint)
}

/// A validation error whose field is relative to its group.
struct Shortage {
    field: &'static str,
    message: String,
    hint: String,
}

impl Shortage {
    fn new(field: &'static str, message: String, hint: impl Into<String>) -> Self {
        Self {
            field,
            message,
            hint: hint.into(),
        }
    }
}

fn label_shortage(shapes: &[&NodeShape], group: &GroupSpec) -> Shortage {
    let exists = |(key, value): &(&String, &String)| {
        let mut nodes = shapes.iter();
        nodes.any(|shape| shape.labels.get(*key) == Some(*value))
    };
    let features = group.constraints().features;
    if !features.is_empty() && !shapes.iter().any(|shape| has_features(*shape, features)) {
        let message = format!("no node has `{}`", features.join("|").escape_debug());
        let hint = "`sinfo -o '%N %f'` shows the features of nodes";
        return Shortage::new("layout.features", message, hint);
    }
    let describe =
        |(key, value): (&String, &String)| format!("`{key}={value}`").escape_debug().to_string();
    let missing = group.node_labels.iter().find(|label| !exists(label));
    let message = match missing {
        Some(label) => format!("no node has the label {}", describe(label)),
        None => "no node has all of these labels together".to_owned(),
    };
    let hint = "`berth node NAME` shows the labels of a node";
    Shortage::new("node_labels", message, hint)
}

fn gpu_shortage(shapes: &[&NodeShape], group: &GroupSpec) -> Option<Shortage> {
    let request = &group.resources;
    let devices = request.devices();
    let max = shapes.iter().map(|s| s.gpu_count()).max().unwrap_or(0);
    if devices > max {
        let message = format!("{devices} GPUs for one worker, but no node has more than {max}");
        let hint = match max {
            0 => "no node of this cluster offers GPUs; `berth nodes` lists them",
            _ => "use more workers with fewer GPUs each",
        };
        return Some(Shortage::new("resources.gpus", message, hint));
    }

    let suitable = |shape: &&NodeShape| group.constraints().acceptable_gpus(*shape);
    let max_suitable = shapes.iter().map(suitable).max().unwrap_or(0);
    if devices <= max_suitable {
        return None;
    }

    let types = request.gpu_types.join(" or ").escape_debug().to_string();
    let gpus = || shapes.iter().flat_map(|shape| shape.gpus.keys());
    let accepted = gpus().filter(|(model, _)| accepts_model(&request.gpu_types, model));
    let Some(memory) = accepted.map(|(_, mem_bytes)| *mem_bytes).max() else {
        // A request without a type accepts every GPU except MIG instances.
        let message = if types.is_empty() {
            "the nodes have only MIG instances, which a job requests by profile".to_owned()
        } else {
            format!("no node has a GPU of type {types}")
        };
        let models: BTreeSet<&str> = gpus().map(|(model, _)| model.as_str()).collect();
        let shown: Vec<&str> = models.iter().copied().take(MAX_NAMED_MODELS).collect();
        let hint = format!("this cluster has {}", shown.join(", "));
        return Some(Shortage::new("resources.gpu_types", message, hint));
    };
    let kind: &str = if types.is_empty() { "GPU" } else { &types };
    if memory < request.gpu_mem_bytes {
        let message = format!(
            "{} of memory for each GPU, but no {kind} has more than {}",
            format_bytes(request.gpu_mem_bytes),
            format_bytes(memory)
        );
        return Some(Shortage::new(
            "resources.gpu_memory",
            message,
            "ask for less",
        ));
    }

    // Suitable GPUs exist, but no node has enough of them.
    let field = if request.gpu_types.is_empty() && request.gpu_mem_bytes > 0 {
        "resources.gpu_memory"
    } else {
        "resources.gpu_types"
    };
    let mut description = match request.gpu_types.is_empty() {
        true if request.gpu_mem_bytes == 0 => "GPUs that are no MIG instances".to_owned(),
        true => "GPUs".to_owned(),
        false => format!("GPUs of type {types}"),
    };
    if request.gpu_mem_bytes > 0 {
        description += &format!(" with at least {}", format_bytes(request.gpu_mem_bytes));
    }
    let message =
        format!("{devices} {description} for one worker, but no node has more than {max_suitable}");
    let hint = "use more workers with fewer GPUs each, or accept other GPUs";
    Some(Shortage::new(field, message, hint))
}

fn host_shortage(shapes: &[&NodeShape], group: &GroupSpec) -> Option<Shortage> {
    let request = &group.resources;
    let cpus = shapes.iter().map(|s| s.millicpu).max().unwrap_or(0);
    if request.millicpu > cpus {
        let message = format!(
            "{} for one worker, but no node has more than {}",
            ResourceKind::Cpus.describe(group),
            f64::from(cpus) / f64::from(MILLI)
        );
        return Some(Shortage::new("resources.cpus", message, "ask for fewer"));
    }
    let declared = shapes.iter().map(|shape| &shape.counted);
    if let Some((name, max)) = request.counted.first_unsatisfiable(declared) {
        return Some(counted_shortage(name, request.counted.get(name), max));
    }
    let memory = shapes.iter().map(|s| s.mem_bytes).max().unwrap_or(0);
    (request.mem_bytes > memory).then(|| {
        let message = format!(
            "{} for one worker, but no node has more than {}",
            ResourceKind::Memory.describe(group),
            format_bytes(memory)
        );
        Shortage::new("resources.memory", message, "ask for less")
    })
}

fn counted_shortage(name: &str, requested: u64, max: u64) -> Shortage {
    let field = match name {
        custom_resources::SCRATCH => "resources.scratch",
        custom_resources::BANDWIDTH => "resources.bandwidth",
        _ => "resources.custom_resources",
    };
    let (available, hint) = match max {
        0 => (
            "any".to_owned(),
            "`berth node NAME` lists the resources that a node declares",
        ),
        _ => (
            format!("more than {}", custom_resources::format_amount(name, max)),
            "ask for less",
        ),
    };
    let message = format!(
        "{} for one worker, but no node has {available}",
        custom_resources::format_amount(name, requested)
    );
    Shortage::new(field, message, hint)
}

/// Explains the case in which some node meets each request, but none meets all.
fn combined_shortage(shapes: &[&NodeShape], group: &GroupSpec) -> Shortage {
    let helps = |kind: &ResourceKind| {
        let without = kind.with_amount(group, 0);
        shapes.iter().any(|shape| workers_on(shape, &without) > 0)
    };
    let requests: Vec<String> = ResourceKind::ALL
        .into_iter()
        .filter(|kind| kind.with_amount(group, 0) != *group)
        .map(|kind| kind.describe(group))
        .chain(group.resources.counted.descriptions())
        .collect();
    let message = format!(
        "no single node has {} for one worker",
        requests.join(" and ")
    );
    let keys_to_lower: Vec<&str> = ResourceKind::ALL
        .into_iter()
        .filter(helps)
        .map(ResourceKind::key)
        .collect();
    let hint = if keys_to_lower.is_empty() {
        "ask for less".to_owned()
    } else {
        format!("lower {}", keys_to_lower.join(" or "))
    };
    Shortage::new("resources", message, hint)
}

/// Formats an amount as `1 GPU` or `0.5 GPUs`.
pub(crate) fn format_gpus(milligpu: u64) -> String {
    format_milli(milligpu, "GPU")
}

fn format_milli(milli: u64, word: &str) -> String {
    let number = milli as f64 / f64::from(MILLI);
    let plural = if milli == u64::from(MILLI) { "" } else { "s" };
    format!("{number} {word}{plural}")
}

/// Bytes with a unit, with at most one decimal and rounded down: `79.6 GiB`.
pub(super) fn format_bytes(bytes: u64) -> String {
    let (unit, name) = match bytes {
        0..GIB => (MIB, "MiB"),
        _ => (GIB, "GiB"),
    };
    let tenths = u128::from(bytes) * 10 / u128::from(unit);
    format!("{} {name}", tenths as f64 / 10.0)
}
