//! Fits workers into one node: counts how many fit, and chooses their GPUs. Whole GPUs come from one NVLink group where
//! possible, and fractions go to GPUs that are already in use.

use std::cmp::Reverse;

use berth_types::custom_resources::NO_COUNTS;
use berth_types::{GpuInfo, GpuShare, GroupSpec, MILLI, ResourceCounts, WorkerResources};

use crate::capacity::class::NodeClass;
use crate::capacity::free::{WHOLE_GPU, signed_bytes, signed_milli};
use crate::capacity::shape::GpuMatch;
use crate::capacity::{BackfillMask, ClusterCapacity};

/// A scratch copy of one node's free resources, used while placing a job.
#[derive(Clone, Debug)]
pub(crate) struct NodeFreeResources {
    /// Free milli-GPUs of each GPU.
    pub(crate) gpus: Vec<i32>,
    /// In milli-CPUs.
    pub(crate) cpu: i64,
    /// In bytes.
    pub(crate) mem: i64,
    /// Custom resources, such as FPGAs. Left empty if the job requests none.
    pub(crate) counted: ResourceCounts,
}

impl NodeFreeResources {
    /// Copies the resources that a job with these groups and this mask may use on a node.
    pub(crate) fn for_node(
        capacity: &ClusterCapacity,
        groups: &[GroupSpec],
        node_index: u32,
        mask: BackfillMask,
    ) -> Self {
        let node = &capacity.nodes[node_index as usize];
        let amounts = &capacity.free_for(node.class, mask).amounts;
        let mut counted = ResourceCounts::default();
        if groups
            .iter()
            .any(|group| !group.resources.counted.is_empty())
        {
            counted = node.record.spec.counted.clone();
            counted.remove(amounts.used_counted(node_index));
        }
        Self {
            counted,
            gpus: amounts.gpus[node.gpu_range()].to_vec(),
            cpu: amounts.cpu[node_index as usize],
            mem: amounts.mem[node_index as usize],
        }
    }

    /// Returns how many workers fit, up to `max_workers`.
    pub(crate) fn worker_slots(
        &self,
        resources: &WorkerResources,
        gpu_match: &GpuMatch,
        max_workers: u32,
    ) -> u32 {
        let counted_fit = resources.counted.fit_count(&self.counted, &NO_COUNTS);
        let max_workers = max_workers.min(u32::try_from(counted_fit).unwrap_or(max_workers));
        worker_slots(
            &self.gpus,
            self.cpu,
            self.mem,
            resources,
            gpu_match,
            max_workers,
        )
    }

    /// Assigns `count` workers and appends their GPU shares to `out`. Returns false and changes nothing if they do not
    /// fit.
    pub(crate) fn assign(
        &mut self,
        class: &NodeClass,
        gpu_match: &GpuMatch,
        resources: &WorkerResources,
        count: u32,
        out: &mut Vec<Vec<GpuShare>>,
    ) -> bool {
        if self.worker_slots(resources, gpu_match, count) < count {
            return false;
        }
        self.cpu -= i64::from(resources.millicpu) * i64::from(count);
        self.mem -= signed_bytes(resources.mem_bytes).saturating_mul(i64::from(count));
        for _ in 0..count {
            self.counted.remove(&resources.counted);
        }

        let devices = resources.devices() as usize;
        if devices == 0 {
            out.extend((0..count).map(|_| Vec::new()));
        } else if resources.milligpu < MILLI {
            out.extend(
                (0..count).map(|_| self.take_fraction(class, gpu_match, resources.milligpu)),
            );
        } else {
            let gpus = self.pick_whole(class, gpu_match, devices * count as usize);
            for &gpu in &gpus {
                self.gpus[usize::from(gpu)] -= WHOLE_GPU;
            }
            out.extend(gpus.chunks(devices).map(whole_shares));
        }
        true
    }

    /// Allocates a fraction on the fullest GPU that fits it, or else on a free GPU of the most fragmented NVLink group.
    fn take_fraction(
        &mut self,
        class: &NodeClass,
        gpu_match: &GpuMatch,
        milligpu: u32,
    ) -> Vec<GpuShare> {
        let need = signed_milli(milligpu);
        let used = (0u16..)
            .zip(&self.gpus)
            .filter(|&(gpu, &free)| {
                gpu_match.accepts(usize::from(gpu)) && (need..WHOLE_GPU).contains(&free)
            })
            .min_by_key(|&(gpu, &free)| (free, gpu))
            .map(|(gpu, _)| gpu);
        let unused = || {
            class
                .nvlink_groups
                .iter()
                .filter_map(|link_group| {
                    let free: Vec<u16> = self.free_gpus_in(link_group, gpu_match);
                    free.first().map(|&first| (free.len(), first))
                })
                .min()
                .map(|(_, gpu)| gpu)
        };
        let Some(gpu) = used.or_else(unused) else {
            return Vec::new();
        };
        self.gpus[usize::from(gpu)] -= need;
        vec![GpuShare { gpu, milligpu }]
    }

