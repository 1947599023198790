//! Whether the slots that a policy proposes hold.

use std::collections::BTreeMap;

use berth_types::custom_resources::NO_COUNTS;
use berth_types::{GroupSpec, MILLI, Resources, TaskPlacement};

use crate::capacity::free::{WHOLE, bytes, signed};
use crate::capacity::shape::{GpuMatch, Shape};
use crate::capacity::{Capacity, Leeway};
use crate::place::gpu_pick::NodeRoom;
use crate::place::{Placed, Spread};

/// The proposed places, if every hard rule holds for them.
pub(crate) fn check(
    capacity: &Capacity,
    shape: &Shape<'_>,
    slots: &[TaskPlacement],
    leeway: Leeway,
) -> Option<Placed> {
    let sizes = sizes(shape, slots).filter(|_| are_apart(shape.groups, slots))?;
    let mut rooms: BTreeMap<u32, NodeRoom> = BTreeMap::new();
    let within = shape.within();
    let first = &capacity.seats[capacity.seat_of(slots.first()?.node)? as usize].node;
    for task in slots {
        let index = capacity.seat_of(task.node)?;
        let seat = &capacity.seats[index as usize];
        let group = usize::from(task.group);
        let resources = &shape.groups[group].resources;
        let suits = &shape.matches[group][seat.class as usize];
        let is_near = within.is_none_or(|within| within.joins(&first.spec, &seat.node.spec));
        if !seat.is_open(capacity.access, slots.len() > 1) || *suits == GpuMatch::No || !is_near {
            return None;
        }
        let room = rooms
            .entry(index)
            .or_insert_with(|| NodeRoom::of(capacity, shape.groups, index, leeway));
        if !seat_one(room, resources, suits, task) {
            return None;
        }
    }
    let spread = if rooms.len() == 1 {
        Spread::Node
    } else {
        Spread::Wide
    };
    // Policies place only GPUs.
    let with_slices = |task: &TaskPlacement| TaskPlacement {
        slice_milligpu: shape.groups[usize::from(task.group)]
            .resources
            .slice_milligpu,
        ..task.clone()
    };
    Some(Placed {
        tasks: slots.iter().map(with_slices).collect(),
        sizes,
        spread,
    })
}

/// True if no node has more workers of a group than that allows.
pub(crate) fn are_apart(groups: &[GroupSpec], tasks: &[TaskPlacement]) -> bool {
    let mut counts = BTreeMap::new();
    tasks.iter().all(|task| {
        let group = groups.get(usize::from(task.group));
        let most = group.map_or(0, |group| group.resources.per_node);
        most == 0 || {
            let count = counts.entry((task.group, task.node)).or_insert(0);
            *count += 1;
            *count <= most
        }
    })
}

/// Workers by group, if ranks count from 0 and groups follow the spec's order within their bounds.
fn sizes(shape: &Shape<'_>, slots: &[TaskPlacement]) -> Option<Vec<u32>> {
    let ranks_hold = (0u32..).zip(slots).all(|(rank, task)| task.rank.0 == rank);
    if !ranks_hold || !slots.is_sorted_by_key(|task| task.group) {
        return None;
    }
    let mut sizes = vec![0u32; shape.groups.len()];
    for task in slots {
        *sizes.get_mut(usize::from(task.group))? += 1;
    }
    let held = (shape.groups.iter().zip(&sizes))
        .all(|(group, size)| group.supports(*size) && shape.size.is_none_or(|kept| kept == *size));
    held.then_some(sizes)
}

fn seat_one(
    room: &mut NodeRoom,
    resources: &Resources,
    suits: &GpuMatch,
    task: &TaskPlacement,
) -> bool {
    room.cpu -= i64::from(resources.millicpu);
    room.mem -= bytes(resources.mem_bytes);
    let counts_hold = resources.counted.times_in(&room.counted, &NO_COUNTS) > 0;
    room.counted.remove(&resources.counted);
    let share = resources.milligpu.min(MILLI);
    let shares_hold = task.gpus.len() == resources.devices() as usize
        && task.gpus.is_sorted_by(|a, b| a.gpu < b.gpu)
        && task
            .gpus
            .iter()
            .all(|s| s.milligpu == share && suits.suits(usize::from(s.gpu)));
    let gpus_hold = task.gpus.iter().all(|s| {
        let Some(free) = room.gpus.get_mut(usize::from(s.gpu)) else {
            return false;
        };
        *free -= signed(s.milligpu).min(WHOLE);
        *free >= 0
    });
    shares_hold && gpus_hold && counts_hold && room.cpu >= 0 && room.mem >= 0
}
