//! What is free in a round: a scratch copy of the nodes' free amounts, indexed so that a search looks only at nodes
//! that can matter.
//!
//! Two rooms are kept. `now` is what is free this moment. `long` is what is free for a job that may still run when a
//! promise falls due: it leaves out what was promised. Which one a job sees, it sees per class of nodes (its
//! [`Leeway`]), since each promise covers classes of its own.

pub(crate) mod cache;
pub(crate) mod class;
pub(crate) mod domains;
pub(crate) mod free;
pub(crate) mod memory;
pub(crate) mod models;
pub(crate) mod node;
mod request_cache;
pub(crate) mod shape;
pub(crate) mod what_if;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::custom_resources::NO_COUNTS;
use berth_types::{Epoch, GroupSpec, JobId, NodeId, TaskPlacement};

use crate::capacity::class::{Class, ClassKey, links};
use crate::capacity::domains::Domains;
use crate::capacity::free::{Amounts, Claim, Look, Room, bytes};
use crate::capacity::models::Models;
use crate::capacity::node::{Access, PortRange, Seat};
use crate::capacity::request_cache::Requests;
use berth_state::{Node, State};

/// Which promises a job may borrow from, because it ends before they fall due. One bit per promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leeway(u8);

impl Leeway {
    /// May take everything that is free.
    pub const ALL: Leeway = Leeway(u8::MAX);

    /// May borrow from no promise made so far; those yet to be made do not concern it.
    pub(crate) fn none_of(promises: usize) -> Self {
        Leeway(
            u8::MAX
                .checked_shl(u32::try_from(promises).unwrap_or(u32::MAX))
                .unwrap_or(0),
        )
    }

    /// The same, and it may borrow from this promise.
    pub(crate) fn with(self, promise: usize) -> Self {
        Leeway(self.0 | 1 << promise)
    }

    pub(crate) fn has(self, promise: u8) -> bool {
        self.0 & (1 << promise) != 0
    }

    /// True if whatever `other` may borrow, this may as well.
    pub(crate) fn covers(self, other: Leeway) -> bool {
        self.0 & other.0 == other.0
    }
}

/// What promises leave to jobs that may outlast the time they fall due.
#[derive(Clone, Debug)]
struct Kept {
    /// By class: the promise that covers it.
    promise: Vec<Option<u8>>,
    /// Seats on which something is promised.
    seats: BTreeSet<u32>,
    /// What those have free when the promise falls due, without what was promised. For other seats, what is free now.
    later: Amounts,
    /// The smaller of now and later.
    long: Room,
}

/// Free amounts of the nodes in service, for one round.
#[derive(Clone, Debug)]
pub struct Capacity {
    pub(crate) seats: Vec<Seat>,
    pub(crate) classes: Vec<Class>,
    pub(crate) domains: Arc<Domains>,
    pub(crate) models: Arc<Models>,
    pub(crate) now: Room,
    kept: Option<Kept>,
    leased: BTreeMap<(u32, u16), JobId>,
    /// Seats that are [barred](Seat::barred).
    barred: Vec<u32>,
    pub(crate) access: Access,
    requests: Requests,
}

impl Capacity {
    /// What is free on the nodes in service.
    pub fn of(state: &State) -> Self {
        Self::of_nodes(
            state.nodes.values().filter(|node| node.is_schedulable()),
            Look::Now,
        )
    }

