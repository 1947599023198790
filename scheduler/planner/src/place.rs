//! Where a job goes: best fit that keeps a gang together.
//!
//! Tried in this order: one node, the one that stays fullest; one rack, the one that needs fewest nodes and stays
//! fullest; the same for one pod of racks and one spine of pods, where nodes say so; any nodes, as few as possible, the
//! last one the tightest. Inside a node, [`gpu_pick`](crate::place::gpu_pick) keeps to one NVLink group where it can.
//!
//! For one group this is complete: it finds a place if there is one. Several groups are seated one after the other,
//! the largest workers first; if that fails, the group that the fewest nodes suit first; if that fails, too, a
//! [`backtracking`](crate::place::backtracking) decides that goes back, and so finds a place if there is one, within its bound. Ranks
//! follow the spec's order whatever the order of seating.

pub(crate) mod backtracking;
pub(crate) mod candidates;
pub(crate) mod failover;
pub(crate) mod gpu_pick;
pub(crate) mod greedy;
pub(crate) mod locality;
pub(crate) mod relocate;
pub(crate) mod slots;
pub(crate) mod spare;

use berth_types::{Layer, MILLI, Rank, TaskPlacement};

use crate::capacity::shape::{GpuMatch, Shape};
use crate::capacity::{Capacity, Leeway};
use crate::place::backtracking::search;
use crate::place::greedy::{Trial, Workers};

/// Places for a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placed {
    /// By rank.
    pub tasks: Vec<TaskPlacement>,
    /// Workers by group.
    pub sizes: Vec<u32>,
    /// How far apart.
    pub(crate) spread: Spread,
}

/// How far apart a gang sits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Spread {
    /// On one node.
    Node,
    /// On several nodes below one switch of this layer.
    Below(Layer),
    /// Anywhere.
    Wide,
}

impl Spread {
    fn distance(self) -> u8 {
        match self {
            Spread::Node => 0,
            Spread::Below(layer) => 1 + layer as u8,
            Spread::Wide => 1 + Layer::ALL.len() as u8,
        }
    }
}

/// Finds places for a job with these numbers of workers by group. Adds the nodes looked at to `checks`.
pub fn place(
    capacity: &Capacity,
    shape: &Shape<'_>,
    sizes: &[u32],
    leeway: Leeway,
    checks: &mut u64,
) -> Option<Placed> {
    if sizes.len() != shape.groups.len()
        || sizes.iter().all(|&n| n == 0)
        || lacks_gpus(capacity, shape, sizes, leeway)
    {
        return None;
    }
    let mut trial = Trial::new(capacity, shape, leeway, checks);
    let within = shape.within();
    let together = (trial.on_one_node(sizes).map(|s| (s, Spread::Node)))
        .or_else(|| {
            let furthest = match within {
                Some(within) => Some(within.layer()?),
                None => None,
            };
            let near = trial.below_one_switch(sizes, furthest);
            near.map(|(s, layer)| (s, Spread::Below(layer)))
        })
        .or_else(|| {
            let anywhere = within.is_none().then(|| trial.spread(sizes, None));
            anywhere.flatten().map(|s| (s, Spread::Wide))
        });
    let (mut seated, spread) = match together {
        Some(found) => found,
        None if sizes.len() < 2 || within.is_some() => return None,
        None => {
            let order = trial.scarcest_first(sizes)?;
            let seated = (trial.spread_in(&order, sizes, None))
                .or_else(|| search(capacity, shape, sizes, leeway, checks))?;
            let spread = spread_of(&seated);
            (seated, spread)
        }
    };
    // Slurm's scripts take their nodes to be in the order of their names, with the script on the first.
    for (workers, _) in seated
        .iter_mut()
        .zip(shape.groups)
        .filter(|(_, group)| group.layout.is_some())
    {
        workers.sort_by_key(|(seat, _)| {
            berth_types::hostlist::order(capacity.seats[*seat as usize].name())
        });
    }
    let tasks: Vec<TaskPlacement> = (0u16..)
        .zip(seated)
        .flat_map(|(group, workers)| workers.into_iter().map(move |worker| (group, worker)))
        .zip(0u32..)
        .map(|((group, (seat, gpus)), rank)| TaskPlacement {
            rank: Rank(rank),
            group,
            node: capacity.seats[seat as usize].id,
            gpus,
            slice_milligpu: shape.groups[usize::from(group)].resources.slice_milligpu,
        })
        .collect();
    slots::are_apart(shape.groups, &tasks).then(|| Placed {
        tasks,
        sizes: sizes.to_vec(),
        spread,
    })
}

