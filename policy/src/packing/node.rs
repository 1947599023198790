//! One node as the packing rules see it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::{Node, State};
use berth_types::{MILLI, NodeId, ResourceCounts};

use super::request::{PackingRequest, WorkerKind};

/// GPUs of one model on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuGroup {
    /// Index into the models of the [`PackingCluster`](super::cluster::PackingCluster).
    pub model: usize,
    /// Device indices on the node.
    pub gpus: Vec<u16>,
}

/// A node's free capacity, less this round's placements.
#[derive(Clone, Debug)]
pub struct PackingNode {
    pub id: NodeId,
    pub free_millicpu: u32,
    pub free_mem_bytes: u64,
    /// Free thousandths of each GPU.
    pub free_per_gpu: Vec<u32>,
    /// The GPUs by model. Most nodes have one group.
    pub gpu_groups: Vec<GpuGroup>,
    /// Number of GPU workers on the node, by kind.
    pub workers_by_kind: BTreeMap<WorkerKind, u32>,
    /// The source record. Holding it prevents in-place changes, so a changed node always has a different pointer.
    pub(super) record: Arc<Node>,
    is_schedulable: bool,
    /// Usage of the node's named, countable resources.
    used_counted: ResourceCounts,
}

impl PackingNode {
    /// Reads a node, appending any new GPU model names to `models`.
    pub(super) fn new(node: &Arc<Node>, state: &State, models: &mut Vec<String>) -> Self {
        let spec = &node.spec;
        let gpus = (0..spec.gpus.len()).map(|index| {
            let used = node
                .gpus
                .get(index)
                .map_or(0, |gpu| gpu.milligpu + gpu.reserved);
            MILLI.saturating_sub(used)
        });
        Self {
            id: node.id,
            free_millicpu: spec.millicpu.saturating_sub(node.used_millicpu),
            free_mem_bytes: spec.mem_bytes.saturating_sub(node.used_mem_bytes),
            free_per_gpu: gpus.collect(),
            gpu_groups: group_by_model(node, models),
            workers_by_kind: count_workers(node, state),
            record: Arc::clone(node),
            is_schedulable: node.is_schedulable(),
            used_counted: node.used_counted.clone(),
        }
    }

    pub fn total_millicpu(&self) -> u32 {
        self.record.spec.millicpu
    }

    pub fn is_schedulable(&self) -> bool {
        self.is_schedulable
    }

    /// True if the node has a free rendezvous port.
    pub(super) fn has_port(&self) -> bool {
        self.record.ports.len() < usize::from(self.record.spec.port_count)
    }

    pub fn free_milligpu(&self) -> u64 {
        self.free_per_gpu.iter().map(|&free| u64::from(free)).sum()
    }

    /// Returns the index of a GPU's model.
    pub(super) fn model_of(&self, gpu: u16) -> usize {
        let group = self
            .gpu_groups
            .iter()
            .find(|group| group.gpus.contains(&gpu));
        group.map_or(0, |group| group.model)
    }

    /// Counts the completely free GPUs.
    pub fn whole_gpus(&self) -> usize {
        self.free_per_gpu
            .iter()
            .filter(|&&free| free == MILLI)
            .count()
    }

    pub fn fits(&self, request: &PackingRequest) -> bool {
        let spec = &*self.record.spec;
        self.is_schedulable
            && self.free_millicpu >= request.millicpu
            && self.free_mem_bytes >= request.mem_bytes
            && request.counted.fit_count(&spec.counted, &self.used_counted) > 0
            && request.constraints().accepts_host(spec)
            && (request.gpus == 0 || self.eligible_gpus(request).count() >= request.gpus as usize)
    }

