//! Seats for all jobs at once: whole nodes first, then what fits into one node, and whoever can stay, stays.
//!
//! Sizes of powers of two up to a node, and whole nodes above, always fit if the sum does: in the order of decreasing
//! size, what is left of each node is a multiple of the size at hand. Other sizes are split over nodes where they must.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_types::{GpuShare, JobId, MILLI, NodeId, Rank, TaskPlacement};

use super::host::Host;
use super::inventory::{Fleet, Kind, Managed};
use super::irregular::Taken;

/// What a job is to have: index of the kind, and GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// Index of the kind.
    pub kind: usize,
    /// GPUs.
    pub gpus: u32,
}

/// How seats are found for jobs that do not stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// On as few nodes as possible, where the fewest others have to move.
    Packed,
    /// The first free GPUs in the order of nodes.
    ByNode,
}

/// Where a job is to sit: GPUs, ascending by node and index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seated(pub Vec<(NodeId, u16)>);

impl Seated {
    /// A task for each GPU.
    pub fn slots(&self) -> Vec<TaskPlacement> {
        let ranked = self.0.iter().zip(0u32..);
        let slot = |((node, gpu), rank): (&(NodeId, u16), u32)| TaskPlacement {
            rank: Rank(rank),
            group: 0,
            node: *node,
            gpus: vec![GpuShare {
                gpu: *gpu,
                milligpu: MILLI,
            }],
            slice_milligpu: 0,
        };
        ranked.map(slot).collect()
    }
}

