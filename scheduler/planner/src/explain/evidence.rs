//! What was looked at: a line per class of equal nodes, and what no node offers.

use std::collections::BTreeMap;

use berth_types::units::counted;
use berth_types::{GroupSpec, Mismatch, NodeState, Resources};

use crate::capacity::class::Class;
use crate::capacity::free::Look;
use crate::capacity::shape::GpuMatch;
use crate::capacity::{Capacity, Leeway};
use crate::explain::reason::{self, plural};
use crate::place::gpu_pick::{NodeRoom, slots};
use berth_state::{Node, State};

/// Most lines of evidence.
const MAX_LINES: usize = 16;

/// Counts over equal nodes in one state.
#[derive(Default)]
struct Tally {
    nodes: u32,
    gpus: u32,
    free: u32,
    most_free: u32,
    workers: u32,
    short_of_host: u32,
    unhealthy: usize,
    /// GPUs that other schedulers' pods use.
    foreign: usize,
    /// Healthy GPUs that Kubernetes does not offer.
    withheld: usize,
}

/// A line per class of equal nodes and state, such as `12 nodes with 8 a100 GPUs: 3 GPUs free of 96, needs 4 on one node`.
pub(crate) fn lines(state: &State, groups: &[GroupSpec]) -> Vec<String> {
    let Some(group) = groups.iter().max_by_key(|group| group.resources.milligpu) else {
        return Vec::new();
    };
    let capacity = Capacity::of_nodes(state.nodes.values(), Look::Now);
    let mut tallies: BTreeMap<(u32, u8), Tally> = BTreeMap::new();
    // Classes that a pod's selector or the like rules out share a line with the first that reads the same.
    let mut first = BTreeMap::new();
    let shown = Vec::from_iter((0u32..).zip(&capacity.classes).map(|(index, class)| {
        match group.constraints().mismatch(&*class.spec) {
            Some(Mismatch::Admission(_)) => *first
                .entry(line(class, 0, group, &Tally::default()))
                .or_insert(index),
            _ => index,
        }
    }));
    for (index, seat) in (0u32..).zip(&capacity.seats) {
        let status = match seat.node.state() {
            NodeState::Ready if seat.node.resting => 3,
            NodeState::Ready => 0,
            NodeState::Draining => 1,
            NodeState::Lost => 2,
        };
        let class = &capacity.classes[seat.class as usize];
        let room = NodeRoom::of(&capacity, groups, index, Leeway::ALL);
        let tally = tallies
            .entry((shown[seat.class as usize], status))
            .or_default();
        tally.add_blocked(state, &seat.node);
        tally.add(class, group, &room, capacity.now.whole[index as usize]);
    }
    let mut lines: Vec<String> = (tallies.iter())
        .map(|(&(class, state), tally)| {
            line(&capacity.classes[class as usize], state, group, tally)
        })
        .collect();
    let hidden = lines.len().saturating_sub(MAX_LINES);
    if hidden > 0 {
        lines.truncate(MAX_LINES);
        lines.push(format!("{hidden} more classes of nodes"));
    }
    lines
}

impl Tally {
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

    fn add(&mut self, class: &Class, group: &GroupSpec, room: &NodeRoom, whole: u16) {
        let suits = GpuMatch::of(group, &class.spec);
        let r = &group.resources;
        self.nodes += 1;
        self.gpus += u32::try_from(class.spec.gpus.len()).unwrap_or(0);
        self.free += u32::from(whole);
        self.most_free = self.most_free.max(u32::from(whole));
        let here = room.slots(r, &suits, group.max_workers);
        self.workers = self.workers.saturating_add(here);
        let gpus_alone = Resources {
            millicpu: 0,
            mem_bytes: 0,
            ..r.clone()
        };
        let without_host = slots(&room.gpus, 0, 0, &gpus_alone, &suits, 1);
        self.short_of_host += u32::from(here == 0 && without_host > 0);
    }
}

