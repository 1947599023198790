//! Finds on-demand nodes for urgent jobs: idle or booting ones if they suffice, and otherwise the cheapest launch.
//!
//! Nothing is remembered between rounds. Each round claims the same nodes again, so any leader continues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::{Job, Node};
use berth_types::{JobId, NodeId, TaskPlacement};

use super::precedence::NodePrecedence;
use crate::capacity::free::CapacityMode;
use crate::policy::{ClusterSnapshot, LaunchRequest, NodePool, PoolOffering};
use crate::{BackfillMask, ClusterCapacity, ShapeTable, excluding_reservations, place};

/// Bounds a round's work for a pool with a huge `max_nodes`.
const MAX_NEW_NODES: u32 = 1_024;

#[derive(Default)]
pub(crate) struct NodeClaims {
    /// The jobs that have their nodes claimed, and need no launch of the policy.
    pub(crate) jobs: BTreeSet<JobId>,
    pub(crate) launches: Vec<LaunchRequest>,
    /// Idle nodes that no other job may take, and that stay in their pool.
    pub(crate) held: BTreeSet<NodeId>,
    /// Nodes that a full pool gives back to make room, by pool.
    pub(crate) surplus: BTreeMap<String, BTreeSet<NodeId>>,
    /// The pools whose booting nodes an urgent job counts on.
    pub(crate) awaited: BTreeSet<String>,
}

pub(super) enum ClaimOutcome {
    /// With the job's placement on present and future nodes.
    Claimed(Vec<TaskPlacement>),
    /// The job's own spot nodes fill the pool.
    MustVacate,
    Blocked,
}

pub(super) struct ClaimSearch<'a> {
    view: &'a ClusterSnapshot,
    precedence: &'a NodePrecedence<'a>,
    /// Built on first use.
    supplies: Vec<OfferingSupply<'a>>,
    /// Nodes that were idle until this round started a job there.
    taken: Vec<NodeId>,
}

/// The idle, booting and possible nodes of an on-demand offering.
struct OfferingSupply<'a> {
    pool: &'a NodePool,
    offering: &'a PoolOffering,
    capacity: ClusterCapacity,
    /// The nodes that nobody has asked for yet, sorted.
    unlaunched: Vec<NodeId>,
    /// The idle nodes, and the booting ones whose launch is in the log.
    recorded: Vec<Arc<Node>>,
    /// The user for whom this round launches each new node.
    launch_users: BTreeMap<NodeId, String>,
}

struct ClaimOption {
    supply: usize,
    tasks: Vec<TaskPlacement>,
    /// The number of nodes to launch.
    count: u32,
    /// How many of them exceed `max_nodes`.
    excess: u32,
    price: f64,
}

impl<'a> ClaimSearch<'a> {
    pub(super) fn new(view: &'a ClusterSnapshot, precedence: &'a NodePrecedence<'a>) -> Self {
        Self {
            view,
            precedence,
            supplies: Vec::new(),
            taken: Vec::new(),
        }
    }

    pub(super) fn mark_taken(&mut self, tasks: &[TaskPlacement]) {
        self.taken.extend(tasks.iter().map(|task| task.node));
    }

    pub(super) fn claim(
        &mut self,
        job: &Job,
        sizes: &[u32],
        claims: &mut NodeClaims,
    ) -> ClaimOutcome {
        let state = &self.view.state;
        let Some(option) = self.best_option(job, sizes, claims) else {
            return ClaimOutcome::Blocked;
        };
        let nodes: BTreeSet<NodeId> = option.tasks.iter().map(|task| task.node).collect();
        claims
            .held
            .extend(nodes.iter().filter(|id| state.nodes.contains_key(id)));
        let pool = self.supplies[option.supply].pool;
        if option.excess > 0 {
            return self.make_room(job, pool, option.excess as usize, claims);
        }

        let supply = &mut self.supplies[option.supply];
        let groups = &state.next_spec(job).groups;
        supply
            .capacity
            .allocate(groups, &option.tasks, BackfillMask::ALL);
        for id in supply.unlaunched.extract_if(.., |id| nodes.contains(id)) {
            supply.launch_users.insert(id, job.spec.user.clone());
        }
        claims.jobs.insert(job.id);
        claims.awaited.insert(pool.name.clone());
        if option.count > 0 {
            claims.launches.push(LaunchRequest {
                pool: pool.name.clone(),
                offering: supply.offering.id.clone(),
                count: option.count,
                job: Some(job.id),
                probe: false,
            });
        }
        ClaimOutcome::Claimed(option.tasks)
    }

