//! Fragmentation: the free GPU capacity that the next worker could not use.
//!
//! Weng et al. (USENIX ATC 2023, section 3.2): for a node, `F = sum over typical workers m of p_m * f_m`. If `m` cannot
//! run there (too little CPU or GPU, a model that it does not accept, or it asks for no GPU), `f_m` is all that is free
//! on the node's GPUs. Otherwise, it is what is free on GPUs that have less left than `m` takes of each.
//!
//! Here `F` is kept as an integer, multiplied by the workload's weight, so that equal nodes have equal values. A node
//! with GPUs of several models counts as one node per model, each with all of the node's free CPUs.

use berth_planner::State;

use super::cluster::PackingCluster;
use super::node::{GpuGroup, PackingNode};
use super::workload::TypicalWorkload;

/// A typical workload, indexed for computing `F` on each GPU model.
#[derive(Clone, Debug, Default)]
pub struct FragmentationModel {
    /// Total number of workers in the workload.
    weight: u64,
    /// Indexed by GPU model.
    by_model: Vec<Vec<GpuDemand>>,
}

/// The typical workers that have the same GPU request and accept one model.
#[derive(Clone, Debug)]
struct GpuDemand {
    milligpu_each: u32,
    gpus: u32,
    /// Milli-CPU requests in ascending order, each with the cumulative weight.
    cpus: Vec<(u32, u64)>,
}

impl FragmentationModel {
    pub fn new(workload: &TypicalWorkload, models: &[String]) -> Self {
        Self {
            weight: workload.weight(),
            by_model: models
                .iter()
                .map(|model| demands(workload, model))
                .collect(),
        }
    }

    /// True if no GPU model has been added since construction.
    pub fn covers(&self, models: &[String]) -> bool {
        self.by_model.len() == models.len()
    }

    /// Returns the factor by which `F` is scaled: the number of workers, and at least 1.
    pub fn weight(&self) -> u64 {
        self.weight.max(1)
    }

    /// `F` of a node with these free amounts, in thousandths of a GPU times [`weight`](Self::weight).
    pub fn of_node(&self, groups: &[GpuGroup], millicpu: u32, gpus: &[u32]) -> u64 {
        groups
            .iter()
            .map(|group| self.of_group(group, millicpu, gpus))
            .sum()
    }

    /// Computes `F` as all free capacity less the part that each typical worker could use.
    fn of_group(&self, group: &GpuGroup, millicpu: u32, gpus: &[u32]) -> u64 {
        let free = || group.gpus.iter().map(|&gpu| gpus[usize::from(gpu)]);
        let total: u64 = free().map(u64::from).sum();
        if total == 0 {
            return 0;
        }
        let mut usable = 0;
        // A request for nothing of each GPU fits everywhere and strands nothing.
        let mut milligpu_each = 0;
        let mut stranded = 0;
        let mut fitting = u32::MAX;
        for demand in self.by_model.get(group.model).into_iter().flatten() {
            // Demands are sorted by `milligpu_each`, so the GPUs are counted once for each distinct value.
            if demand.milligpu_each != milligpu_each {
                milligpu_each = demand.milligpu_each;
                stranded = 0;
                fitting = 0;
                for milligpu in free() {
                    if milligpu >= milligpu_each {
                        fitting += 1;
                    } else {
                        stranded += u64::from(milligpu);
                    }
                }
            }
            if fitting >= demand.gpus {
                usable += demand.weight_within(millicpu) * (total - stranded);
            }
        }
        (self.weight() * total).saturating_sub(usable)
    }
}

impl GpuDemand {
    /// Returns the weight of the workers that request at most `millicpu`.
    fn weight_within(&self, millicpu: u32) -> u64 {
        let within = self.cpus.partition_point(|(cpu, _)| *cpu <= millicpu);
        self.cpus[..within].last().map_or(0, |&(_, weight)| weight)
    }
}

/// Groups the typical GPU workers that accept `model` by their GPU request, in ascending order.
fn demands(workload: &TypicalWorkload, model: &str) -> Vec<GpuDemand> {
    let mut tasks: Vec<(u32, u32, u32, u64)> = workload
        .tasks()
        .iter()
        .filter(|(task, _)| task.gpus > 0 && task.accepts_model(model))
        .map(|(task, count)| (task.milligpu_each, task.gpus, task.millicpu, *count))
        .collect();
    tasks.sort_unstable();
    let mut demands: Vec<GpuDemand> = Vec::new();
    for (milligpu_each, gpus, millicpu, count) in tasks {
        match demands.last_mut() {
            Some(last) if (last.milligpu_each, last.gpus) == (milligpu_each, gpus) => {
                let cumulative = last.cpus.last().map_or(0, |(_, weight)| *weight);
                last.cpus.push((millicpu, cumulative + count));
            }
            _ => demands.push(GpuDemand {
                milligpu_each,
                gpus,
                cpus: vec![(millicpu, count)],
            }),
        }
    }
    demands
}

/// Measures the fragmentation of a cluster from time to time. Reads only the nodes that changed since the last time.
#[derive(Debug)]
pub struct FragmentationMeter {
    workload: TypicalWorkload,
    cluster: PackingCluster,
    model: FragmentationModel,
    cache: Vec<NodeMeasurement>,
}

/// Valid for one version of a node. The amounts are 0 if the node is not schedulable.
#[derive(Clone, Copy, Debug, Default)]
struct NodeMeasurement {
    version: u64,
    fragmentation: u64,
    free_milligpu: u64,
}

/// A cluster's free GPU capacity, and the part of it that is fragmented.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Fragmentation {
    /// Sum of `F` over the nodes in service, in thousandths of a GPU.
    pub fragmented_milligpu: f64,
    pub free_milligpu: u64,
}

impl Fragmentation {
    /// Returns the fragmented fraction of the free capacity, or 0 if nothing is free.
    pub fn ratio(&self) -> f64 {
        if self.free_milligpu == 0 {
            return 0.0;
        }
        self.fragmented_milligpu / self.free_milligpu as f64
    }
}

impl FragmentationMeter {
    pub fn new(workload: TypicalWorkload) -> Self {
        Self {
            workload,
            cluster: PackingCluster::default(),
            model: FragmentationModel::default(),
            cache: Vec::new(),
        }
    }

    pub fn measure(&mut self, state: &State) -> Fragmentation {
        let renumbered = self.cluster.refresh(state);
        if renumbered || !self.model.covers(self.cluster.models()) {
            self.model = FragmentationModel::new(&self.workload, self.cluster.models());
            self.cache.clear();
        }
        self.cache
            .resize_with(self.cluster.nodes().len(), NodeMeasurement::default);

        let nodes = self.cluster.nodes().iter().zip(self.cluster.versions());
        let mut sum = 0u128;
        let mut free_milligpu = 0;
        for (cached, (node, &version)) in self.cache.iter_mut().zip(nodes) {
            if cached.version != version {
                *cached = NodeMeasurement {
                    version,
                    ..NodeMeasurement::default()
                };
                if node.is_schedulable() {
                    cached.fragmentation = node_fragmentation(&self.model, node);
                    cached.free_milligpu = node.free_milligpu();
                }
            }
            sum += u128::from(cached.fragmentation);
            free_milligpu += cached.free_milligpu;
        }
        Fragmentation {
            fragmented_milligpu: sum as f64 / self.model.weight() as f64,
            free_milligpu,
        }
    }
}

/// Returns the current `F` of a node.
pub fn node_fragmentation(model: &FragmentationModel, node: &PackingNode) -> u64 {
    model.of_node(&node.gpu_groups, node.free_millicpu, &node.free_per_gpu)
}
