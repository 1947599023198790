//! Free GPUs as one bit mask per node, and the planner's tightest fit on them.

use std::cmp::Reverse;

use berth_placement::ModelSet;

use crate::episode::{Episode, EpisodeJob};

/// Some GPUs of one node, one bit each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeGpus {
    pub(crate) node: usize,
    pub(crate) mask: u64,
}

pub(super) type Placement = Vec<NodeGpus>;

#[derive(Clone, Debug, Default)]
pub(super) struct FreeGpus {
    nodes: Vec<FreeOnNode>,
    pub(super) models: Vec<FreeOnModel>,
    /// The workers that fit, by GPUs per worker and then by model.
    slots: Vec<u32>,
}

#[derive(Clone, Copy, Debug, Default)]
struct FreeOnNode {
    mask: u64,
    count: u32,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FreeOnModel {
    pub(super) gpus: u32,
    pub(super) idle_nodes: u32,
}

fn lowest_bits(mask: u64, count: u32) -> u64 {
    let rest = (0..count).fold(mask, |rest, _| rest & (rest - 1));
    mask ^ rest
}

pub(super) fn models_of(episode: &Episode, placement: &[NodeGpus]) -> ModelSet {
    placement
        .iter()
        .map(|part| episode.nodes[part.node].model)
        .collect()
}

impl FreeGpus {
    pub(super) fn all(episode: &Episode) -> Self {
        let largest = episode
            .worker_sizes
            .iter()
            .max()
            .map_or(0, |size| *size as usize);
        let mut free = Self {
            nodes: vec![FreeOnNode::default(); episode.nodes.len()],
            models: vec![FreeOnModel::default(); episode.models.len()],
            slots: vec![0; (largest + 1) * episode.models.len()],
        };
        for (index, node) in episode.nodes.iter().enumerate() {
            free.set(episode, index, lowest_bits(u64::MAX, node.gpus));
        }
        free
    }

    fn set(&mut self, episode: &Episode, node: usize, mask: u64) {
        let spec = episode.nodes[node];
        let count = mask.count_ones();
        let before = std::mem::replace(&mut self.nodes[node], FreeOnNode { mask, count }).count;
        let model = &mut self.models[spec.model];
        model.gpus = model.gpus + count - before;
        model.idle_nodes =
            model.idle_nodes + u32::from(count == spec.gpus) - u32::from(before == spec.gpus);
        for &size in &episode.worker_sizes {
            let slots = &mut self.slots[size as usize * episode.models.len() + spec.model];
            *slots = *slots + count / size - before / size;
        }
    }

    pub(super) fn take(&mut self, episode: &Episode, gpus: &[NodeGpus]) {
        for part in gpus {
            if self.overlaps(*part) {
                self.set(episode, part.node, self.nodes[part.node].mask & !part.mask);
            }
        }
    }

    pub(super) fn release(&mut self, episode: &Episode, gpus: &[NodeGpus]) {
        for part in gpus {
            self.set(episode, part.node, self.nodes[part.node].mask | part.mask);
        }
    }

    pub(super) fn overlaps(&self, gpus: NodeGpus) -> bool {
        self.nodes[gpus.node].mask & gpus.mask != 0
    }

    pub(super) fn on_node(&self, node: usize) -> u32 {
        self.nodes[node].count
    }

    fn slots(&self, job: &EpisodeJob, model: usize) -> u32 {
        self.slots[job.worker_gpus as usize * self.models.len() + model]
    }

    pub(super) fn fits(&self, job: &EpisodeJob, models: ModelSet) -> bool {
        models
            .iter()
            .map(|model| self.slots(job, model))
            .sum::<u32>()
            >= job.workers
    }

    /// Returns the tightest fit on one node, or else a placement on as few nodes as possible.
    pub(super) fn place(
        &self,
        episode: &Episode,
        job: &EpisodeJob,
        models: ModelSet,
    ) -> Option<Placement> {
        if !self.fits(job, models) {
            return None;
        }
        let nodes = || {
            models
                .iter()
                .flat_map(|model| &episode.models[model].nodes)
                .copied()
        };
        let slots = |node: usize| self.on_node(node) / job.worker_gpus;
        let has_room = |node: usize, workers: u32| self.on_node(node) >= workers * job.worker_gpus;
        let tightness = |node: &usize| (self.on_node(*node), *node);
        let part = |node: usize, workers: u32| NodeGpus {
            node,
            mask: lowest_bits(self.nodes[node].mask, workers * job.worker_gpus),
        };
        if let Some(node) = nodes()
            .filter(|node| has_room(*node, job.workers))
            .min_by_key(tightness)
        {
            return Some(vec![part(node, job.workers)]);
        }
        let mut largest_first: Vec<usize> = nodes().filter(|node| has_room(*node, 1)).collect();
        largest_first.sort_by_key(|node| (Reverse(slots(*node)), tightness(node)));
        let mut placement = Vec::new();
        let mut left = job.workers;
        for (position, &largest) in largest_first.iter().enumerate() {
            let sufficient = largest_first[position..]
                .iter()
                .copied()
                .take_while(|node| has_room(*node, left));
            if let Some(last) = sufficient.min_by_key(tightness) {
                placement.push(part(last, left));
                break;
            }
            placement.push(part(largest, slots(largest)));
            left -= slots(largest);
        }
        Some(placement)
    }
}
