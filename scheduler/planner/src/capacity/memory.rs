//! Workflow tools size each job's memory by its input, so thousands of requests may differ in nothing else. One pass over the
//! nodes answers them all.

use std::collections::BTreeMap;

use berth_types::Resources;

use super::Capacity;
use super::free::bytes;
use super::shape::{GpuMatch, Shape};
use crate::place::gpu_pick;

/// By a worker's GPUs and CPUs, then by class: the most memory that is free beside them on one node, or -1. Holds until something is freed.
#[derive(Debug, Default)]
pub(crate) struct MostMemory(BTreeMap<(u32, u32), Vec<i64>>);

impl MostMemory {
    /// True if no node has room for one worker of the first group.
    pub(crate) fn rules_out(
        &mut self,
        capacity: &Capacity,
        shape: &Shape<'_>,
        checks: &mut u64,
    ) -> bool {
        let Some(group) = shape.groups.first().filter(|group| group.min_workers > 0) else {
            return false;
        };
        let Resources {
            milligpu,
            millicpu,
            mem_bytes,
            ..
        } = group.resources;
        let most = self.0.entry((milligpu, millicpu)).or_insert_with(|| {
            *checks += capacity.seats.len() as u64;
            let worker = Resources {
                milligpu,
                millicpu,
                mem_bytes: 0,
                ..Resources::default()
            };
            let (mut most, free) = (vec![-1; capacity.classes.len()], &capacity.now.amounts);
            for (at, seat) in capacity.seats.iter().enumerate() {
                let (most, mem) = (&mut most[seat.class as usize], free.mem[at]);
                if mem > *most
                    && gpu_pick::slots(
                        &free.gpus[seat.gpus()],
                        free.cpu[at],
                        mem,
                        &worker,
                        &GpuMatch::All,
                        1,
                    ) > 0
                {
                    *most = mem;
                }
            }
            most
        });
        let mut classes = shape.matches[0].iter().zip(most);
        classes.all(|(suits, most)| *suits == GpuMatch::No || *most < bytes(mem_bytes))
    }
}