    fn best_option(
        &mut self,
        job: &Job,
        sizes: &[u32],
        claims: &NodeClaims,
    ) -> Option<ClaimOption> {
        let view = self.view;
        if self.supplies.is_empty() {
            for pool in view.pools.iter() {
                for offering in pool
                    .offerings
                    .iter()
                    .filter(|offering| !offering.id.is_spot())
                {
                    self.supplies
                        .push(OfferingSupply::new(view, pool, offering));
                }
            }
        }
        let mut options = Vec::new();
        for (index, supply) in self.supplies.iter_mut().enumerate() {
            supply.close_contested(job, self.precedence);
            supply.capacity.set_closed(&self.taken, true);
            let Some(tasks) = supply.place(view, job, sizes) else {
                continue;
            };
            let mut new: BTreeSet<NodeId> = tasks.iter().map(|task| task.node).collect();
            new.retain(|id| supply.unlaunched.binary_search(id).is_ok());
            let count = u32::try_from(new.len()).unwrap_or(u32::MAX);
            let earlier = claims
                .launches
                .iter()
                .filter(|launch| launch.pool == supply.pool.name);
            let launched: u32 = earlier.map(|launch| launch.count).sum();
            options.push(ClaimOption {
                supply: index,
                tasks,
                count,
                excess: (launched + count).saturating_sub(supply.pool.headroom()),
                price: f64::from(count) * supply.offering.price_per_hour.unwrap_or(f64::MAX),
            });
        }
        options.into_iter().min_by(|a, b| {
            let by_price = a.price.total_cmp(&b.price);
            a.excess
                .cmp(&b.excess)
                .then(by_price)
                .then(a.count.cmp(&b.count))
        })
    }

    /// Gives back idle nodes that are of no use to the job. No other job is evicted.
    fn make_room(
        &self,
        job: &Job,
        pool: &NodePool,
        excess: usize,
        claims: &mut NodeClaims,
    ) -> ClaimOutcome {
        if ((pool.nodes + pool.provisioning).saturating_sub(pool.min_nodes) as usize) < excess {
            return ClaimOutcome::Blocked;
        }
        // Even an empty entry keeps the policy from filling the room that there is.
        let surplus = claims.surplus.entry(pool.name.clone()).or_default();
        let mut idle = Vec::new();
        let mut own = 0;
        for node in self.view.state.nodes.values() {
            if !node.is_schedulable()
                || !pool.owns(&node.spec)
                || self.taken.contains(&node.id)
                || !self.precedence.goes_first(job, &node.spec)
            {
                continue;
            }
            if node.is_idle() && !claims.held.contains(&node.id) && !surplus.contains(&node.id) {
                idle.push(node.id);
            } else if node.jobs.keys().eq([&job.id]) {
                own += 1;
            }
        }
        surplus.extend(idle.iter().take(excess));
        if idle.len() < excess && excess <= idle.len() + own {
            ClaimOutcome::MustVacate
        } else {
            ClaimOutcome::Blocked
        }
    }
}

impl<'a> OfferingSupply<'a> {
    fn new(view: &ClusterSnapshot, pool: &'a NodePool, offering: &'a PoolOffering) -> Self {
        let state = &view.state;
        let idle = state.nodes.values().filter(|node| {
            let cloud = node.spec.cloud.as_ref();
            cloud.is_some_and(|cloud| cloud.offering == offering.id)
                && pool.owns(&node.spec)
                && node.is_schedulable()
                && node.is_idle()
        });
        let mut nodes: Vec<Arc<Node>> = idle.cloned().collect();
        let present = nodes.len() + offering.booting as usize;

        let launchable = pool.max_launch_size(offering, view.now_ms);
        let count = offering.booting + launchable.min(pool.max_nodes).min(MAX_NEW_NODES);
        let names = pool.future_names(state).filter(|name| {
            let instance = state.operations.instances.get(name);
            instance.is_none_or(|instance| instance.offering == offering.id)
        });
        let names = names.take(count as usize);
        let specs = NodePool::future_nodes(state, &offering.template, names);
        for (spec, id) in specs.into_iter().zip(state.max_node_id() + 1..) {
            let incarnation = 0;
            let mut node = Node::new(NodeId(id), Arc::new(spec), incarnation, view.now_ms);
            node.is_named = state.node_references.contains_key(node.name());
            nodes.push(Arc::new(node));
        }
        let recorded = nodes.iter().take(present).filter(|node| {
            state.nodes.contains_key(&node.id)
                || state.operations.instances.contains_key(node.name())
        });
        Self {
            pool,
            offering,
            capacity: ClusterCapacity::from_nodes(nodes.iter(), CapacityMode::Current),
            unlaunched: nodes.iter().skip(present).map(|node| node.id).collect(),
            recorded: recorded.cloned().collect(),
            launch_users: BTreeMap::new(),
        }
    }

    /// Leaves open only the nodes on which the job will go first.
    fn close_contested(&mut self, job: &Job, precedence: &NodePrecedence<'_>) {
        for node in &self.recorded {
            self.capacity
                .set_closed(&[node.id], !precedence.goes_first(job, &node.spec));
        }
        for (id, user) in &self.launch_users {
            self.capacity.set_closed(&[*id], *user != job.spec.user);
        }
    }

    /// Places the job, without a launch if possible.
    fn place(
        &mut self,
        view: &ClusterSnapshot,
        job: &Job,
        sizes: &[u32],
    ) -> Option<Vec<TaskPlacement>> {
        let spec = view.state.next_spec(job);
        let capacity = &mut self.capacity;
        let reservations = excluding_reservations(&view.state, spec, view.now_ms);
        capacity.exclude_reserved(&view.state, reservations);
        let mut shapes = ShapeTable::new();
        let shape = shapes.intern(spec, capacity);
        let shape = shapes.get(shape);

        capacity.set_closed(&self.unlaunched, true);
        let found = place(capacity, shape, sizes, BackfillMask::ALL, &mut 0);
        capacity.set_closed(&self.unlaunched, false);
        let found = found.or_else(|| place(capacity, shape, sizes, BackfillMask::ALL, &mut 0))?;
        Some(found.tasks)
    }
}