    /// Picks free GPUs from the tightest NVLink group that has enough, or else from as few groups as possible.
    pub(crate) fn pick_whole(
        &self,
        class: &NodeClass,
        gpu_match: &GpuMatch,
        count: usize,
    ) -> Vec<u16> {
        if let [link_group] = class.nvlink_groups.as_slice() {
            let free = self.free_gpus_in(link_group, gpu_match);
            // Taking all of them leaves nothing to choose.
            if free.len() == count {
                return free;
            }
        }
        let mut link_groups: Vec<Vec<u16>> = class
            .nvlink_groups
            .iter()
            .map(|link_group| self.free_gpus_in(link_group, gpu_match))
            .collect();
        keep_one_model(class, &mut link_groups, count);
        link_groups.retain(|free| !free.is_empty());
        let tightest = link_groups
            .iter()
            .filter(|free| free.len() >= count)
            .min_by_key(|free| free.len());
        if let Some(free) = tightest {
            return free[..count].to_vec();
        }
        link_groups.sort_by_key(|free| Reverse(free.len()));
        link_groups.into_iter().flatten().take(count).collect()
    }

    fn free_gpus_in(&self, link_group: &[u16], gpu_match: &GpuMatch) -> Vec<u16> {
        let is_free = |&gpu: &u16| {
            self.gpus[usize::from(gpu)] >= WHOLE_GPU && gpu_match.accepts(usize::from(gpu))
        };
        link_group.iter().copied().filter(is_free).collect()
    }
}

/// Restricts the GPUs to one model if some model has `count` of them. Prefers the most memory, to avoid a workstation's
/// display card.
fn keep_one_model(class: &NodeClass, link_groups: &mut [Vec<u16>], count: usize) {
    let gpus = &class.spec.gpus;
    if gpus.iter().all(|gpu| gpu.model == gpus[0].model) {
        return;
    }
    let free = || {
        link_groups
            .iter()
            .flatten()
            .map(|gpu| &gpus[usize::from(*gpu)])
    };
    let has_enough =
        |candidate: &&GpuInfo| free().filter(|gpu| gpu.model == candidate.model).count() >= count;
    let best = free()
        .filter(has_enough)
        .min_by_key(|gpu| Reverse(gpu.mem_bytes));
    if let Some(best) = best {
        for link_group in link_groups {
            link_group.retain(|gpu| gpus[usize::from(*gpu)].model == best.model);
        }
    }
}

fn whole_shares(gpus: &[u16]) -> Vec<GpuShare> {
    let mut shares: Vec<GpuShare> = gpus
        .iter()
        .map(|&gpu| GpuShare {
            gpu,
            milligpu: MILLI,
        })
        .collect();
    shares.sort_unstable();
    shares
}

/// Returns how many workers fit into these free amounts, up to `max_workers`.
pub(crate) fn worker_slots(
    gpus: &[i32],
    cpu: i64,
    mem: i64,
    resources: &WorkerResources,
    gpu_match: &GpuMatch,
    max_workers: u32,
) -> u32 {
    let max_workers = max_workers.min(resources.max_per_node());
    // Free amounts are negative while a nomination overlaps its victims.
    let fit_count = |free: i64, need: i64| {
        if free < 0 {
            return 0;
        }
        let fit = free.checked_div(need).unwrap_or(i64::MAX);
        u32::try_from(fit).unwrap_or(max_workers).min(max_workers)
    };
    let host_slots = fit_count(cpu, i64::from(resources.millicpu))
        .min(fit_count(mem, signed_bytes(resources.mem_bytes)));
    if host_slots == 0 || *gpu_match == GpuMatch::No {
        return 0;
    }
    let need = signed_milli(resources.milligpu);
    if need == 0 {
        return host_slots;
    }
    let matching = gpus
        .iter()
        .enumerate()
        .filter(|(gpu, _)| gpu_match.accepts(*gpu))
        .map(|(_, &free)| free);
    let fit = if need < WHOLE_GPU {
        matching.map(|free| i64::from(free.max(0) / need)).sum()
    } else {
        let whole = matching.filter(|&free| free >= WHOLE_GPU).count();
        i64::try_from(whole).unwrap_or(0) / i64::from(resources.devices())
    };
    host_slots.min(u32::try_from(fit).unwrap_or(max_workers))
}

#[cfg(test)]
mod tests {
    use berth_types::NodeSpec;

    use super::*;
    use crate::capacity::class::nvlink_groups;

    #[test]
    fn display_gpu_is_picked_last() {
        let gpu = |model: &str, mem_bytes: u64, nvlink_group: u16| GpuInfo {
            model: model.into(),
            mem_bytes,
            nvlink_group,
            uuid: String::new(),
            numa: 0,
        };
        let spec = NodeSpec {
            gpus: [gpu("a100", 80, 0), gpu("display", 4, 1), gpu("a100", 80, 2)].into(),
            ..NodeSpec::default()
        };
        let class = NodeClass {
            nvlink_groups: nvlink_groups(&spec),
            spec: spec.into(),
            node_count: 1,
            environments: Default::default(),
            build_rule: Default::default(),
        };
        let free = NodeFreeResources {
            gpus: vec![WHOLE_GPU; 3],
            cpu: 0,
            mem: 0,
            counted: ResourceCounts::default(),
        };
        let picked = [1, 2, 3].map(|count| free.pick_whole(&class, &GpuMatch::All, count));
        assert_eq!(picked, [vec![0], vec![0, 2], vec![0, 1, 2]]);
    }
}
