//! The capacity of the target cluster, so that loaders can detect jobs that will never fit.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Mutex;

use berth_types::{GroupSpec, JobSpec, MILLI, NodeSpec, WorkerResources, gpu_model};
use berth_world::workload_sim::SimCluster;

/// The most common node size in the published traces.
const DEFAULT_GPUS_PER_NODE: u32 = 8;

/// The properties of the target cluster that loaders need.
#[derive(Debug)]
pub struct ClusterLimits {
    /// Each distinct kind of node with its count; `None` without a cluster.
    node_kinds: Option<Vec<(NodeSpec, u64)>>,
    /// Individual nodes, for jobs that select nodes by name.
    all_nodes: Vec<NodeSpec>,
    labels: BTreeMap<String, BTreeSet<String>>,
    gpus_per_node: u32,
    fit_cache: Mutex<HashMap<WorkerShape, u64>>,
    /// Skip jobs that can never run, instead of rejecting the trace.
    pub skip_oversized: bool,
}

/// A worker's GPUs, CPUs, memory, GPU models, memory per GPU and node labels.
type WorkerShape = (u32, u32, u64, Vec<String>, u64, BTreeMap<String, String>);

impl ClusterLimits {
    /// Limits for loading without a cluster.
    pub fn unlimited() -> Self {
        Self {
            node_kinds: None,
            all_nodes: Vec::new(),
            labels: BTreeMap::new(),
            gpus_per_node: DEFAULT_GPUS_PER_NODE,
            fit_cache: Mutex::default(),
            skip_oversized: false,
        }
    }

    /// Includes all nodes that the cluster's pools can grow by.
    pub fn from_cluster(cluster: &SimCluster) -> Self {
        let mut kinds: Vec<(NodeSpec, u64)> = Vec::new();
        let mut kind_index: HashMap<(Vec<String>, u32, u64, Vec<String>), usize> = HashMap::new();
        let mut sizes: BTreeMap<u32, u64> = BTreeMap::new();
        for node in cluster.all_nodes() {
            *sizes.entry(node.gpus.len() as u32).or_default() += node.gpus.len() as u64;
            let gpus = node
                .gpus
                .iter()
                .map(|gpu| format!("{}/{}", gpu.model, gpu.mem_bytes));
            let labels = node.labels.iter().map(|(k, v)| format!("{k}={v}"));
            let kind = (
                gpus.collect(),
                node.millicpu,
                node.mem_bytes,
                labels.collect(),
            );
            let next = kinds.len();
            match *kind_index.entry(kind).or_insert(next) {
                index if index < next => kinds[index].1 += 1,
                _ => kinds.push((node.clone(), 1)),
            }
        }
        let typical = sizes.into_iter().max_by_key(|(size, gpus)| (*gpus, *size));
        let mut labels: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (key, value) in kinds.iter().flat_map(|(node, _)| &node.labels) {
            labels.entry(key.clone()).or_default().insert(value.clone());
        }
        Self {
            labels,
            node_kinds: Some(kinds),
            all_nodes: cluster.all_nodes().cloned().collect(),
            gpus_per_node: typical.map_or(DEFAULT_GPUS_PER_NODE, |(size, _)| size.max(1)),
            ..Self::unlimited()
        }
    }

    /// True if nodes declare their CPUs. Otherwise, loaders ignore CPU requests.
    pub fn has_cpus(&self) -> bool {
        let any_node =
            |nodes: &Vec<(NodeSpec, u64)>| nodes.iter().any(|(node, _)| node.millicpu > 0);
        self.node_kinds.as_ref().is_none_or(any_node)
    }

    /// True if nodes declare their memory. Otherwise, loaders ignore memory requests.
    pub fn has_memory(&self) -> bool {
        let any_node =
            |nodes: &Vec<(NodeSpec, u64)>| nodes.iter().any(|(node, _)| node.mem_bytes > 0);
        self.node_kinds.as_ref().is_none_or(any_node)
    }

    /// True if some node has GPUs of this model. Otherwise, a job that requests it accepts any model.
    pub fn has_model(&self, model: &str) -> bool {
        let mut nodes = self.node_kinds.iter().flatten();
        nodes.any(|(node, _)| {
            node.gpus
                .iter()
                .any(|gpu| gpu.model.eq_ignore_ascii_case(model))
        })
    }

    /// Translates a site's name for a GPU model to the cluster's name.
    pub fn find_model(&self, name: &str) -> Option<String> {
        let nodes = self.node_kinds.iter().flatten();
        let mut models = nodes.flat_map(|(node, _)| node.gpus.iter().map(|gpu| &gpu.model));
        models
            .find(|model| gpu_model::is_same(name, model))
            .cloned()
    }

