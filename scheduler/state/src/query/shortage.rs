//! What a job that can never start is short of, and how much less would do.

use std::collections::BTreeSet;

use berth_types::custom_resources;
use berth_types::suitability::accepts_model;
use berth_types::{Fault, GroupSpec, MILLI};

use super::fit::{workers_on, workers_that_fit};
use crate::{NodeShape, State};

/// Most names in one message.
const MAX_NAMED: usize = 8;
/// Step of amounts that are advised: a hundredth of a CPU, and 64 MiB.
const CPU_STEP: u64 = 10;
const MEMORY_STEP: u64 = 64 << 20;

/// Something that workers take of a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Gpus,
    Cpus,
    Memory,
}

impl Part {
    const ALL: [Part; 3] = [Part::Gpus, Part::Cpus, Part::Memory];

    fn name(self) -> &'static str {
        match self {
            Part::Gpus => "GPUs",
            Part::Cpus => "CPUs",
            Part::Memory => "memory",
        }
    }

    /// Its key in a job file.
    fn key(self) -> &'static str {
        match self {
            Part::Gpus => "gpus",
            Part::Cpus => "cpus",
            Part::Memory => "memory",
        }
    }

    /// The group with another amount of it for each worker.
    fn with(self, group: &GroupSpec, amount: u64) -> GroupSpec {
        let mut group = group.clone();
        let small = u32::try_from(amount).unwrap_or(u32::MAX);
        match self {
            Part::Gpus => group.resources.milligpu = small,
            Part::Cpus => group.resources.millicpu = small,
            Part::Memory => group.resources.mem_bytes = amount,
        }
        group
    }

    /// What each worker takes of it, for people.
    fn of(self, group: &GroupSpec) -> String {
        let r = &group.resources;
        match self {
            Part::Gpus => gpus_of(r.milligpu.into()),
            Part::Cpus => counted(r.millicpu.into(), "CPU"),
            Part::Memory => format!("{} of memory", size(r.mem_bytes)),
        }
    }

    /// The largest amount with which all workers fit, as a job file says it.
    fn advice(self, state: &State, group: &GroupSpec) -> Option<String> {
        let enough = u64::from(group.min_workers);
        let (now, step) = match self {
            // Half of a GPU is another job.
            Part::Gpus => return None,
            Part::Cpus => (u64::from(group.resources.millicpu), CPU_STEP),
            Part::Memory => (group.resources.mem_bytes, MEMORY_STEP),
        };
        let fits =
            |steps: u64| workers_that_fit(state, &self.with(group, steps * step), enough) >= enough;
        let (mut low, mut high) = (0, now / step + 1);
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            if fits(middle) {
                low = middle;
            } else {
                high = middle;
            }
        }
        let most = round(low * step, steps_for_people(self));
        (most > 0).then(|| match self {
            Part::Memory => format!("memory = \"{}\"", size(most).replace(' ', "")),
            _ => format!("cpus = {}", most as f64 / f64::from(MILLI)),
        })
    }
}

/// Amounts whose multiples people ask for, largest first.
fn steps_for_people(part: Part) -> &'static [u64] {
    match part {
        Part::Memory => &[1 << 30, 256 << 20],
        Part::Gpus | Part::Cpus => &[500, 250, 100],
    }
}

/// The next multiple below of the largest step that is not above the amount.
fn round(amount: u64, steps: &[u64]) -> u64 {
    let step = steps.iter().find(|step| amount >= **step);
    step.map_or(amount, |step| amount - amount % step)
}

/// Some workers fit, and not as many as the group needs.
pub(super) fn short_of(state: &State, index: usize, group: &GroupSpec, most: u64) -> Fault {
    let enough = u64::from(group.min_workers);
    let fits = |group: &GroupSpec| workers_that_fit(state, group, enough) >= enough;
    let mut without_counted = group.clone();
    without_counted.resources.counted = berth_types::Counts::default();
    if fits(&without_counted) {
        let taken = Vec::from_iter(group.resources.counted.texts()).join(" and ");
        let what = format!(
            "{enough} workers are asked for, and the cluster has room for {most}: each worker takes {taken}"
        );
        let hint = format!(
            "ask for less of that, or for {most} {}",
            plural("worker", most)
        );
        return Fault::new(format!("groups[{index}].min_workers"), what, hint);
    }
    let group = &without_counted;
    let only = |part: &Part| {
        let others = Part::ALL.into_iter().filter(|other| other != part);
        others.fold(group.clone(), |group, other| other.with(&group, 0))
    };
    let mut parts = Part::ALL.to_vec();
    parts.retain(|part| !fits(&only(part)));
    if parts.is_empty() {
        // There is enough of each, on different nodes. Less of something else is easier to ask for than fewer GPUs.
        let in_order = [Part::Cpus, Part::Memory, Part::Gpus];
        parts = in_order.to_vec();
        parts.retain(|part| fits(&part.with(group, 0)));
        parts.truncate(1);
    }
    if parts.is_empty() {
        parts = Part::ALL.to_vec();
    }
    let names: Vec<&str> = parts.iter().map(|part| part.name()).collect();
    let taken: Vec<String> = parts.iter().map(|part| part.of(group)).collect();
    let what = format!(
        "{enough} workers are asked for, and the cluster has {} for {most}: each worker takes {}",
        names.join(" and "),
        taken.join(" and ")
    );
    let fewer = format!("ask for {most} {}", plural("worker", most));
    let advice = match parts.as_slice() {
        [part] => part.advice(state, group),
        _ => None,
    };
    let hint = match advice {
        Some(advice) => format!("{advice} would do; or {fewer}"),
        None => fewer,
    };
    Fault::new(format!("groups[{index}].min_workers"), what, hint)
}