    /// Returns the GPUs with an acceptable model and memory, and enough free capacity, ascending.
    pub fn eligible_gpus<'a>(
        &'a self,
        request: &'a PackingRequest,
    ) -> impl Iterator<Item = u16> + 'a {
        (0u16..)
            .zip(self.free_per_gpu.iter().zip(&self.record.spec.gpus))
            .filter(|(_, (free, info))| {
                **free >= request.milligpu_each
                    && request
                        .constraints()
                        .accepts_gpu(&info.model, info.mem_bytes)
            })
            .map(|(index, _)| index)
    }

    /// The default GPU choice, in ascending order. A fraction goes to the fullest GPU that holds it. Whole GPUs come
    /// from the tightest NVLink group that holds them all, or else from as few groups as possible.
    pub fn tightest_gpus(&self, request: &PackingRequest) -> Vec<u16> {
        let count = request.gpus as usize;
        if request.is_fraction() {
            let fitting = self.eligible_gpus(request);
            return fitting
                .min_by_key(|&gpu| self.free_per_gpu[usize::from(gpu)])
                .into_iter()
                .collect();
        }

        let mut by_nvlink: BTreeMap<u16, Vec<u16>> = BTreeMap::new();
        for gpu in self.eligible_gpus(request) {
            let group = self.record.spec.gpus[usize::from(gpu)].nvlink_group;
            by_nvlink.entry(group).or_default().push(gpu);
        }
        let mut groups: Vec<Vec<u16>> = by_nvlink.into_values().collect();
        let large_enough = groups.iter().filter(|group| group.len() >= count);
        if let Some(group) = large_enough.min_by_key(|group| group.len()) {
            return group[..count].to_vec();
        }
        groups.sort_by_key(|group| Reverse(group.len()));
        let mut taken: Vec<u16> = groups.into_iter().flatten().take(count).collect();
        taken.sort_unstable();
        taken
    }

    /// Returns the best score and its GPUs. `score` receives what would remain free on each GPU. Whole GPUs come from
    /// [`tightest_gpus`](Self::tightest_gpus). For a fraction, only the first of equivalent GPUs is scored.
    pub fn best_gpus(
        &self,
        request: &PackingRequest,
        score: impl Fn(&[u32]) -> i32,
    ) -> (i32, Vec<u16>) {
        let mut free = self.free_per_gpu.clone();
        if !request.is_fraction() {
            let gpus = self.tightest_gpus(request);
            for &gpu in &gpus {
                free[usize::from(gpu)] -= request.milligpu_each;
            }
            return (score(&free), gpus);
        }

        let mut best: Option<(i32, u16)> = None;
        let mut tried: Vec<(u32, usize)> = Vec::new();
        for gpu in self.eligible_gpus(request) {
            let index = usize::from(gpu);
            let key = (free[index], self.model_of(gpu));
            if tried.contains(&key) {
                continue;
            }
            tried.push(key);
            free[index] -= request.milligpu_each;
            let gpu_score = score(&free);
            free[index] += request.milligpu_each;
            if best.is_none_or(|(top, _)| gpu_score > top) {
                best = Some((gpu_score, gpu));
            }
        }
        best.map_or((0, Vec::new()), |(score, gpu)| (score, vec![gpu]))
    }

    pub(super) fn allocate(&mut self, request: &PackingRequest, gpus: &[u16]) {
        self.free_millicpu = self.free_millicpu.saturating_sub(request.millicpu);
        self.free_mem_bytes = self.free_mem_bytes.saturating_sub(request.mem_bytes);
        self.used_counted.add(&request.counted, 1);
        for &gpu in gpus {
            let free = &mut self.free_per_gpu[usize::from(gpu)];
            *free = free.saturating_sub(request.milligpu_each);
        }
        if let Some(kind) = request.kind() {
            *self.workers_by_kind.entry(kind).or_insert(0) += request.workers;
        }
    }
}

fn group_by_model(node: &Node, models: &mut Vec<String>) -> Vec<GpuGroup> {
    let mut groups: Vec<GpuGroup> = Vec::new();
    for (index, gpu) in (0u16..).zip(&node.spec.gpus) {
        let existing = models
            .iter()
            .position(|model| model.eq_ignore_ascii_case(&gpu.model));
        let model = existing.unwrap_or_else(|| {
            models.push(gpu.model.clone());
            models.len() - 1
        });
        match groups.iter_mut().find(|group| group.model == model) {
            Some(group) => group.gpus.push(index),
            None => groups.push(GpuGroup {
                model,
                gpus: vec![index],
            }),
        }
    }
    groups
}

/// Counts a node's workers by kind. Single-group jobs are counted without reading their tasks.
fn count_workers(node: &Node, state: &State) -> BTreeMap<WorkerKind, u32> {
    let mut counts = BTreeMap::new();
    for (id, ranks) in &node.jobs {
        let Some(job) = state.jobs.get(id) else {
            continue;
        };
        let groups = &job.spec.groups;
        let mut add = |group: usize, count: u32| {
            if let Some(group) = groups.get(group)
                && let Some(kind) = PackingRequest::for_worker(group).kind()
            {
                *counts.entry(kind).or_insert(0) += count;
            }
        };
        if groups.len() == 1 {
            add(0, u32::try_from(ranks.len()).unwrap_or(u32::MAX));
            continue;
        }
        for task in state.tasks_on(job, node.id) {
            add(usize::from(task.placement.group), 1);
        }
    }
    counts
}
