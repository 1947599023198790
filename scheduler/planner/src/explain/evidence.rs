//! The evidence in `berth why`: a summary per node class, and the requirements that no node meets.

use std::collections::BTreeMap;

use berth_state::{Node, State};
use berth_types::custom_resources::format_amount;
use berth_types::units::pluralise;
use berth_types::{GroupSpec, NodeMismatch, NodeState, WorkerResources};

use crate::capacity::class::NodeClass;
use crate::capacity::free::CapacityMode;
use crate::capacity::shape::GpuMatch;
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::explain::reason::{self, plural};
use crate::place::gpu_pick::{NodeFreeResources, worker_slots};

const MAX_LINES: usize = 16;

/// Whether a node is in service. The lines of one class appear in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NodeStatus {
    Ready,
    Draining,
    Lost,
    Quarantined,
}

/// Totals over the nodes of one class and status.
#[derive(Default)]
struct ClassTally {
    nodes: u32,
    gpus: u32,
    free_gpus: u32,
    max_free_per_node: u32,
    /// How many of the job's workers fit now.
    workers: u32,
    /// Nodes that have the GPUs for a worker, but not the CPUs, memory or counted resources.
    short_of_host_resources: u32,
    /// GPUs that the health model has taken out of service.
    unhealthy: usize,
    /// GPUs that other schedulers' pods use.
    foreign: usize,
    /// Healthy GPUs that Kubernetes does not offer.
    withheld: usize,
}

/// Returns one line per node class and status, such as `12 nodes with 8 a100 GPUs: 3 GPUs free of 96, needs 4 on one
/// node`. Of several groups, only the one with the most GPUs per worker is described.
pub(crate) fn class_summaries(state: &State, groups: &[GroupSpec]) -> Vec<String> {
    let Some(group) = groups.iter().max_by_key(|group| group.resources.milligpu) else {
        return Vec::new();
    };
    let capacity = ClusterCapacity::from_nodes(state.nodes.values(), CapacityMode::Current);
    let mut tallies: BTreeMap<(u32, NodeStatus), ClassTally> = BTreeMap::new();
    let shown_as = representative_classes(&capacity.classes, group);
    for (index, node) in (0u32..).zip(&capacity.nodes) {
        let status = match node.record.state() {
            NodeState::Ready if node.record.quarantined => NodeStatus::Quarantined,
            NodeState::Ready => NodeStatus::Ready,
            NodeState::Draining => NodeStatus::Draining,
            NodeState::Lost => NodeStatus::Lost,
        };
        let class = &capacity.classes[node.class as usize];
        let free = NodeFreeResources::for_node(&capacity, groups, index, BackfillMask::ALL);
        let tally = tallies
            .entry((shown_as[node.class as usize], status))
            .or_default();
        tally.add_blocked(state, &node.record);
        let whole_gpus = capacity.free.whole_gpus[index as usize];
        tally.add(class, group, &free, whole_gpus);
    }

    let mut lines: Vec<String> = tallies
        .iter()
        .map(|(&(class, status), tally)| {
            describe_class(&capacity.classes[class as usize], status, group, tally)
        })
        .collect();
    let hidden = lines.len().saturating_sub(MAX_LINES);
    if hidden > 0 {
        lines.truncate(MAX_LINES);
        lines.push(format!("{hidden} more classes of nodes"));
    }
    lines
}

/// Returns, for each class, the class on whose line it is counted. Classes ruled out by admission, such as by a pod's
/// selector, are merged if their lines would read the same.
fn representative_classes(classes: &[NodeClass], group: &GroupSpec) -> Vec<u32> {
    let mut first_by_text = BTreeMap::new();
    let mut shown_as = Vec::with_capacity(classes.len());
    for (index, class) in (0u32..).zip(classes) {
        if let Some(NodeMismatch::Admission(_)) = group.constraints().mismatch(&*class.spec) {
            let text = describe_class(class, NodeStatus::Ready, group, &ClassTally::default());
            shown_as.push(*first_by_text.entry(text).or_insert(index));
        } else {
            shown_as.push(index);
        }
    }
    shown_as
}

impl ClassTally {
    fn add_blocked(&mut self, state: &State, node: &Node) {
        let health = state.health.get(&node.id);
        for (index, gpu) in (0..).zip(&node.gpus).filter(|(_, gpu)| gpu.blocked) {
            if gpu.foreign {
                self.foreign += 1;
            } else if health.is_some_and(|health| health.is_blocked(index)) {
                self.unhealthy += 1;
            } else {
                self.withheld += 1;
            }
        }
    }