/// What about a worker is too much for every node: the first thing, in the order in which people think of them.
pub(super) fn too_large(state: &State, index: usize, group: &GroupSpec) -> Fault {
    let shapes: Vec<&NodeShape> = state.shapes.keys().map(AsRef::as_ref).collect();
    let labelled: Vec<&NodeShape> = (shapes.iter().copied())
        .filter(|shape| group.constraints().allow_host(*shape))
        .collect();
    let found = if labelled.is_empty() {
        Some(no_labels(&shapes, group))
    } else {
        no_gpus(&labelled, group).or_else(|| no_host(&labelled, group))
    };
    let (field, what, hint) = found.unwrap_or_else(|| no_node(&labelled, group));
    Fault::new(format!("groups[{index}].{field}"), what, hint)
}

type Found = (&'static str, String, String);

fn no_labels(shapes: &[&NodeShape], group: &GroupSpec) -> Found {
    let is_there = |(key, value): &(&String, &String)| {
        let mut nodes = shapes.iter();
        nodes.any(|shape| shape.labels.get(*key) == Some(*value))
    };
    let features = group.constraints().features;
    if !features.is_empty()
        && !shapes
            .iter()
            .any(|shape| berth_types::layout::has_features(*shape, features))
    {
        let what = format!("no node has `{}`", features.join("|").escape_debug());
        return (
            "layout.features",
            what,
            "`sinfo -o '%N %f'` shows the features of nodes".to_owned(),
        );
    }
    let told =
        |(key, value): (&String, &String)| format!("`{key}={value}`").escape_debug().to_string();
    let missing = group.node_labels.iter().find(|label| !is_there(label));
    let what = match missing {
        Some(label) => format!("no node has the label {}", told(label)),
        None => "no node has all of these labels together".to_owned(),
    };
    let hint = "`berth node NAME` shows the labels of a node";
    ("node_labels", what, hint.to_owned())
}

fn no_gpus(shapes: &[&NodeShape], group: &GroupSpec) -> Option<Found> {
    let needs = &group.resources;
    let devices = needs.devices();
    let most = shapes.iter().map(|s| s.gpu_count()).max().unwrap_or(0);
    if devices > most {
        let what = format!("{devices} GPUs for one worker, but no node has more than {most}");
        let hint = match most {
            0 => "no node of this cluster offers GPUs; `berth nodes` lists them",
            _ => "use more workers with fewer GPUs each",
        };
        return Some(("resources.gpus", what, hint.to_owned()));
    }
    let suitable = |s: &&NodeShape| group.constraints().acceptable_gpus(*s);
    let most = shapes.iter().map(suitable).max().unwrap_or(0);
    if devices <= most {
        return None;
    }
    let types = needs.gpu_types.join(" or ").escape_debug().to_string();
    let gpus = || shapes.iter().flat_map(|shape| shape.gpus.keys());
    let is_named = |model: &str| accepts_model(&needs.gpu_types, model);
    let memory = gpus().filter(|(model, _)| is_named(model)).map(|gpu| gpu.1);
    let Some(memory) = memory.max() else {
        let what = match types.is_empty() {
            true => "the nodes have only MIG instances, which a job requests by profile".to_owned(),
            false => format!("no node has a GPU of type {types}"),
        };
        let models: BTreeSet<&str> = gpus().map(|(model, _)| model.as_str()).collect();
        let shown: Vec<&str> = models.iter().copied().take(MAX_NAMED).collect();
        let hint = format!("this cluster has {}", shown.join(", "));
        return Some(("resources.gpu_types", what, hint));
    };
    let kind: &str = if types.is_empty() { "GPU" } else { &types };
    if memory < needs.gpu_mem_bytes {
        let what = format!(
            "{} of memory for each GPU, but no {kind} has more than {}",
            size(needs.gpu_mem_bytes),
            size(memory)
        );
        return Some(("resources.gpu_memory", what, "ask for less".to_owned()));
    }
    let field = match needs.gpu_types.is_empty() && needs.gpu_mem_bytes > 0 {
        true => "resources.gpu_memory",
        false => "resources.gpu_types",
    };
    let mut such = match needs.gpu_types.is_empty() {
        true if needs.gpu_mem_bytes == 0 => "GPUs that are no MIG instances".to_owned(),
        true => "GPUs".to_owned(),
        false => format!("GPUs of type {types}"),
    };
    if needs.gpu_mem_bytes > 0 {
        such = format!("{such} with at least {}", size(needs.gpu_mem_bytes));
    }
    let what = format!("{devices} {such} for one worker, but no node has more than {most}");
    let hint = "use more workers with fewer GPUs each, or accept other GPUs";
    Some((field, what, hint.to_owned()))
}

fn no_host(shapes: &[&NodeShape], group: &GroupSpec) -> Option<Found> {
    let needs = &group.resources;
    let cpus = shapes.iter().map(|s| s.millicpu).max().unwrap_or(0);
    if needs.millicpu > cpus {
        let what = format!(
            "{} for one worker, but no node has more than {}",
            Part::Cpus.of(group),
            f64::from(cpus) / f64::from(MILLI)
        );
        return Some(("resources.cpus", what, "ask for fewer".to_owned()));
    }
    if let Some((name, most)) = needs.counted.beyond(shapes.iter().map(|s| &s.counted)) {
        return Some(no_counted(name, needs.counted.get(name), most));
    }
    let memory = shapes.iter().map(|s| s.mem_bytes).max().unwrap_or(0);
    (needs.mem_bytes > memory).then(|| {
        let what = format!(
            "{} for one worker, but no node has more than {}",
            Part::Memory.of(group),
            size(memory)
        );
        ("resources.memory", what, "ask for less".to_owned())
    })
}

fn no_counted(name: &str, wanted: u64, most: u64) -> Found {
    let field = match name {
        custom_resources::SCRATCH => "resources.scratch",
        custom_resources::BANDWIDTH => "resources.bandwidth",
        _ => "resources.custom_resources",
    };
    let (has, hint) = match most {
        0 => (
            "any".to_owned(),
            "`berth node NAME` lists the resources that a node declares",
        ),
        _ => (
            format!("more than {}", custom_resources::text(name, most)),
            "ask for less",
        ),
    };
    let what = format!(
        "{} for one worker, but no node has {has}",
        custom_resources::text(name, wanted)
    );
    (field, what, hint.to_owned())
}

/// Each wish is met by some node, and no node meets all.
fn no_node(shapes: &[&NodeShape], group: &GroupSpec) -> Found {
    let helps = |part: &Part| {
        let less = part.with(group, 0);
        shapes.iter().any(|shape| workers_on(shape, &less) > 0)
    };
    let wishes: Vec<String> = (Part::ALL.into_iter())
        .filter(|part| part.with(group, 0) != *group)
        .map(|part| part.of(group))
        .chain(group.resources.counted.texts())
        .collect();
    let what = format!("no single node has {} for one worker", wishes.join(" and "));
    let less: Vec<&str> = Part::ALL.into_iter().filter(helps).map(Part::key).collect();
    let hint = match less.is_empty() {
        true => "ask for less".to_owned(),
        false => format!("lower {}", less.join(" or ")),
    };
    ("resources", what, hint)
}

/// `1 GPU`, `0.5 GPUs`.
pub(crate) fn gpus_of(milligpu: u64) -> String {
    counted(milligpu, "GPU")
}

fn counted(milli: u64, word: &str) -> String {
    let number = milli as f64 / f64::from(MILLI);
    let plural = if milli == u64::from(MILLI) { "" } else { "s" };
    format!("{number} {word}{plural}")
}

fn plural(word: &str, count: u64) -> String {
    match count {
        1 => word.to_owned(),
        _ => format!("{word}s"),
    }
}

/// Bytes with a unit, with at most one decimal and rounded down: `79.6 GiB`.
pub(super) fn size(bytes: u64) -> String {
    let (unit, name) = match bytes {
        0..1_073_741_824 => (1u64 << 20, "MiB"),
        _ => (1 << 30, "GiB"),
    };
    let tenths = u128::from(bytes) * 10 / u128::from(unit);
    format!("{} {name}", tenths as f64 / 10.0)
}
