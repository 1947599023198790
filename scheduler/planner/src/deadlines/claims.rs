//! Finds on-demand nodes for urgent jobs: idle or booting ones if they suffice, and otherwise the cheapest launch.
//!
//! Nothing is remembered between rounds. Each round claims the same nodes again, so any leader continues.

mod room;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::{Job, Node};
use berth_types::{JobId, NodeId, TaskPlacement};

use super::precedence::NodePrecedence;
use crate::capacity::class::BuildRule;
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

impl NodeClaims {
    fn is_surplus(&self, node: NodeId) -> bool {
        self.surplus.values().any(|nodes| nodes.contains(&node))
    }
}

pub(super) enum ClaimOutcome {
    /// With the job's placement on present and future nodes.
    Claimed(Vec<TaskPlacement>),
    /// The spot nodes of these urgent jobs fill the pool.
    MustVacate(BTreeSet<JobId>),
    Blocked,
}

pub(super) struct ClaimSearch<'a> {
    view: &'a ClusterSnapshot,
    precedence: &'a NodePrecedence<'a>,
    /// Built on first use.
    supplies: Vec<OfferingSupply<'a>>,
    /// Nodes that were idle until this round started a job there.
    taken: Vec<NodeId>,
    /// The part of each pool's headroom that earlier jobs count on.
    promised: BTreeMap<&'a str, u32>,
    /// The jobs for which their pool has no room before others end.
    blocked: Vec<(&'a Job, ClaimOption)>,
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
            promised: BTreeMap::new(),
            blocked: Vec::new(),
        }
    }

    pub(super) fn mark_taken(&mut self, tasks: &[TaskPlacement]) {
        self.taken.extend(tasks.iter().map(|task| task.node));
    }

    pub(super) fn claim(
        &mut self,
        job: &'a Job,
        sizes: &[u32],
        claims: &mut NodeClaims,
    ) -> ClaimOutcome {
        let Some(option) = self.best_option(job, sizes, claims) else {
            return ClaimOutcome::Blocked;
        };
        if option.excess > 0 {
            return self.make_room(job, option, claims);
        }
        self.promise(&option, claims);

        let state = &self.view.state;
        let nodes: BTreeSet<NodeId> = option.tasks.iter().map(|task| task.node).collect();
        let pool = self.supplies[option.supply].pool;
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

    /// Keeps other jobs from the idle nodes and the headroom that an option uses.
    fn promise(&mut self, option: &ClaimOption, claims: &mut NodeClaims) {
        let pool = self.supplies[option.supply].pool;
        *self.promised.entry(&pool.name).or_default() += option.count - option.excess;
        for task in &option.tasks {
            if self.view.state.nodes.contains_key(&task.node) && !claims.is_surplus(task.node) {
                claims.held.insert(task.node);
            }
        }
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
        let surplus: Vec<NodeId> = claims.surplus.values().flatten().copied().collect();
        let mut options = Vec::new();
        for (index, supply) in self.supplies.iter_mut().enumerate() {
            supply.close_contested(job, self.precedence);
            supply.capacity.set_closed(&self.taken, true);
            supply.capacity.set_closed(&surplus, true);
            let promised = self.promised.get(supply.pool.name.as_str()).copied();
            let headroom = supply.pool.headroom().saturating_sub(promised.unwrap_or(0));
            let Some(tasks) = supply.place(view, job, sizes, headroom) else {
                continue;
            };
            let mut new: BTreeSet<NodeId> = tasks.iter().map(|task| task.node).collect();
            new.retain(|id| supply.unlaunched.binary_search(id).is_ok());
            let count = u32::try_from(new.len()).unwrap_or(u32::MAX);
            options.push(ClaimOption {
                supply: index,
                tasks,
                count,
                excess: count.saturating_sub(headroom),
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
            capacity: ClusterCapacity::with_build_rule(
                nodes.iter(),
                CapacityMode::Current,
                BuildRule::Buildable,
            ),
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

    /// Places the job, if possible without a launch, or else with at most `headroom` new nodes.
    fn place(
        &mut self,
        view: &ClusterSnapshot,
        job: &Job,
        sizes: &[u32],
        headroom: u32,
    ) -> Option<Vec<TaskPlacement>> {
        let spec = view.state.next_spec(job);
        let capacity = &mut self.capacity;
        let reservations = excluding_reservations(&view.state, spec, view.now_ms);
        capacity.exclude_reserved(&view.state, reservations);
        let mut shapes = ShapeTable::new();
        let shape = shapes.intern(spec, capacity);
        let shape = shapes.get(shape);

        for allowed in [0, headroom as usize, usize::MAX] {
            let closed = self.unlaunched.get(allowed..).unwrap_or_default();
            capacity.set_closed(closed, true);
            let found = place(capacity, shape, sizes, BackfillMask::ALL, &mut 0);
            capacity.set_closed(closed, false);
            if let Some(found) = found {
                return Some(found.tasks);
            }
        }
        None
    }
}