    fn add(
        &mut self,
        class: &NodeClass,
        group: &GroupSpec,
        free: &NodeFreeResources,
        free_gpus: u16,
    ) {
        let gpu_match = GpuMatch::for_node(group, &class.spec);
        let resources = &group.resources;
        self.nodes += 1;
        self.gpus += u32::try_from(class.spec.gpus.len()).unwrap_or(0);
        self.free_gpus += u32::from(free_gpus);
        self.max_free_per_node = self.max_free_per_node.max(u32::from(free_gpus));
        let workers = free.worker_slots(resources, &gpu_match, group.max_workers);
        self.workers = self.workers.saturating_add(workers);
        let gpus_only = WorkerResources {
            millicpu: 0,
            mem_bytes: 0,
            ..resources.clone()
        };
        let has_gpus_for_one = worker_slots(&free.gpus, 0, 0, &gpus_only, &gpu_match, 1) > 0;
        if workers == 0 && has_gpus_for_one {
            self.short_of_host_resources += 1;
        }
    }
}

fn describe_class(
    class: &NodeClass,
    status: NodeStatus,
    group: &GroupSpec,
    tally: &ClassTally,
) -> String {
    let nodes = plural("node", tally.nodes);
    let mut prefix = format!("{} {nodes} {}", tally.nodes, class.describe());
    if !class.spec.labels.is_empty() && !group.node_labels.is_empty() {
        prefix += &format!(" ({})", reason::list_labels(&class.spec.labels));
    }
    if let Some(mismatch) = describe_mismatch(class, group) {
        return format!("{prefix}: {mismatch}");
    }
    match status {
        NodeStatus::Draining => format!("{prefix}: out of service, draining"),
        NodeStatus::Lost => format!("{prefix}: out of service, lost"),
        NodeStatus::Quarantined => format!("{prefix}: out of service, unhealthy"),
        NodeStatus::Ready => append_free_capacity(prefix, group, tally),
    }
}

/// Completes the line of a class in service with what is free there, and what the group needs.
fn append_free_capacity(mut text: String, group: &GroupSpec, tally: &ClassTally) -> String {
    if tally.gpus > 0 {
        let gpus = plural("GPU", tally.free_gpus);
        text += &format!(": {} {gpus} free of {}", tally.free_gpus, tally.gpus);
    }
    for (count, label) in [
        (tally.foreign, "in use by another scheduler"),
        (tally.withheld, "not offered by Kubernetes"),
        (tally.unhealthy, "unhealthy"),
    ] {
        if count > 0 {
            text += &format!(", {count} {label}");
        }
    }
    let devices = group.resources.devices();
    if devices > 1 {
        let max_free = tally.max_free_per_node;
        text += &format!(", at most {max_free} on one node, needs {devices} on one node");
    }
    if tally.short_of_host_resources > 0 {
        let nodes = tally.short_of_host_resources;
        let counted = group.resources.counted.as_map();
        let mut names: Vec<_> = counted.keys().map(String::as_str).collect();
        names.push("CPUs or memory");
        let lacking = names.join(", ");
        text += &format!("; {nodes} {} short of {lacking}", plural("node", nodes));
    }
    let workers = pluralise(tally.workers, "worker");
    format!("{text}; room for {workers}, needs {}", group.min_workers)
}

/// Returns why a group cannot run on a class at all, or `None` if it can.
fn describe_mismatch(class: &NodeClass, group: &GroupSpec) -> Option<String> {
    Some(match group.constraints().mismatch(&*class.spec)? {
        NodeMismatch::Name => {
            "outside its queue or reservation, or excluded by `nodes` or `exclude_nodes`".to_owned()
        }
        NodeMismatch::Admission(reason) => reason.to_owned(),
        NodeMismatch::Label(name, value) => format!("no label {name}={value}"),
        NodeMismatch::Gpus(0) => format!("no {}", reason::describe_gpu_kind(group)),
        NodeMismatch::Gpus(matching) => format!(
            "{matching} such {} per node, needs {} on one node",
            plural("GPU", matching),
            group.resources.devices()
        ),
    })
}

/// True if a node could run at least one worker of some group if it were empty and in service.
pub(crate) fn can_host_any_group(node: &Node, groups: &[GroupSpec]) -> bool {
    groups.iter().any(|group| can_host_worker(node, group))
}

fn can_host_worker(node: &Node, group: &GroupSpec) -> bool {
    let (millicpu, mem_bytes) = node.host_capacity();
    group.max_workers_on(&*node.spec, millicpu, mem_bytes) > 0
}

/// Why the known nodes can never satisfy a request, and what would help.
pub(crate) struct UnmetRequirement {
    pub(crate) problem: String,
    pub(crate) remedy: String,
}

fn unmet(problem: impl Into<String>, remedy: impl Into<String>) -> UnmetRequirement {
    UnmetRequirement {
        problem: problem.into(),
        remedy: remedy.into(),
    }
}

