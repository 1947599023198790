//! Features that describe how useful a node's free capacity is. [`learned`](super::learned) weights them.
//!
//! They depend on the typical workload and the cluster, never on the name of a GPU or a worker, so that weights
//! transfer between clusters. Each GPU model on a node is evaluated separately, with all of the node's free CPUs.

use berth_types::MILLI;

use super::cluster::PackingCluster;
use super::fragment::FragmentationModel;
use super::node::{GpuGroup, PackingNode};
use super::workload::TypicalWorkload;

pub const COUNT: usize = FEATURES.len();

/// Each feature's name and typical magnitude, in order. Amounts are in GPUs.
pub const FEATURES: [(&str, f64); 15] = [
    // Free capacity that the next worker could not use: `F` in `fragment`.
    ("fragmented", 8.0),
    ("free", 8.0),
    // Completely free GPUs.
    ("whole", 8.0),
    // `whole`² / 8: free GPUs on the same node are worth more.
    ("together", 8.0),
    // Sum of the squared free fractions of the partly used GPUs.
    ("large_parts", 2.0),
    // Expected remainder on the partly used GPUs once typical fractional workers have filled them, if CPUs suffice.
    ("leftover", 1.0),
    // Free GPUs that the free CPUs cannot serve, at each of `CPU_QUANTILES`.
    ("starved_modest", 4.0),
    ("starved_middle", 4.0),
    ("starved_greedy", 4.0),
    // GPUs that the free CPUs would serve at the median CPU request.
    ("served", 8.0),
    // 1 if all GPUs and CPUs are free.
    ("untouched", 1.0),
    // The GPU count / 8, if all GPUs are free.
    ("all_whole", 1.0),
    // 1 if at least two GPUs are completely free.
    ("pair", 1.0),
    // `free` and `whole`, times the model's excess demand.
    ("sought", 2.0),
    ("sought_whole", 2.0),
];

/// Quantiles of the CPUs requested per GPU, weighted by GPU demand.
const CPU_QUANTILES: [f64; 3] = [0.1, 0.5, 0.9];
/// GPUs on a typical node, which scales the features that grow with a node's size.
const TYPICAL_NODE_GPUS: f32 = 8.0;
/// Floor on the CPUs requested per GPU, which is used as a divisor.
const MIN_CPUS_PER_GPU: f64 = 0.1;

/// Computes node features for one workload and cluster.
#[derive(Clone, Debug, Default)]
pub struct NodeFeatureExtractor {
    fragmentation: FragmentationModel,
    /// Indexed by GPU model.
    models: Vec<ModelDemand>,
    /// GPUs per model at construction.
    gpu_counts: Vec<usize>,
}

/// The workload's demand for one GPU model.
#[derive(Clone, Debug)]
struct ModelDemand {
    /// Expected unusable remainder of a GPU, indexed by its free thousandths.
    leftover: Vec<f32>,
    /// CPUs per GPU at [`CPU_QUANTILES`].
    cpus_per_gpu: [f32; CPU_QUANTILES.len()],
    /// Demand per GPU of this model, divided by the mean over all models, minus 1.
    excess_demand: f32,
}

impl NodeFeatureExtractor {
    pub fn new(workload: &TypicalWorkload, cluster: &PackingCluster) -> Self {
        let names = cluster.models();
        let gpu_counts = count_gpus(cluster);
        let excess_demand = excess_demand_by_model(workload, names, &gpu_counts);
        let models = names
            .iter()
            .zip(excess_demand)
            .map(|(name, excess_demand)| ModelDemand {
                leftover: expected_leftover(workload, name),
                cpus_per_gpu: cpus_per_gpu(workload, name),
                excess_demand,
            });
        Self {
            fragmentation: FragmentationModel::new(workload, names),
            models: models.collect(),
            gpu_counts,
        }
    }

    /// True if the cluster's GPU counts have not changed since construction.
    pub fn covers(&self, cluster: &PackingCluster) -> bool {
        self.gpu_counts == count_gpus(cluster)
    }