/// True if some group cannot fit by the count of free GPUs alone. On a busy cluster, most searches end here.
fn lacks_gpus(capacity: &Capacity, shape: &Shape<'_>, sizes: &[u32], leeway: Leeway) -> bool {
    shape
        .groups
        .iter()
        .zip(shape.matches.iter())
        .zip(sizes)
        .any(|((group, by_class), size)| {
            let each = group.resources.milligpu / MILLI;
            let suitable = (0u32..)
                .zip(by_class)
                .filter(|(_, suits)| **suits != GpuMatch::No);
            let free = suitable.filter_map(|(class, _)| {
                let room = capacity.room(class, leeway);
                let (most, _) = room.by_whole[class as usize].last()?;
                (u32::from(*most) >= each).then(|| u64::from(room.whole_in_class[class as usize]))
            });
            each > 0 && free.sum::<u64>() < u64::from(each) * u64::from(*size)
        })
}

fn spread_of(seated: &[Workers]) -> Spread {
    let mut seats = seated.iter().flatten().map(|(seat, _)| seat);
    let first = seats.next();
    match seats.all(|seat| Some(seat) == first) {
        true => Spread::Node,
        false => Spread::Wide,
    }
}

/// Finds places for the largest size between each group's least and most workers that fits.
///
/// With several elastic groups, earlier ones grow first.
pub fn largest(
    capacity: &Capacity,
    shape: &Shape<'_>,
    leeway: Leeway,
    checks: &mut u64,
) -> Option<Placed> {
    let most = shape.groups.iter().map(|group| group.max_workers).collect();
    largest_of(capacity, shape, most, leeway, checks)
}

/// The same with no more than `most` workers by group, which is at least each group's least.
pub(crate) fn largest_of(
    capacity: &Capacity,
    shape: &Shape<'_>,
    most: Vec<u32>,
    leeway: Leeway,
    checks: &mut u64,
) -> Option<Placed> {
    let placed = largest_in_range(capacity, shape, most, leeway, checks)?;
    let sizes = || {
        shape
            .groups
            .iter()
            .zip(&placed.sizes)
            .map(|(group, size)| group.round_down(*size))
    };
    match sizes().eq(placed.sizes.iter().copied()) {
        true => Some(placed),
        false => place(capacity, shape, &Vec::from_iter(sizes()), leeway, checks),
    }
}

/// The largest size that fits, whether the groups list it or not.
fn largest_in_range(
    capacity: &Capacity,
    shape: &Shape<'_>,
    most: Vec<u32>,
    leeway: Leeway,
    checks: &mut u64,
) -> Option<Placed> {
    if let Some(placed) = place(capacity, shape, &most, leeway, checks) {
        return Some(placed);
    }
    let mut sizes = shape.least();
    if sizes == most {
        return None;
    }
    if let ([group], [size]) = (shape.groups, sizes.as_mut_slice())
        && shape.within().is_none()
    {
        let options = Trial::new(capacity, shape, leeway, checks).options(0, None, most[0]);
        let fit = options
            .iter()
            .fold(0u32, |sum, option| sum.saturating_add(option.slots));
        if fit < group.min_workers {
            return None;
        }
        *size = fit.min(most[0]);
        return place(capacity, shape, &sizes, leeway, checks);
    }
    let mut best = place(capacity, shape, &sizes, leeway, checks)?;
    for group in 0..sizes.len() {
        let (mut fits, mut fails) = (sizes[group], most[group].saturating_add(1));
        while fails - fits > 1 {
            sizes[group] = fits + (fails - fits) / 2;
            match place(capacity, shape, &sizes, leeway, checks) {
                Some(placed) => (fits, best) = (sizes[group], placed),
                None => fails = sizes[group],
            }
        }
        sizes[group] = fits;
    }
    Some(best)
}

/// How many workers of one group fit, beside nothing else of the job.
pub(crate) fn workers_that_fit(
    capacity: &Capacity,
    shape: &Shape<'_>,
    group: usize,
    leeway: Leeway,
) -> u32 {
    let most = shape.groups[group].max_workers;
    let mut checks = 0;
    let options = Trial::new(capacity, shape, leeway, &mut checks).options(group, None, most);
    options
        .iter()
        .fold(0, |sum: u32, option| sum.saturating_add(option.slots))
}