fn line(class: &Class, state: u8, group: &GroupSpec, tally: &Tally) -> String {
    let mut head = format!(
        "{} {} {}",
        tally.nodes,
        plural("node", tally.nodes),
        class.name()
    );
    if !class.spec.labels.is_empty() && !group.node_labels.is_empty() {
        let labels: Vec<String> = class
            .spec
            .labels
            .iter()
            .map(|(k, v)| format!("{k}={v}"))
            .collect();
        head = format!("{head} ({})", labels.join(", "));
    }
    if let Some(mismatch) = mismatch(class, group) {
        return format!("{head}: {mismatch}");
    }
    match state {
        1 => return format!("{head}: out of service, draining"),
        2 => return format!("{head}: out of service, lost"),
        3 => return format!("{head}: out of service, unhealthy"),
        _ => {}
    }
    let mut text = if tally.gpus > 0 {
        format!(
            "{head}: {} {} free of {}",
            tally.free,
            plural("GPU", tally.free),
            tally.gpus
        )
    } else {
        head
    };
    for (count, what) in [
        (tally.foreign, "in use by another scheduler"),
        (tally.withheld, "not offered by Kubernetes"),
        (tally.unhealthy, "unhealthy"),
    ] {
        if count > 0 {
            text = format!("{text}, {count} {what}");
        }
    }
    let devices = group.resources.devices();
    if devices > 1 {
        text = format!(
            "{text}, at most {} on one node, needs {devices} on one node",
            tally.most_free
        );
    }
    if tally.short_of_host > 0 {
        let nodes = tally.short_of_host;
        let mut names = Vec::from_iter(group.resources.counted.as_map().keys().map(String::as_str));
        names.push("CPUs or memory");
        let lacking = names.join(", ");
        text = format!(
            "{text}; {nodes} {} short of {lacking}",
            plural("node", nodes)
        );
    }
    format!(
        "{text}; room for {}, needs {}",
        counted(tally.workers, "worker"),
        group.min_workers
    )
}

/// Why a class does not suit a group at all.
fn mismatch(class: &Class, group: &GroupSpec) -> Option<String> {
    Some(match group.constraints().mismatch(&*class.spec)? {
        Mismatch::Name => {
            "outside its queue or reservation, or excluded by `nodes` or `exclude_nodes`".to_owned()
        }
        Mismatch::Admission(why) => why.to_owned(),
        Mismatch::Label(name, value) => format!("no label {name}={value}"),
        Mismatch::Gpus(0) => format!("no {}", reason::gpus_wanted(group)),
        Mismatch::Gpus(suiting) => format!(
            "{suiting} such {} per node, needs {} on one node",
            plural("GPU", suiting),
            group.resources.devices()
        ),
    })
}

/// True if a node could run at least one worker of some group if it were empty and in service.
pub(crate) fn suits_some(node: &Node, groups: &[GroupSpec]) -> bool {
    groups.iter().any(|group| holds_one(node, group))
}

fn holds_one(node: &Node, group: &GroupSpec) -> bool {
    let (millicpu, mem_bytes) = node.host_capacity();
    group.workers_on(&*node.spec, millicpu, mem_bytes) > 0
}

/// What no set of known nodes offers, and what would change that.
pub(crate) fn unmet(state: &State, groups: &[GroupSpec]) -> (String, String) {
    if state.nodes.is_empty() {
        return (
            "no node has registered yet".to_owned(),
            "an agent that registers".to_owned(),
        );
    }
    for group in groups {
        if let Some(found) = unmet_by_group(state, group) {
            return found;
        }
    }
    if let Some(group) = groups.iter().find(|group| group.within.is_some()) {
        let within = group.within.map_or("", berth_types::Within::name);
        let what = format!("no {within} has room for {} workers", group.min_workers);
        return (
            what,
            "fewer workers, or a wider topology level in `within`".to_owned(),
        );
    }
    let what = match groups.len() {
        0 | 1 => "all known nodes together do not have that many",
        _ => "all known nodes together cannot fit all groups at once",
    };
    (what.to_owned(), "fewer workers, or more nodes".to_owned())
}

