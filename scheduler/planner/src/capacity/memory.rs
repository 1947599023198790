//! A fast check for requests that differ only in memory.
//!
//! Workflow tools size each job's memory by its input, which can yield thousands of such requests. One pass over the
//! nodes answers them all.

use std::collections::BTreeMap;

use berth_types::WorkerResources;

use super::ClusterCapacity;
use super::free::signed_bytes;
use super::shape::{GpuMatch, RequestShape};
use crate::place::gpu_pick::worker_slots;

/// The free memory of a class in which no node fits the worker. It is less than any request, even one for no memory.
const NO_FITTING_NODE: i64 = -1;

/// The largest free memory on any node that fits a worker's GPUs and CPUs. Keyed by (milli-GPUs, milli-CPUs), then by
/// class. Valid until resources are freed.
#[derive(Debug, Default)]
pub(crate) struct MaxFreeMemory(BTreeMap<(u32, u32), Vec<i64>>);

impl MaxFreeMemory {
    /// True if no node fits even one worker of the first group. Adds the number of nodes examined to `checks`.
    pub(crate) fn rules_out(
        &mut self,
        capacity: &ClusterCapacity,
        shape: &RequestShape<'_>,
        checks: &mut u64,
    ) -> bool {
        let Some(group) = shape.groups.first().filter(|group| group.min_workers > 0) else {
            return false;
        };
        let WorkerResources {
            milligpu,
            millicpu,
            mem_bytes,
            ..
        } = group.resources;
        let max_mem = self.0.entry((milligpu, millicpu)).or_insert_with(|| {
            *checks += capacity.nodes.len() as u64;
            max_free_by_class(capacity, milligpu, millicpu)
        });
        let mut classes = shape.matches[0].iter().zip(max_mem);
        classes.all(|(gpu_match, max_mem)| {
            *gpu_match == GpuMatch::No || *max_mem < signed_bytes(mem_bytes)
        })
    }
}

/// Ignores GPU constraints, so that the result is an upper bound for every request of this size.
fn max_free_by_class(capacity: &ClusterCapacity, milligpu: u32, millicpu: u32) -> Vec<i64> {
    let worker = WorkerResources {
        milligpu,
        millicpu,
        mem_bytes: 0,
        ..WorkerResources::default()
    };
    let mut by_class = vec![NO_FITTING_NODE; capacity.classes.len()];
    let free = &capacity.free.amounts;
    for (index, node) in capacity.nodes.iter().enumerate() {
        let largest = &mut by_class[node.class as usize];
        let gpus = &free.gpus[node.gpu_range()];
        let mem = free.mem[index];
        if mem > *largest
            && worker_slots(gpus, free.cpu[index], mem, &worker, &GpuMatch::All, 1) > 0
        {
            *largest = mem;
        }
    }
    by_class
}