    /// Returns the features of one GPU group of `node`, if `millicpu` and, per device, `gpus` were free.
    pub fn features(
        &self,
        node: &PackingNode,
        group: &GpuGroup,
        millicpu: u32,
        gpus: &[u32],
    ) -> [f32; COUNT] {
        let Some(model) = self.models.get(group.model) else {
            return [0.0; COUNT];
        };
        let unit = MILLI as f32;
        let fragmented = self
            .fragmentation
            .of_node(std::slice::from_ref(group), millicpu, gpus) as f64;
        let fragmented = fragmented / (self.fragmentation.weight() as f64 * f64::from(MILLI));

        let mut free = 0.0;
        let mut whole = 0.0;
        let mut large_parts = 0.0;
        let mut leftover = 0.0;
        for &gpu in &group.gpus {
            let milli = gpus[usize::from(gpu)].min(MILLI);
            let fraction = milli as f32 / unit;
            free += fraction;
            if milli == MILLI {
                whole += 1.0;
            } else {
                large_parts += fraction * fraction;
                leftover += model.leftover[milli as usize];
            }
        }

        let count = group.gpus.len() as f32;
        let cpus = millicpu as f32 / unit;
        // How many GPUs the free CPUs could serve, for workers with a low, median and high CPU request.
        let [modest, median, greedy] = model.cpus_per_gpu.map(|per_gpu| cpus / per_gpu);
        let all_whole = whole == count;
        let flag = |is_set: bool| -> f32 { if is_set { 1.0 } else { 0.0 } };
        // In the order of `FEATURES`.
        [
            fragmented as f32,
            free,
            whole,
            whole * whole / TYPICAL_NODE_GPUS,
            large_parts,
            leftover,
            (free - modest).max(0.0),
            (free - median).max(0.0),
            (free - greedy).max(0.0),
            median,
            flag(all_whole && millicpu == node.total_millicpu()),
            flag(all_whole) * count / TYPICAL_NODE_GPUS,
            flag(whole >= 2.0),
            free * model.excess_demand,
            whole * model.excess_demand,
        ]
    }
}

/// GPUs of each model on nodes in service.
fn count_gpus(cluster: &PackingCluster) -> Vec<usize> {
    let mut gpu_counts = vec![0; cluster.models().len()];
    let schedulable = cluster.nodes().iter().filter(|node| node.is_schedulable());
    for group in schedulable.flat_map(|node| &node.gpu_groups) {
        gpu_counts[group.model] += group.gpus.len();
    }
    gpu_counts
}

/// For each free amount in thousandths, returns the expected remainder in GPUs after typical fractional workers have
/// arrived until none fits.
fn expected_leftover(workload: &TypicalWorkload, model: &str) -> Vec<f32> {
    let fractions = workload.tasks().iter().filter(|(task, _)| {
        task.gpus == 1 && (1..MILLI).contains(&task.milligpu_each) && task.accepts_model(model)
    });
    let fractions: Vec<(usize, f32)> = fractions
        .map(|(task, count)| (task.milligpu_each as usize, *count as f32))
        .collect();
    let mut leftover: Vec<f32> = Vec::with_capacity(MILLI as usize + 1);
    for free in 0..=MILLI as usize {
        let fitting = fractions.iter().filter(|(size, _)| *size <= free);
        let mut sum = 0.0;
        let mut weight = 0.0;
        for &(size, count) in fitting {
            sum += count * leftover[free - size];
            weight += count;
        }
        let stranded = free as f32 / MILLI as f32;
        leftover.push(if weight > 0.0 { sum / weight } else { stranded });
    }
    leftover
}

/// Returns the CPUs requested per GPU at [`CPU_QUANTILES`], or 1 if no worker requests the model.
fn cpus_per_gpu(workload: &TypicalWorkload, model: &str) -> [f32; CPU_QUANTILES.len()] {
    let mut requests: Vec<(f64, f64)> = workload
        .tasks()
        .iter()
        .filter(|(task, _)| task.milligpu() > 0 && task.accepts_model(model))
        .map(|(task, count)| {
            let gpus = task.milligpu() as f64;
            (f64::from(task.millicpu) / gpus, gpus * *count as f64)
        })
        .collect();
    requests.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    let total: f64 = requests.iter().map(|(_, gpus)| gpus).sum();
    CPU_QUANTILES.map(|quantile| {
        let mut cumulative = 0.0;
        for &(cpus, gpus) in &requests {
            cumulative += gpus;
            if cumulative >= quantile * total {
                return cpus.max(MIN_CPUS_PER_GPU) as f32;
            }
        }
        1.0
    })
}

/// Returns each model's `excess_demand`. A request that accepts several models is spread evenly over all their GPUs.
fn excess_demand_by_model(
    workload: &TypicalWorkload,
    models: &[String],
    gpu_counts: &[usize],
) -> Vec<f32> {
    let mut per_gpu = vec![0.0_f64; models.len()];
    let mut total = 0.0;
    for (task, count) in workload.tasks() {
        let accepted: Vec<usize> = (0..models.len())
            .filter(|&model| task.accepts_model(&models[model]))
            .collect();
        let gpus: usize = accepted.iter().map(|&model| gpu_counts[model]).sum();
        if gpus == 0 {
            continue;
        }
        let demand = task.milligpu() as f64 * *count as f64;
        total += demand;
        for model in accepted {
            per_gpu[model] += demand / gpus as f64;
        }
    }
    let mean = total / gpu_counts.iter().sum::<usize>().max(1) as f64;
    if mean == 0.0 {
        return vec![0.0; models.len()];
    }
    let excess = |demand: f64| (demand / mean - 1.0) as f32;
    per_gpu.into_iter().map(excess).collect()
}