fn unmet_by_group(state: &State, group: &GroupSpec) -> Option<(String, String)> {
    let nodes = || state.nodes.values().map(|node| &**node);
    if nodes().any(|node| holds_one(node, group)) {
        return None;
    }
    let constraints = group.constraints();
    let mismatches = || nodes().map(|node| constraints.mismatch(&*node.spec));
    let named = || mismatches().filter(|mismatch| *mismatch != Some(Mismatch::Name));
    let Some(first) = named().next() else {
        let what = "its queue, `nodes` and `exclude_nodes` leave no node".to_owned();
        return Some((what, "a change to `nodes` or `exclude_nodes`".to_owned()));
    };
    if let Some(Mismatch::Admission(why)) = first
        && named().all(|mismatch| matches!(mismatch, Some(Mismatch::Admission(_))))
    {
        return Some((
            format!("no node takes it: {why}"),
            "a node that takes it; ask an admin".to_owned(),
        ));
    }
    let labelled = nodes().filter(|node| constraints.allow_host(&*node.spec));
    let labelled: Vec<&Node> = labelled.collect();
    if labelled.is_empty() {
        let labels = (group.node_labels.iter()).map(|(k, v)| format!("{k}={v}"));
        let labels = labels.collect::<Vec<_>>().join(", ");
        let change = format!("other node labels, or a node with {labels}");
        return Some((format!("no node has {labels}"), change));
    }
    let found = unmet_gpus(state, group, &labelled).or_else(|| unmet_host(group, &labelled));
    Some(found.unwrap_or_else(|| {
        let what = "no single node has its GPUs, CPUs and memory together".to_owned();
        (what, "less of one of them per worker".to_owned())
    }))
}

/// No node has so many GPUs of the kind.
fn unmet_gpus(state: &State, group: &GroupSpec, nodes: &[&Node]) -> Option<(String, String)> {
    let constraints = group.constraints();
    let suiting = |node: &&Node| constraints.acceptable_gpus(&*node.spec);
    let most = nodes.iter().map(suiting).max().unwrap_or(0);
    if most >= constraints.gpus {
        return None;
    }
    if most > 0 {
        let what = format!("no node has more than {most} such {}", plural("GPU", most));
        return Some((
            what,
            format!(
                "at most {} per worker, with more workers",
                counted(most, "GPU")
            ),
        ));
    }
    let gpus = state.nodes.values().flat_map(|node| &node.spec.gpus);
    let mut models: Vec<&str> = gpus.map(|gpu| gpu.model.as_str()).collect();
    models.sort_unstable();
    models.dedup();
    let known = match models.is_empty() {
        true => "none".to_owned(),
        false => reason::names(models.into_iter()),
    };
    let what = format!(
        "no node has a {} (known models: {known})",
        reason::gpus_wanted(group)
    );
    Some((
        what,
        "another gpu_types or gpu_memory, or a node that has it".to_owned(),
    ))
}

/// No node has so many CPUs or so much memory.
fn unmet_host(group: &GroupSpec, nodes: &[&Node]) -> Option<(String, String)> {
    let r = &group.resources;
    let cpus = nodes
        .iter()
        .map(|node| node.host_capacity().0)
        .max()
        .unwrap_or(0);
    if cpus < r.millicpu {
        let cpus = reason::milli(u64::from(cpus));
        let change = format!("at most {cpus} CPUs per worker");
        return Some((format!("no node has more than {cpus} CPUs"), change));
    }
    let mem = nodes
        .iter()
        .map(|node| node.host_capacity().1)
        .max()
        .unwrap_or(0);
    if mem < r.mem_bytes {
        let mem = reason::size(mem);
        let change = format!("at most {mem} per worker");
        return Some((format!("no node has more than {mem} of memory"), change));
    }
    let (name, most) = r
        .counted
        .beyond(nodes.iter().map(|node| &node.spec.counted))?;
    let most = berth_types::custom_resources::text(name, most);
    Some((
        format!("no node has more than {most}"),
        format!("at most {most} per worker"),
    ))
}