    /// What these nodes, in ascending order of their ids, have free, or would have.
    pub(crate) fn of_nodes<'n>(nodes: impl Iterator<Item = &'n Arc<Node>>, look: Look) -> Self {
        let (mut seats, mut classes, mut amounts) = (Vec::new(), Vec::new(), Amounts::default());
        let (mut numbers, mut first_gpu) = (BTreeMap::new(), 0);
        for node in nodes {
            let spec = &node.spec;
            let class = *numbers
                .entry(ClassKey(spec, node.named.then_some(&*spec.name)))
                .or_insert_with(|| {
                    classes.push(Class {
                        spec: Arc::clone(spec),
                        nodes: 0,
                        links: links(spec),
                    });
                    u32::try_from(classes.len() - 1).unwrap_or(u32::MAX)
                });
            classes[class as usize].nodes += 1;
            let gpu_count = u16::try_from(spec.gpus.len()).unwrap_or(u16::MAX);
            let mut seat = Seat {
                id: node.id,
                node: Arc::clone(node),
                class,
                first_gpu,
                gpu_count,
                ports_left: 0,
                full: false,
                closed: false,
                barred: false,
            };
            seat.reset(look);
            seats.push(seat);
            amounts.push_node(node, look);
            first_gpu += u32::from(gpu_count);
        }
        Self {
            domains: Arc::new(Domains::of(&Vec::from_iter(
                seats.iter().map(|seat| &*seat.node),
            ))),
            models: Arc::new(Models::of(&classes)),
            now: Room::build(amounts, &seats, classes.len()),
            seats,
            classes,
            kept: None,
            leased: BTreeMap::new(),
            barred: Vec::new(),
            access: Access::Now,
            requests: Requests::default(),
        }
    }

    /// Undoes what a round has tried, and reads the touched seats from their records.
    fn reset(&mut self, lines: usize) {
        self.set_barred(Vec::new());
        let mut touched = std::mem::take(&mut self.now.touched);
        touched.extend(
            std::mem::take(&mut self.leased)
                .into_keys()
                .map(|(seat, _)| seat),
        );
        touched.sort_unstable();
        touched.dedup();
        for &index in &touched {
            let seat = &mut self.seats[index as usize];
            seat.reset(Look::Now);
            self.now.reset(index, seat);
            if let Some(kept) = &mut self.kept {
                kept.later.copy_seat(index, seat, &self.now.amounts);
                kept.long
                    .set_least(index, seat, &self.now.amounts, &kept.later);
            }
        }
        if let Some(kept) = &mut self.kept {
            kept.promise.fill(None);
            kept.seats.clear();
        }
        self.requests.on_changed(&touched, lines);
        touched.clear();
        self.now.touched = touched;
    }

    /// The same amounts at a later time, when nodes that take no task just now do so again.
    #[must_use]
    pub fn later(self) -> Self {
        Self {
            access: Access::Later,
            ..self
        }
    }

    /// Runs a trial that gives back all that it takes, so that no seat counts as changed.
    pub(crate) fn undone<T>(&mut self, trial: impl FnOnce(&mut Self) -> T) -> T {
        let (touched, access) = (self.now.touched.len(), self.access);
        let result = trial(self);
        self.now.touched.truncate(touched);
        self.access = access;
        result
    }

    /// Index of a node in service.
    pub(crate) fn seat_of(&self, node: NodeId) -> Option<u32> {
        // Ids count from 1, so this is its seat unless an earlier node is out of service.
        let usual = node.0.wrapping_sub(1);
        if self
            .seats
            .get(usual as usize)
            .is_some_and(|seat| seat.id == node)
        {
            return Some(usual);
        }
        let found = self.seats.binary_search_by_key(&node, |seat| seat.id);
        found.ok().and_then(|index| u32::try_from(index).ok())
    }

    /// Bars these seats, and no others.
    pub(crate) fn set_barred(&mut self, seats: Vec<u32>) {
        for seat in std::mem::replace(&mut self.barred, seats) {
            self.seats[seat as usize].barred = false;
        }
        for seat in &self.barred {
            self.seats[*seat as usize].barred = true;
        }
    }

    /// The class of a node in service.
    pub(crate) fn class_of(&self, node: NodeId) -> Option<u32> {
        self.seat_of(node)
            .map(|seat| self.seats[seat as usize].class)
    }

    /// True if some group of a request can run on this node once it is free.
    pub fn suits(&self, shape: &shape::Shape<'_>, node: NodeId) -> bool {
        let class = self
            .seat_of(node)
            .map(|seat| self.seats[seat as usize].class as usize);
        class.is_some_and(|class| {
            (shape.matches.iter()).any(|by_class| by_class[class] != shape::GpuMatch::No)
        })
    }

    /// Leaves nodes out of searches, or lets them take part again.
    pub fn set_closed(&mut self, nodes: &[NodeId], closed: bool) {
        for node in nodes {
            if let Some(seat) = self.seat_of(*node) {
                self.seats[seat as usize].closed = closed;
            }
        }
    }

    /// Classes of the nodes where these tasks sit, ascending.
    pub(crate) fn classes_of(&self, tasks: &[TaskPlacement]) -> Vec<u32> {
        let seats = tasks.iter().filter_map(|task| self.seat_of(task.node));
        let mut classes: Vec<u32> = seats.map(|seat| self.seats[seat as usize].class).collect();
        classes.sort_unstable();
        classes.dedup();
        classes
    }

    /// The room that a job with this leeway sees in a class.
    pub(crate) fn room(&self, class: u32, leeway: Leeway) -> &Room {
        match &self.kept {
            Some(kept) => match kept.promise[class as usize] {
                Some(promise) if !leeway.has(promise) => &kept.long,
                _ => &self.now,
            },
            None => &self.now,
        }
    }

    /// What a placement claims; `None` on a node that is not in service.
    pub(crate) fn claim<'p>(
        &self,
        groups: &'p [GroupSpec],
        task: &'p TaskPlacement,
    ) -> Option<Claim<'p>> {
        let seat = self.seat_of(task.node)?;
        let resources = groups
            .get(usize::from(task.group))
            .map(|group| &group.resources);
        Some(Claim {
            seat,
            gpus: &task.gpus,
            cpu: resources.map_or(0, |r| i64::from(r.millicpu)),
            mem: resources.map_or(0, |r| bytes(r.mem_bytes)),
            counted: resources.map_or(&NO_COUNTS, |r| &r.counted),
        })
    }

    /// Takes what these tasks need. `leeway` is that of the job: what it borrows is back when the promise falls due.
    pub fn take(&mut self, groups: &[GroupSpec], tasks: &[TaskPlacement], leeway: Leeway) {
        for task in tasks {
            if let Some(claim) = self.claim(groups, task) {
                self.now.change(&self.seats, claim, -1);
                self.keep_in_step(claim, leeway);
            }
        }
    }

    /// Gives back what these tasks hold now; undoes a [`take`](Self::take) with [`Leeway::ALL`].
    pub fn give(&mut self, groups: &[GroupSpec], tasks: &[TaskPlacement]) {
        for task in tasks {
            if let Some(claim) = self.claim(groups, task) {
                self.now.change(&self.seats, claim, 1);
                self.keep_in_step(claim, Leeway::ALL);
            }
        }
    }

    /// The same for one task, taken or given as `sign` says, as if there were no promises.
    pub(crate) fn shift(&mut self, groups: &[GroupSpec], task: &TaskPlacement, sign: i32) {
        if let Some(claim) = self.claim(groups, task) {
            self.now.change(&self.seats, claim, sign);
        }
    }

    /// True if nothing that these tasks touch is less than nothing, after a [`take`](Self::take) of more than there was.
    pub fn is_sound(&self, groups: &[GroupSpec], tasks: &[TaskPlacement]) -> bool {
        let mut claims = tasks.iter().filter_map(|task| self.claim(groups, task));
        claims.all(|claim| self.now.amounts.is_sound(&self.seats, claim))
    }

    fn keep_in_step(&mut self, claim: Claim<'_>, leeway: Leeway) {
        let seat = &self.seats[claim.seat as usize];
        let Some(kept) = &mut self.kept else { return };
        let Some(promise) = kept.promise[seat.class as usize] else {
            return;
        };
        if !kept.seats.contains(&claim.seat) {
            kept.later.copy_seat(claim.seat, seat, &self.now.amounts);
        } else if !leeway.has(promise) {
            kept.later.take(&self.seats, claim);
        }
        kept.long
            .set_least(claim.seat, seat, &self.now.amounts, &kept.later);
    }

    /// Keeps what a promise needs in these classes: when it falls due, `released` is free and `promised` is taken.
    pub(crate) fn keep(
        &mut self,
        promise: u8,
        classes: &[u32],
        released: &[Claim<'_>],
        promised: &[Claim<'_>],
    ) {
        let (seats, now) = (&self.seats, &mut self.now);
        let kept = self.kept.get_or_insert_with(|| Kept {
            promise: vec![None; self.classes.len()],
            seats: BTreeSet::new(),
            later: now.amounts.clone(),
            long: now.clone(),
        });
        for &class in classes {
            kept.promise[class as usize] = Some(promise);
        }
        let is_covered =
            |seat: u32| kept.promise[seats[seat as usize].class as usize] == Some(promise);
        now.touched.extend(promised.iter().map(|claim| claim.seat));
        kept.seats.extend(promised.iter().map(|claim| claim.seat));
        now.touched.sort_unstable();
        now.touched.dedup();
        // On all other seats, the three amounts are equal.
        let touched = || now.touched.iter().copied().filter(|seat| is_covered(*seat));
        for index in touched() {
            kept.later
                .copy_seat(index, &seats[index as usize], &now.amounts);
        }
        for claim in released
            .iter()
            .filter(|claim| is_covered(claim.seat) && kept.seats.contains(&claim.seat))
        {
            kept.later.give(seats, *claim);
        }
        for claim in promised {
            kept.later.take(seats, *claim);
        }
        for index in touched() {
            kept.long
                .set_least(index, &seats[index as usize], &now.amounts, &kept.later);
        }
    }

    /// True if a promise covers this class already.
    pub(crate) fn is_promised(&self, class: u32) -> bool {
        (self.kept.as_ref()).is_some_and(|kept| kept.promise[class as usize].is_some())
    }

    /// Leases a port for these tasks' rendezvous on rank 0's node: 0 for a single task where none is left, `None` for
    /// a gang there. The ports that the state will give the tasks themselves are kept from later starts of this round.
    pub(crate) fn lease_for(
        &mut self,
        (groups, tasks): (&[GroupSpec], &[TaskPlacement]),
        job: JobId,
        epoch: Epoch,
    ) -> Option<u16> {
        // Another port each time, since the one used last may linger in the kernel.
        let from = job.0.wrapping_add(u64::from(epoch.0).wrapping_mul(97));
        let port = self.lease_port(tasks.first()?.node, job, |_| from);
        let port = port.or((tasks.len() == 1).then_some(0))?;
        let behind = |range: &PortRange| {
            let offset = u32::from(port.saturating_sub(range.first));
            u64::from(offset.min(range.count))
        };
        for task in tasks {
            let group = groups.get(usize::from(task.group));
            for _ in 0..group.map_or(0, GroupSpec::leased_ports) {
                self.lease_port(task.node, job, behind);
            }
        }
        Some(port)
    }

    /// True if each node has the ports that these tasks ask for themselves.
    pub(crate) fn has_ports(&self, groups: &[GroupSpec], tasks: &[TaskPlacement]) -> bool {
        let mut wanted: BTreeMap<NodeId, u32> = BTreeMap::new();
        for task in tasks {
            let group = groups.get(usize::from(task.group));
            let ports = group.map_or(0, GroupSpec::leased_ports);
            if ports > 0 {
                *wanted.entry(task.node).or_default() += ports;
            }
        }
        wanted.into_iter().all(|(node, ports)| {
            let seat = self.seat_of(node).map(|index| &self.seats[index as usize]);
            seat.is_some_and(|seat| seat.ports_left >= ports)
        })
    }

    /// Takes back a job's leases of this round.
    pub(crate) fn end_leases(&mut self, job: JobId) {
        for ((index, _), _) in self.leased.extract_if(.., |_, holder| *holder == job) {
            self.seats[index as usize].ports_left += 1;
        }
    }

    /// The first free port from a place in the node's range on.
    fn lease_port(
        &mut self,
        node: NodeId,
        job: JobId,
        from: impl Fn(&PortRange) -> u64,
    ) -> Option<u16> {
        let index = self.seat_of(node)?;
        let seat = &mut self.seats[index as usize];
        let range = PortRange::of(&seat.node);
        let from = from(&range);
        let port = (0..u64::from(range.count))
            .map(|step| range.port(from.wrapping_add(step)))
            .find(|port| {
                !seat.node.is_port_leased(*port) && !self.leased.contains_key(&(index, *port))
            })?;
        self.leased.insert((index, port), job);
        seat.ports_left = seat.ports_left.saturating_sub(1);
        Some(port)
    }
}
