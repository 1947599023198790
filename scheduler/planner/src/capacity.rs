//! The free capacity of a round: a scratch copy of each node's free resources, indexed so that a search visits only
//! relevant nodes.
//!
//! There are two views. `free` is what is free now. `unreserved` leaves out backfill reservations, and applies to jobs
//! that may still run when a reservation starts. Each reservation covers its own node classes, so a job's
//! [`BackfillMask`] selects the view per class.

pub(crate) mod cache;
pub(crate) mod class;
pub(crate) mod domains;
pub(crate) mod free;
mod free_index;
pub(crate) mod memory;
pub(crate) mod models;
pub(crate) mod node;
mod ports;
mod request_cache;
pub(crate) mod shape;
pub(crate) mod what_if;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::{Node, State};
use berth_types::custom_resources::NO_COUNTS;
use berth_types::{GroupSpec, JobId, NodeId, TaskPlacement};

use crate::capacity::class::{BuildRule, NodeClass, NodeClassKey, nvlink_groups};
use crate::capacity::domains::TopologyDomains;
use crate::capacity::free::{
    CapacityChange, CapacityMode, FreeAmounts, FreeCapacity, TaskClaim, signed_bytes,
};
use crate::capacity::models::GpuModelTable;
use crate::capacity::node::{NodeAccess, NodeCapacity};
use crate::capacity::request_cache::RequestCache;
use crate::capacity::shape::RequestShape;

/// The backfill reservations whose resources a job may use because it ends before they start, one bit each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackfillMask(u8);

impl BackfillMask {
    /// Allows everything that is free.
    pub const ALL: BackfillMask = BackfillMask(u8::MAX);

    /// Excludes the first `count` reservations and allows those not yet made.
    pub(crate) fn excluding_first(count: usize) -> Self {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        BackfillMask(u8::MAX.checked_shl(count).unwrap_or(0))
    }

    /// Returns the mask with `reservation` also allowed.
    pub(crate) fn with(self, reservation: usize) -> Self {
        BackfillMask(self.0 | (1 << reservation))
    }

    pub(crate) fn contains(self, reservation: u8) -> bool {
        self.0 & (1 << reservation) != 0
    }

    pub(crate) fn is_superset(self, other: BackfillMask) -> bool {
        self.0 & other.0 == other.0
    }
}

/// The capacity that backfill reservations leave to jobs that may run past their start.
#[derive(Clone, Debug)]
struct ReservedCapacity {
    /// The reservation that covers each node class.
    by_class: Vec<Option<u8>>,
    /// Indexes of the nodes with reserved resources.
    nodes: BTreeSet<u32>,
    /// For those nodes, what is still free once the reserved job starts. For other nodes, what is free now.
    at_start: FreeAmounts,
    /// The minimum of what is free now and `at_start`.
    unreserved: FreeCapacity,
}

impl ReservedCapacity {
    /// Recomputes a node's unreserved capacity after `free` or `at_start` has changed.
    fn refresh(&mut self, index: u32, node: &NodeCapacity, free: &FreeAmounts) {
        self.unreserved
            .set_to_min(index, node, free, &self.at_start);
    }
}

/// Free resources of the schedulable nodes during one round.
#[derive(Clone, Debug)]
pub struct ClusterCapacity {
    /// Sorted by id. A "node index" is a position in this list, and a "class" is one in `classes`.
    pub(crate) nodes: Vec<NodeCapacity>,
    pub(crate) classes: Vec<NodeClass>,
    pub(crate) domains: Arc<TopologyDomains>,
    /// The zones of rented nodes.
    pub(crate) zones: BTreeSet<String>,
    pub(crate) models: Arc<GpuModelTable>,
    pub(crate) free: FreeCapacity,
    /// `None` until the first backfill reservation is made.
    reserved: Option<ReservedCapacity>,
    /// The ports leased in this round, by node index and port.
    leased_ports: BTreeMap<(u32, u16), JobId>,
    /// Indexes of the [excluded](NodeCapacity::excluded) nodes.
    excluded: Vec<u32>,
    pub(crate) access: NodeAccess,
    requests: RequestCache,
}