/// Seats for jobs with these shares, by job. Jobs that do not fit after all are left out.
pub fn seat(
    fleet: &Fleet<'_>,
    shares: &[(usize, Share)],
    order_of: Order,
) -> BTreeMap<JobId, Seated> {
    let mut seated = BTreeMap::new();
    let others = fleet.place_others(shares);
    let shares = fleet.beside(&others, shares);
    for (index, kind) in fleet.kinds.iter().enumerate() {
        let mut room = Room::of(kind);
        let here = shares.iter().filter(|(_, share)| share.kind == index);
        let mut order: Vec<(&Managed<'_>, u32)> = here
            .map(|&(job, share)| (&fleet.jobs[job], share.gpus))
            .collect();
        let keeps = |job: &Managed<'_>, gpus: u32| job.share() == Some((index, gpus));
        for (job, gpus) in &order {
            if keeps(job, *gpus) {
                room.claim(job);
            }
        }
        others.values().for_each(|taken| room.leave_to(taken));
        // Pinned jobs first, as nothing can move them, and those that select nodes; then the larger, and of equal ones those that
        // can stay.
        order.sort_by_key(|(job, gpus)| {
            let choice = (!job.pinned, job.only_on.is_none());
            let may_grow = job.only_on.is_some() && !keeps(job, *gpus);
            (choice, may_grow, Reverse(*gpus), !keeps(job, *gpus))
        });
        for (job, gpus) in order {
            let stays = keeps(job, gpus) && room.still_there(job);
            room.disclaim(job);
            let found = match stays {
                true => job.held.as_ref().map(|held| held.gpus.clone()),
                false => match order_of {
                    Order::Packed => room.find(kind, gpus, job),
                    Order::ByNode => room.first(gpus, job),
                },
            };
            // Who finds no place of the new size stays.
            let own = || (job.held.as_ref()).filter(|_| room.still_there(job));
            let Some(mut found) = found.or_else(|| Some(own()?.gpus.clone())) else {
                continue;
            };
            found.sort_unstable();
            room.take(&found, job.needed());
            seated.insert(job.job.id, Seated(found));
        }
    }
    for (job, taken) in others {
        seated.insert(fleet.jobs[job].job.id, Seated(taken.gpus));
    }
    seated
}

/// What is left of a kind while its jobs are seated.
struct Room {
    free: BTreeMap<NodeId, BTreeSet<u16>>,
    /// GPUs that jobs would rather keep, with what each needs there.
    claimed: BTreeMap<(NodeId, u16), (JobId, Host)>,
    /// CPUs and memory that nobody has or claims.
    host: BTreeMap<NodeId, Host>,
    /// Nodes with free GPUs, by how many of those nobody claims; and that number by node.
    by_open: BTreeSet<(usize, NodeId)>,
    open: BTreeMap<NodeId, usize>,
    /// Nodes for which those two are out of date.
    changed: Vec<NodeId>,
}

impl Room {
    fn of(kind: &Kind) -> Self {
        let nodes = kind.nodes.iter();
        Self {
            free: nodes
                .map(|node| (node.node, node.gpus.iter().copied().collect()))
                .collect(),
            claimed: BTreeMap::new(),
            by_open: BTreeSet::new(),
            open: BTreeMap::new(),
            changed: kind.nodes.iter().map(|node| node.node).collect(),
            host: (kind.nodes.iter())
                .map(|node| (node.node, node.host))
                .collect(),
        }
    }

    fn claim(&mut self, job: &Managed<'_>) {
        let gpus = job.held.iter().flat_map(|held| &held.gpus);
        for gpu in gpus {
            self.claimed.insert(*gpu, (job.job.id, job.needed()));
            self.change(gpu.0, |host| host.without(job.needed()));
        }
    }

    fn disclaim(&mut self, job: &Managed<'_>) {
        let gpus = job.held.iter().flat_map(|held| &held.gpus);
        for gpu in gpus {
            let own = |(claimer, _): &(JobId, Host)| *claimer == job.job.id;
            if self.claimed.get(gpu).is_some_and(own) {
                self.release(*gpu);
            }
        }
    }

    fn release(&mut self, gpu: (NodeId, u16)) {
        if let Some((_, needed)) = self.claimed.remove(&gpu) {
            self.change(gpu.0, |host| host.with(needed));
        }
    }

    fn change(&mut self, node: NodeId, change: impl Fn(Host) -> Host) {
        self.changed.push(node);
        if let Some(host) = self.host.get_mut(&node) {
            *host = change(*host);
        }
    }

    fn refile(&mut self) {
        for node in BTreeSet::from_iter(self.changed.drain(..)) {
            if let Some(before) = self.open.remove(&node) {
                self.by_open.remove(&(before, node));
            }
            if let Some(free) = self.free.get(&node).filter(|free| !free.is_empty()) {
                let open = free
                    .iter()
                    .filter(|gpu| !self.claimed.contains_key(&(node, **gpu)))
                    .count();
                self.open.insert(node, open);
                self.by_open.insert((open, node));
            }
        }
    }

    fn still_there(&self, job: &Managed<'_>) -> bool {
        let mut gpus = job.held.iter().flat_map(|held| &held.gpus);
        gpus.all(|(node, gpu)| self.free.get(node).is_some_and(|free| free.contains(gpu)))
    }

    fn take(&mut self, gpus: &[(NodeId, u16)], needed: Host) {
        for (node, gpu) in gpus {
            self.release((*node, *gpu));
            self.change(*node, |host| host.without(needed));
            if let Some(free) = self.free.get_mut(node) {
                free.remove(gpu);
            }
        }
    }

    /// GPUs of a node that workers with these needs can use at once, those that nobody claims first.
    fn usable(&self, node: NodeId, free: &BTreeSet<u16>, needed: &Host) -> Vec<u16> {
        let claim = |gpu: &u16| self.claimed.get(&(node, *gpu)).map(|(_, needed)| *needed);
        let mut gpus: Vec<(Option<Host>, u16)> =
            free.iter().map(|gpu| (claim(gpu), *gpu)).collect();
        gpus.sort_by_key(|(claim, gpu)| (claim.is_some(), *gpu));
        let mut host = self.host.get(&node).copied().unwrap_or_default();
        let usable = gpus.into_iter().filter(|(claim, _)| {
            let freed = host.with(claim.unwrap_or_default());
            let is_enough = freed.holds(needed) > 0;
            if is_enough {
                host = freed.without(*needed);
            }
            is_enough
        });
        usable.map(|(_, gpu)| gpu).collect()
    }

    /// How many GPUs that is.
    fn room(&self, node: NodeId, free: &BTreeSet<u16>, needed: &Host) -> usize {
        let host = self.host.get(&node).copied().unwrap_or_default();
        match host.holds(needed) {
            enough if enough >= free.len() => free.len(),
            _ => self.usable(node, free, needed).len(),
        }
    }

    fn first(&self, gpus: u32, job: &Managed<'_>) -> Option<Vec<(NodeId, u16)>> {
        let free = self
            .free
            .iter()
            .filter(|(node, _)| job.may_use(**node))
            .flat_map(|(node, free)| free.iter().map(|gpu| (*node, *gpu)));
        let found: Vec<(NodeId, u16)> = free.take(gpus as usize).collect();
        (found.len() == gpus as usize).then_some(found)
    }

    /// A job of another shape has its place.
    fn leave_to(&mut self, other: &Taken) {
        self.take(&other.gpus, Host::default());
        for (node, needed) in &other.hosts {
            self.change(*node, |host| host.without(*needed));
        }
    }

    fn find(&mut self, kind: &Kind, gpus: u32, job: &Managed<'_>) -> Option<Vec<(NodeId, u16)>> {
        self.refile();
        let (each, needed) = (kind.gpus_per_node.max(1), job.needed());
        let mut found = Vec::with_capacity(gpus as usize);
        // Nodes that it has already, or may not have.
        let mut used: BTreeSet<NodeId> = BTreeSet::new();
        if let Some(nodes) = &job.only_on {
            used.extend(self.free.keys().filter(|node| !nodes.contains(node)));
        }
        let mut left = gpus;
        while left > 0 {
            let wanted = left.min(each) as usize;
            // A node that holds it at once; else, for odd sizes, as much as the emptiest has.
            let (node, free) = self
                .node_for(wanted, &used, &needed)
                .or_else(|| self.emptiest(&used, &needed))?;
            used.insert(node);
            let mut usable = self.usable(node, free, &needed);
            usable.truncate(wanted);
            left -= usable.len() as u32;
            found.extend(usable.into_iter().map(|gpu| (node, gpu)));
        }
        Some(found)
    }

    /// The node that holds so many with the fewest claims in the way, and then with the least left over.
    fn node_for(
        &self,
        wanted: usize,
        used: &BTreeSet<NodeId>,
        needed: &Host,
    ) -> Option<(NodeId, &BTreeSet<u16>)> {
        let from = |open: usize| (open, NodeId(0));
        let with_claims = (0..wanted)
            .rev()
            .flat_map(|open| self.by_open.range(from(open)..from(open + 1)));
        let mut nodes = self
            .by_open
            .range(from(wanted)..)
            .chain(with_claims)
            .map(|(_, node)| (*node, &self.free[node]));
        nodes.find(|(node, free)| {
            free.len() >= wanted && !used.contains(node) && self.room(*node, free, needed) >= wanted
        })
    }

    fn emptiest(&self, used: &BTreeSet<NodeId>, needed: &Host) -> Option<(NodeId, &BTreeSet<u16>)> {
        let open = self
            .free
            .iter()
            .filter(|(node, free)| !free.is_empty() && !used.contains(node));
        let open = open.map(|(node, free)| (self.room(*node, free, needed), *node, free));
        let most = open.max_by_key(|(room, node, _)| (*room, Reverse(*node)));
        most.filter(|(room, ..)| *room > 0)
            .map(|(_, node, free)| (node, free))
    }
}