/// Explains a request that is known not to fit even if all nodes were empty and healthy.
pub(crate) fn unmet_requirement(state: &State, groups: &[GroupSpec]) -> UnmetRequirement {
    if state.nodes.is_empty() {
        return unmet("no node has registered yet", "an agent that registers");
    }
    for group in groups {
        if !state
            .nodes
            .values()
            .any(|node| can_host_worker(node, group))
        {
            return unmet_by_worker(state, group);
        }
    }
    // Each worker fits somewhere, so either the topology or the total is the problem.
    for group in groups {
        if let Some(within) = group.within {
            let level = within.name();
            return unmet(
                format!("no {level} has room for {} workers", group.min_workers),
                "fewer workers, or a wider topology level in `within`",
            );
        }
    }
    let problem = match groups.len() {
        0 | 1 => "all known nodes together do not have that many",
        _ => "all known nodes together cannot fit all groups at once",
    };
    unmet(problem, "fewer workers, or more nodes")
}

/// Explains why no node can host even one worker of a group.
fn unmet_by_worker(state: &State, group: &GroupSpec) -> UnmetRequirement {
    let nodes = || state.nodes.values().map(|node| &**node);
    let constraints = group.constraints();
    let mismatches = || nodes().map(|node| constraints.mismatch(&*node.spec));
    let allowed_by_name = || mismatches().filter(|mismatch| *mismatch != Some(NodeMismatch::Name));
    let Some(first) = allowed_by_name().next() else {
        let problem = "its queue, `nodes` and `exclude_nodes` leave no node";
        return unmet(problem, "a change to `nodes` or `exclude_nodes`");
    };
    if let Some(NodeMismatch::Admission(reason)) = first
        && allowed_by_name().all(|mismatch| matches!(mismatch, Some(NodeMismatch::Admission(_))))
    {
        let problem = format!("no node takes it: {reason}");
        return unmet(problem, "a node that takes it; ask an admin");
    }

    let labelled = nodes().filter(|node| constraints.accepts_host(&*node.spec));
    let labelled: Vec<&Node> = labelled.collect();
    if labelled.is_empty() {
        let labels = reason::list_labels(&group.node_labels);
        let remedy = format!("other node labels, or a node with {labels}");
        return unmet(format!("no node has {labels}"), remedy);
    }
    unmet_gpus(state, group, &labelled)
        .or_else(|| unmet_host_resources(group, &labelled))
        .unwrap_or_else(|| {
            let problem = "no single node has its GPUs, CPUs and memory together";
            unmet(problem, "less of one of them per worker")
        })
}

/// Applies if no node has enough matching GPUs for one worker.
fn unmet_gpus(state: &State, group: &GroupSpec, nodes: &[&Node]) -> Option<UnmetRequirement> {
    let constraints = group.constraints();
    let matching = |node: &&Node| constraints.acceptable_gpus(&*node.spec);
    let max = nodes.iter().map(matching).max().unwrap_or(0);
    if max >= constraints.gpus {
        return None;
    }
    if max > 0 {
        let problem = format!("no node has more than {max} such {}", plural("GPU", max));
        let gpus = pluralise(max, "GPU");
        let remedy = format!("at most {gpus} per worker, with more workers");
        return Some(unmet(problem, remedy));
    }

    let gpus = state.nodes.values().flat_map(|node| &node.spec.gpus);
    let mut models: Vec<&str> = gpus.map(|gpu| gpu.model.as_str()).collect();
    models.sort_unstable();
    models.dedup();
    let model_names = if models.is_empty() {
        "none".to_owned()
    } else {
        reason::list_names(models.into_iter())
    };
    let kind = reason::describe_gpu_kind(group);
    Some(unmet(
        format!("no node has a {kind} (known models: {model_names})"),
        "another gpu_types or gpu_memory, or a node that has it",
    ))
}

/// Applies if no node has enough CPUs, memory or counted resources for one worker.
fn unmet_host_resources(group: &GroupSpec, nodes: &[&Node]) -> Option<UnmetRequirement> {
    let resources = &group.resources;
    let hosts = || nodes.iter().map(|node| node.host_capacity());
    let cpus = hosts().map(|(millicpu, _)| millicpu).max().unwrap_or(0);
    if cpus < resources.millicpu {
        let cpus = reason::format_milli(u64::from(cpus));
        let remedy = format!("at most {cpus} CPUs per worker");
        return Some(unmet(format!("no node has more than {cpus} CPUs"), remedy));
    }
    let mem = hosts().map(|(_, mem_bytes)| mem_bytes).max().unwrap_or(0);
    if mem < resources.mem_bytes {
        let mem = reason::format_bytes(mem);
        let problem = format!("no node has more than {mem} of memory");
        return Some(unmet(problem, format!("at most {mem} per worker")));
    }
    let (name, max) = resources
        .counted
        .first_unsatisfiable(nodes.iter().map(|node| &node.spec.counted))?;
    let max = format_amount(name, max);
    Some(unmet(
        format!("no node has more than {max}"),
        format!("at most {max} per worker"),
    ))
}