impl ClusterCapacity {
    pub fn from_state(state: &State) -> Self {
        Self::from_nodes(
            state.nodes.values().filter(|node| node.is_schedulable()),
            CapacityMode::Current,
        )
    }

    /// Builds the capacity of these nodes, which must be sorted by id.
    pub(crate) fn from_nodes<'n>(
        records: impl Iterator<Item = &'n Arc<Node>>,
        mode: CapacityMode,
    ) -> Self {
        Self::with_build_rule(records, mode, BuildRule::Built)
    }

    pub(crate) fn with_build_rule<'n>(
        records: impl Iterator<Item = &'n Arc<Node>>,
        mode: CapacityMode,
        build_rule: BuildRule,
    ) -> Self {
        let mut nodes = Vec::new();
        let mut classes = Vec::new();
        let mut amounts = FreeAmounts::default();
        let mut class_ids = BTreeMap::new();
        let mut first_gpu = 0;
        for record in records {
            let spec = &record.spec;
            // A node that some job requests or excludes by name needs a class of its own.
            let name = record.is_named.then_some(&*spec.name);
            let class = *class_ids
                .entry(NodeClassKey {
                    spec,
                    name,
                    environments: &record.environments,
                    build_rule,
                })
                .or_insert_with(|| {
                    classes.push(NodeClass {
                        spec: Arc::clone(spec),
                        node_count: 0,
                        nvlink_groups: nvlink_groups(spec),
                        environments: Arc::clone(&record.environments),
                        build_rule,
                    });
                    u32::try_from(classes.len() - 1).unwrap_or(u32::MAX)
                });
            classes[class as usize].node_count += 1;
            let gpu_count = u16::try_from(spec.gpus.len()).unwrap_or(u16::MAX);
            let mut node = NodeCapacity {
                id: record.id,
                record: Arc::clone(record),
                class,
                first_gpu,
                gpu_count,
                ports_left: 0,
                at_task_limit: false,
                closed: false,
                excluded: false,
            };
            node.reset(mode);
            nodes.push(node);
            amounts.push_node(record, mode);
            first_gpu += u32::from(gpu_count);
        }
        Self {
            domains: Arc::new(TopologyDomains::from_nodes(
                &nodes.iter().map(|node| &*node.record).collect::<Vec<_>>(),
            )),
            zones: classes
                .iter()
                .filter_map(|class| class.spec.zone().map(str::to_owned))
                .collect(),
            models: Arc::new(GpuModelTable::from_classes(&classes)),
            free: FreeCapacity::build(amounts, &nodes, classes.len()),
            nodes,
            classes,
            reserved: None,
            leased_ports: BTreeMap::new(),
            excluded: Vec::new(),
            access: NodeAccess::Now,
            requests: RequestCache::default(),
        }
    }

    /// Undoes a round's changes by reloading the touched nodes from their records. The number of `request_groups`
    /// bounds the size of the request cache.
    fn reset(&mut self, request_groups: usize) {
        self.set_excluded(Vec::new());
        let mut touched = std::mem::take(&mut self.free.touched);
        let leased_ports = std::mem::take(&mut self.leased_ports);
        touched.extend(leased_ports.into_keys().map(|(node_index, _)| node_index));
        touched.sort_unstable();
        touched.dedup();

        for &index in &touched {
            let node = &mut self.nodes[index as usize];
            node.reset(CapacityMode::Current);
            self.free.reset(index, node);
            if let Some(reserved) = &mut self.reserved {
                reserved.at_start.copy_node(index, node, &self.free.amounts);
                reserved.refresh(index, node, &self.free.amounts);
            }
        }
        if let Some(reserved) = &mut self.reserved {
            reserved.by_class.fill(None);
            reserved.nodes.clear();
        }
        self.requests.on_nodes_changed(&touched, request_groups);
        // Keep the buffer for the next round.
        touched.clear();
        self.free.touched = touched;
    }

    /// Lets searches also use nodes that are temporarily out of ports or task slots.
    #[must_use]
    pub fn with_future_access(self) -> Self {
        Self {
            access: NodeAccess::Later,
            ..self
        }
    }

    /// Runs `trial` without marking any node as touched. It must release everything that it allocates.
    pub(crate) fn dry_run<T>(&mut self, trial: impl FnOnce(&mut Self) -> T) -> T {
        let touched = self.free.touched.len();
        let access = self.access;
        let result = trial(self);
        self.free.touched.truncate(touched);
        self.access = access;
        result
    }

    /// Returns a node's index, or `None` if it is not schedulable.
    pub(crate) fn node_index(&self, node: NodeId) -> Option<u32> {
        // Ids count from 1, so this is the index unless an earlier node is out of service.
        let guess = node.0.wrapping_sub(1);
        if let Some(entry) = self.nodes.get(guess as usize)
            && entry.id == node
        {
            return Some(guess);
        }
        let found = self.nodes.binary_search_by_key(&node, |entry| entry.id);
        found.ok().and_then(|index| u32::try_from(index).ok())
    }

    /// Replaces the set of excluded nodes.
    pub(crate) fn set_excluded(&mut self, nodes: Vec<u32>) {
        for node_index in std::mem::replace(&mut self.excluded, nodes) {
            self.nodes[node_index as usize].excluded = false;
        }
        for node_index in &self.excluded {
            self.nodes[*node_index as usize].excluded = true;
        }
    }

    pub(crate) fn class_of(&self, node: NodeId) -> Option<u32> {
        self.node_index(node)
            .map(|node_index| self.nodes[node_index as usize].class)
    }

    /// True if some group of the shape can run on this node once it is free.
    pub fn can_host(&self, shape: &RequestShape<'_>, node: NodeId) -> bool {
        self.class_of(node)
            .is_some_and(|class| shape.can_use_class(class))
    }

    /// Closes nodes to searches, or reopens them.
    pub fn set_closed(&mut self, nodes: &[NodeId], closed: bool) {
        for node in nodes {
            if let Some(node_index) = self.node_index(*node) {
                self.nodes[node_index as usize].closed = closed;
            }
        }
    }

    /// Returns the sorted, distinct classes of these tasks' nodes.
    pub(crate) fn classes_of(&self, tasks: &[TaskPlacement]) -> Vec<u32> {
        let mut classes: Vec<u32> = tasks
            .iter()
            .filter_map(|task| self.class_of(task.node))
            .collect();
        classes.sort_unstable();
        classes.dedup();
        classes
    }

    /// Returns the free capacity that a job with this mask may use in a node class.
    pub(crate) fn free_for(&self, class: u32, mask: BackfillMask) -> &FreeCapacity {
        if let Some(reserved) = &self.reserved
            && let Some(reservation) = reserved.by_class[class as usize]
            && !mask.contains(reservation)
        {
            return &reserved.unreserved;
        }
        &self.free
    }

    /// Returns the resources that a task occupies, or `None` if its node is not schedulable.
    pub(crate) fn claim<'p>(
        &self,
        groups: &'p [GroupSpec],
        task: &'p TaskPlacement,
    ) -> Option<TaskClaim<'p>> {
        let node_index = self.node_index(task.node)?;
        let resources = groups
            .get(usize::from(task.group))
            .map(|group| &group.resources);
        Some(TaskClaim {
            node_index,
            gpus: &task.gpus,
            cpu: resources.map_or(0, |resources| i64::from(resources.millicpu)),
            mem: resources.map_or(0, |resources| signed_bytes(resources.mem_bytes)),
            counted: resources.map_or(&NO_COUNTS, |resources| &resources.counted),
        })
    }

    /// Allocates the tasks' resources. They do not count against the reservations in `mask`, which start after the job
    /// ends.
    pub fn allocate(&mut self, groups: &[GroupSpec], tasks: &[TaskPlacement], mask: BackfillMask) {
        for task in tasks {
            if let Some(claim) = self.claim(groups, task) {
                self.free
                    .adjust(&self.nodes, claim, CapacityChange::Allocate);
                self.sync_reserved(claim, mask);
            }
        }
    }

    /// Releases the tasks' resources. Undoes an [`allocate`](Self::allocate) with [`BackfillMask::ALL`].
    pub fn release(&mut self, groups: &[GroupSpec], tasks: &[TaskPlacement]) {
        for task in tasks {
            if let Some(claim) = self.claim(groups, task) {
                self.free
                    .adjust(&self.nodes, claim, CapacityChange::Release);
                self.sync_reserved(claim, BackfillMask::ALL);
            }
        }
    }

    /// Releases or allocates one task's resources, ignoring reservations.
    pub(crate) fn adjust_free(
        &mut self,
        groups: &[GroupSpec],
        task: &TaskPlacement,
        change: CapacityChange,
    ) {
        if let Some(claim) = self.claim(groups, task) {
            self.free.adjust(&self.nodes, claim, change);
        }
    }

    /// True if none of these tasks' resources is overcommitted. [`allocate`](Self::allocate) does not check that.
    pub fn is_within_capacity(&self, groups: &[GroupSpec], tasks: &[TaskPlacement]) -> bool {
        let mut claims = tasks.iter().filter_map(|task| self.claim(groups, task));
        claims.all(|claim| self.free.amounts.is_within_capacity(&self.nodes, claim))
    }

    /// Updates the reserved view of a claim's node after its free capacity has changed.
    fn sync_reserved(&mut self, claim: TaskClaim<'_>, mask: BackfillMask) {
        let node = &self.nodes[claim.node_index as usize];
        let Some(reserved) = &mut self.reserved else {
            return;
        };
        let Some(reservation) = reserved.by_class[node.class as usize] else {
            return;
        };
        if !reserved.nodes.contains(&claim.node_index) {
            reserved
                .at_start
                .copy_node(claim.node_index, node, &self.free.amounts);
        } else if !mask.contains(reservation) {
            // The job may still be running when the reservation starts.
            reserved.at_start.allocate(&self.nodes, claim);
        }
        reserved.refresh(claim.node_index, node, &self.free.amounts);
    }

    /// Adds a reservation that covers `classes`. When it starts, `released` has been freed and `claims` are allocated.
    pub(crate) fn reserve(
        &mut self,
        reservation: u8,
        classes: &[u32],
        released: &[TaskClaim<'_>],
        claims: &[TaskClaim<'_>],
    ) {
        let nodes = &self.nodes;
        let free = &mut self.free;
        let reserved = self.reserved.get_or_insert_with(|| ReservedCapacity {
            by_class: vec![None; self.classes.len()],
            nodes: BTreeSet::new(),
            at_start: free.amounts.clone(),
            unreserved: free.clone(),
        });
        for &class in classes {
            reserved.by_class[class as usize] = Some(reservation);
        }
        for claim in claims {
            free.touched.push(claim.node_index);
            reserved.nodes.insert(claim.node_index);
        }
        free.touched.sort_unstable();
        free.touched.dedup();

        let is_covered = |reserved: &ReservedCapacity, index: u32| {
            reserved.by_class[nodes[index as usize].class as usize] == Some(reservation)
        };
        // On untouched nodes, `free`, `at_start` and `unreserved` are already equal.
        for &index in &free.touched {
            if is_covered(reserved, index) {
                let node = &nodes[index as usize];
                reserved.at_start.copy_node(index, node, &free.amounts);
            }
        }
        for claim in released {
            if is_covered(reserved, claim.node_index) && reserved.nodes.contains(&claim.node_index)
            {
                reserved.at_start.release(nodes, *claim);
            }
        }
        for claim in claims {
            reserved.at_start.allocate(nodes, *claim);
        }
        for &index in &free.touched {
            if is_covered(reserved, index) {
                reserved.refresh(index, &nodes[index as usize], &free.amounts);
            }
        }
    }

    /// True if a backfill reservation already covers this class.
    pub(crate) fn is_reserved(&self, class: u32) -> bool {
        self.reserved
            .as_ref()
            .is_some_and(|reserved| reserved.by_class[class as usize].is_some())
    }
}