    /// Splits `count` processors into workers. Processors are GPUs if the cluster has any, and otherwise CPUs.
    pub fn processors(&self, count: u32) -> (u32, WorkerResources) {
        let nodes = self.node_kinds.iter().flatten();
        let cpus = nodes.map(|(node, _)| (node.gpus.len(), node.millicpu / MILLI));
        match cpus.max() {
            Some((0, cpus @ 1..)) => {
                let per_worker = if count <= cpus {
                    count
                } else {
                    gcd(count, cpus)
                };
                let resources = WorkerResources {
                    millicpu: per_worker.saturating_mul(MILLI),
                    ..WorkerResources::default()
                };
                (count.checked_div(per_worker).unwrap_or(1), resources)
            }
            _ => self.workers(count),
        }
    }

    /// The values that this label has on nodes; `None` if no node has it.
    pub fn label_values(&self, label: &str) -> Option<&BTreeSet<String>> {
        self.labels.get(label)
    }

    /// Splits whole GPUs into workers: one worker if they fit on a node, and otherwise the largest equal workers that
    /// divide a node. This consolidates small jobs on one node, as the traced clusters did.
    pub fn workers(&self, gpus: u32) -> (u32, WorkerResources) {
        let per_worker = match gpus {
            0 => 0,
            within if within <= self.gpus_per_node => within,
            above => gcd(above, self.gpus_per_node),
        };
        let resources = WorkerResources {
            milligpu: per_worker.saturating_mul(MILLI),
            ..WorkerResources::default()
        };
        (gpus.checked_div(per_worker).unwrap_or(1), resources)
    }

    /// Why this job could not run even on the empty cluster; `None` if it could.
    pub fn never_fits(&self, spec: &JobSpec) -> Option<String> {
        let nodes = self.node_kinds.as_ref()?;
        for group in &spec.groups {
            let max = self.max_workers(nodes, group);
            let needed = u64::from(group.min_workers);
            if max < needed {
                let per_worker = describe_resources(&group.resources);
                return Some(match max {
                    0 => format!("no node has {per_worker}{}", describe_constraints(group)),
                    max => format!(
                        "{needed} x {per_worker}{} where {max} fit",
                        describe_constraints(group)
                    ),
                });
            }
        }
        None
    }

    fn max_workers(&self, nodes: &[(NodeSpec, u64)], group: &GroupSpec) -> u64 {
        if !group.nodes.is_empty()
            || !group.exclude_nodes.is_empty()
            || group.resources.per_node > 0
        {
            return self
                .all_nodes
                .iter()
                .map(|node| workers_on(node, group))
                .sum();
        }
        let count = || {
            let fits = |(node, count): &(NodeSpec, u64)| workers_on(node, group) * count;
            nodes.iter().map(fits).sum()
        };
        let request = &group.resources;
        let shape = (
            request.milligpu,
            request.millicpu,
            request.mem_bytes,
            request.gpu_types.clone(),
            request.gpu_mem_bytes,
            group.node_labels.clone(),
        );
        match self.fit_cache.lock() {
            Ok(mut cache) => *cache.entry(shape).or_insert_with(count),
            Err(_) => count(),
        }
    }
}

/// How many workers of a group an empty node holds.
fn workers_on(node: &NodeSpec, group: &GroupSpec) -> u64 {
    let max = group.max_workers_on(node, node.millicpu, node.mem_bytes);
    max.min(u64::from(u32::MAX))
}

fn describe_resources(resources: &WorkerResources) -> String {
    let mut parts = Vec::new();
    match resources.milligpu {
        0 => {}
        share if share < MILLI => parts.push(format!("{share}/1000 GPU")),
        whole => parts.push(format!("{} GPUs", whole / MILLI)),
    }
    if !resources.gpu_types.is_empty() {
        parts.push(format!("of {}", resources.gpu_types.join("|")));
    }
    if resources.millicpu > 0 {
        parts.push(format!("{} CPUs", f64::from(resources.millicpu) / 1000.0));
    }
    if resources.mem_bytes > 0 {
        parts.push(format!("{} MiB", resources.mem_bytes >> 20));
    }
    parts.join(", ")
}

fn describe_constraints(group: &GroupSpec) -> String {
    let names = group
        .nodes
        .iter()
        .map(|name| format!("the name {name}"))
        .take(1);
    let labels: Vec<String> = group
        .node_labels
        .iter()
        .map(|(k, v)| format!("{k}={v}"))
        .chain(names)
        .collect();
    match labels.as_slice() {
        [] => String::new(),
        labels => format!(" with {}", labels.join(", ")),
    }
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}
