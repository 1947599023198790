//! `autoscale+NAME`: wraps any policy, growing pools when jobs are pending and shrinking them when nodes are idle.
//!
//! Every `scan` seconds, the planner places the jobs that do not fit on hypothetical nodes, cheapest pool first.
//! Booting nodes count as present. The hypothetical nodes that receive jobs are requested. A pool whose request was
//! denied is skipped until its back-off ends. A node that has been idle for `idle` seconds is released, down to the
//! pool's minimum size.
//!
//! With `learn=yes`, each pool learns an idle timeout of at most `idle` seconds (see `gaps`). With `consolidate=yes`,
//! jobs are moved where that frees a node (see `consolidate`).
//!
//! The defaults are `autoscale:scan=10,idle=600,learn=no,consolidate=no+NAME`. Source: the Kubernetes
//! cluster-autoscaler's documentation (`--scan-interval` 10 s, `--scale-down-unneeded-time` 10 min, the `price`
//! expander). Deviations:
//! - Gangs are placed whole.
//! - Busy nodes are emptied by break-even cost alone, without a utilisation threshold.
//! - There is no delay between a scale-up and a scale-down, since a node counts as idle only from its own start.
//! - Pool sizes are proposed only by a scan. Changes in between wait for the next scan.

mod consolidate;
mod gaps;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, LearnedStateEntry, NodePool, Policy, PolicyAction, PolicyScope,
    Proposal, ProposedBundle, RemainingJobs, StartEstimates,
};
use berth_planner::{LearnedState, Node, PlanLimits, State, WhatIfCluster};
use berth_types::{NodeId, NodeState};
use rand_chacha::ChaCha8Rng;

use crate::learned_state::{decode_entries, encode_entry};
use crate::options::{PolicyNameError, PolicyOptions};
use consolidate::NodeConsolidator;
use gaps::IdleGaps;

/// The subject under which idle gaps are stored in the learned state.
const STATE_SUBJECT: &str = "pools";

/// Adds target pool sizes to the proposals of an inner policy.
pub struct Autoscale {
    inner: Box<dyn Policy>,
    name: String,
    scan_interval_ms: u64,
    max_idle_ms: u64,
    next_scan_ms: u64,
    idle_nodes: BTreeMap<NodeId, IdleNode>,
    /// Idle gaps by pool name. `None` with `learn=no`.
    gaps: Option<BTreeMap<String, IdleGaps>>,
    /// True if the last scan requested nodes. The request may still be denied.
    is_scaling_up: bool,
    /// `None` with `consolidate=no`.
    consolidator: Option<NodeConsolidator>,
}

struct IdleNode {
    /// The node's record when it became idle. A different record means that the node has been used since.
    node: Arc<Node>,
    pool: String,
    since_ms: u64,
    timeout_ms: u64,
}

impl IdleNode {
    fn expires_ms(&self) -> u64 {
        self.since_ms.saturating_add(self.timeout_ms)
    }
}

impl Autoscale {
    /// Wraps `inner`, reading the options `scan`, `idle`, `learn` and `consolidate`.
    pub fn from_options(
        inner: Box<dyn Policy>,
        name: &str,
        options: &mut PolicyOptions,
    ) -> Result<Self, PolicyNameError> {
        Ok(Self {
            inner,
            name: name.to_owned(),
            scan_interval_ms: options.number("scan", 10, 1..=86_400u64)? * 1_000,
            max_idle_ms: options.number("idle", 600, 0..=604_800u64)? * 1_000,
            next_scan_ms: 0,
            idle_nodes: BTreeMap::new(),
            gaps: options.flag("learn", false)?.then(BTreeMap::new),
            is_scaling_up: false,
            consolidator: options
                .flag("consolidate", false)?
                .then(NodeConsolidator::default),
        })
    }

    /// Records which pool nodes are idle, and since when. Unhealthy nodes count too, because they cost as much.
    fn track_idle_nodes(&mut self, view: &ClusterSnapshot) {
        let is_nominated = |id: &NodeId| {
            let nominations = view.state.nominations.values();
            let mut placements = nominations.flat_map(|nomination| &nomination.placements);
            placements.any(|placement| placement.node == *id)
        };
        let mut previous = std::mem::take(&mut self.idle_nodes);
        for (id, node) in &view.state.nodes {
            let is_idle =
                node.state() == NodeState::Ready && node.jobs.is_empty() && !is_nominated(id);
            if is_idle && let Some(pool) = view.pools.iter().find(|pool| pool.owns(&node.spec)) {
                let unchanged = previous
                    .remove(id)
                    .filter(|idle| Arc::ptr_eq(&idle.node, node));
                let idle = unchanged.unwrap_or_else(|| IdleNode {
                    node: Arc::clone(node),
                    pool: pool.name.clone(),
                    since_ms: view.now_ms,
                    timeout_ms: self.idle_timeout_ms(pool),
                });
                self.idle_nodes.insert(*id, idle);
            }
        }

        // The nodes left in `previous` are no longer idle.
        let Some(gaps) = &mut self.gaps else { return };
        for (id, idle) in previous {
            let gaps = gaps.entry(idle.pool).or_default();
            match view.state.nodes.get(&id) {
                Some(node) if !node.jobs.is_empty() => {
                    gaps.record_reuse(idle.since_ms, view.now_ms)
                }
                _ => gaps.record_scale_down(idle.since_ms),
            }
        }
    }

    fn idle_timeout_ms(&self, pool: &NodePool) -> u64 {
        let gaps = self.gaps.as_ref().and_then(|gaps| gaps.get(&pool.name));
        let learned = gaps.and_then(|gaps| gaps.idle_timeout_ms(pool.boot_ms));
        learned.map_or(self.max_idle_ms, |timeout_ms| {
            timeout_ms.min(self.max_idle_ms)
        })
    }

    fn idle_expiries_ms<'s>(&'s self, pool: &'s NodePool) -> impl Iterator<Item = u64> + 's {
        self.idle_nodes
            .values()
            .filter(|idle| idle.pool == pool.name)
            .map(IdleNode::expires_ms)
    }

    /// Proposes consolidation, the idle nodes to keep, and pool sizes, and schedules the next scan.
    fn scan(&mut self, view: &ClusterSnapshot, proposal: &mut Proposal) {
        let demand = node_demand(view, proposal);
        // Consolidation must not take capacity that pending jobs need, or interfere with the inner policy's own moves.
        let mut actions = proposal.bundles.iter().flat_map(|bundle| &bundle.actions);
        let has_moves = actions
            .any(|action| matches!(action, PolicyAction::Stop(_) | PolicyAction::Resize { .. }));
        if let Some(consolidator) = self.consolidator.as_mut()
            && !demand.has_starts
            && !has_moves
            && let Some(bundle) = consolidator.scan(view)
        {
            proposal.bundles.push(bundle);
        }

        // A node that will get a job once the requested nodes have arrived is not idle.
        for (id, idle) in &mut self.idle_nodes {
            if demand.used_nodes.contains(id) {
                idle.since_ms = view.now_ms;
            }
        }
        let idle = self.idle_nodes.iter();
        let unexpired = idle.filter(|(_, idle)| idle.expires_ms() > view.now_ms);
        proposal.keep_nodes.extend(unexpired.map(|(id, _)| *id));

        if let Some(gaps) = &mut self.gaps {
            for (pool, &count) in &demand.extra_nodes {
                let gaps = gaps.entry(pool.clone()).or_default();
                for _ in 0..count {
                    gaps.record_scale_up(view.now_ms);
                }
            }
        }
        self.is_scaling_up = !demand.extra_nodes.is_empty();
        self.propose_pool_sizes(view, &demand, proposal);
        self.next_scan_ms = view.now_ms.saturating_add(self.scan_interval_ms);
    }

    /// Proposes a target size for each pool for which the inner policy has not set one.
    fn propose_pool_sizes(
        &self,
        view: &ClusterSnapshot,
        demand: &NodeDemand,
        proposal: &mut Proposal,
    ) {
        for pool in view.pools.iter() {
            let size = pool.nodes + pool.provisioning;
            let target = match demand.extra_nodes.get(&pool.name) {
                Some(count) => size.saturating_add(*count).min(pool.max_nodes),
                None => {
                    let expired = self
                        .idle_expiries_ms(pool)
                        .filter(|&expires_ms| expires_ms <= view.now_ms);
                    let expired = u32::try_from(expired.count()).unwrap_or(u32::MAX);
                    // Booting nodes stay in the target: they were needed a moment ago.
                    size.saturating_sub(expired).max(pool.min_nodes)
                }
            };
            proposal.pools.entry(pool.name.clone()).or_insert(target);
        }
    }

    /// Returns when a round is needed even without an event, such as for a due scan or an idle timeout.
    fn wake_ms(&self, view: &ClusterSnapshot, has_scanned: bool) -> Option<u64> {
        // The jobs behind a scale-up may be gone, which only the next scan can detect.
        let needs_scan = self.is_scaling_up || (!has_scanned && !view.state.pending.is_empty());
        let scan = needs_scan.then_some(self.next_scan_ms);
        let shrinkable = view.pools.iter().filter(|pool| pool.nodes > pool.min_nodes);
        let idle = shrinkable.flat_map(|pool| self.idle_expiries_ms(pool));
        let consolidation = match &self.consolidator {
            Some(consolidator) if has_scanned => consolidator.next_scan_ms,
            // The event behind this round may have freed capacity.
            Some(_) => Some(view.now_ms),
            None => None,
        };
        // An expired node may not be releasable yet, so it is retried at the next scan.
        let scale_down = idle
            .chain(consolidation)
            .map(|expires_ms| expires_ms.max(self.next_scan_ms));
        let backoff_ends = view.pools.iter().map(|pool| pool.denied_until_ms);
        let retry = backoff_ends.filter(|&at_ms| at_ms > view.now_ms).min();
        scan.into_iter().chain(scale_down).chain(retry).min()
    }
}

impl Policy for Autoscale {
    fn name(&self) -> &str {
        &self.name
    }

    fn restore_state(&mut self, state: &LearnedState) {
        if let Some(gaps) = &mut self.gaps {
            for (pool, stored) in decode_entries(state, STATE_SUBJECT) {
                gaps.insert(pool.to_owned(), stored);
            }
        }
        self.inner.restore_state(state);
    }

    fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) -> bool {
        for (pool, gaps) in self.gaps.iter_mut().flatten() {
            if gaps.take_dirty() {
                updates.push(encode_entry(STATE_SUBJECT, pool, gaps));
            }
        }
        self.inner.export_state(updates) || self.gaps.is_some()
    }

    fn set_scope(&mut self, scope: PolicyScope) {
        self.inner.set_scope(scope);
    }

    fn estimate_starts(&mut self, view: &ClusterSnapshot) -> Option<StartEstimates> {
        self.inner.estimate_starts(view)
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let mut proposal = self.inner.propose(view, rng);
        if view.pools.is_empty() {
            return proposal;
        }
        self.track_idle_nodes(view);
        let is_due = self.next_scan_ms <= view.now_ms;
        if is_due {
            self.scan(view, &mut proposal);
        }
        let wake_ms = self.wake_ms(view, is_due);
        proposal.wake_ms = proposal.wake_ms.into_iter().chain(wake_ms).min();
        proposal
    }
}

/// The nodes on which pending jobs would start.
struct NodeDemand {
    /// Nodes needed beyond those that are present or booting, by pool.
    extra_nodes: BTreeMap<String, u32>,
    /// Nodes that would have a job.
    used_nodes: BTreeSet<NodeId>,
    /// True if any pending job would start.
    has_starts: bool,
}

/// Finds the nodes that pending jobs need, by planning on a cluster with hypothetical nodes.
fn node_demand(view: &ClusterSnapshot, proposal: &Proposal) -> NodeDemand {
    let mut cluster = HypotheticalCluster::new(view);
    for pool in view.pools.iter().filter(|pool| pool.provisioning > 0) {
        cluster.add_nodes(pool, pool.provisioning);
    }
    cluster.start_jobs(proposal);

    let mut pools: Vec<&NodePool> = view.pools.iter().collect();
    pools.sort_by(|a, b| {
        let by_price = a.price_per_hour.total_cmp(&b.price_per_hour);
        by_price.then_with(|| a.name.cmp(&b.name))
    });
    let mut pool_by_node = BTreeMap::new();
    for pool in pools {
        let headroom = pool
            .max_nodes
            .saturating_sub(pool.nodes + pool.provisioning);
        let count = headroom.min(cluster.pending_workers());
        if count > 0 && pool.denied_until_ms <= view.now_ms {
            let added = cluster.add_nodes(pool, count).into_iter();
            pool_by_node.extend(added.map(|id| (id, &pool.name)));
            cluster.start_jobs(proposal);
        }
    }

    let nodes = cluster.state().nodes.values();
    let used_nodes: BTreeSet<NodeId> = nodes
        .filter(|node| !node.jobs.is_empty())
        .map(|node| node.id)
        .collect();
    let mut extra_nodes = BTreeMap::new();
    for (id, pool) in pool_by_node {
        if used_nodes.contains(&id) {
            *extra_nodes.entry(pool.clone()).or_insert(0) += 1;
        }
    }
    NodeDemand {
        extra_nodes,
        used_nodes,
        has_starts: cluster.state().pending.len() < view.state.pending.len(),
    }
}

/// A copy of the cluster to which pool nodes can be added.
struct HypotheticalCluster {
    what_if: WhatIfCluster,
    name_counter: u64,
}

impl HypotheticalCluster {
    fn new(view: &ClusterSnapshot) -> Self {
        Self {
            what_if: WhatIfCluster::new(view),
            name_counter: 0,
        }
    }

    fn state(&self) -> &State {
        &self.what_if.view().state
    }

    /// Adds `count` empty nodes and returns their ids.
    fn add_nodes(&mut self, pool: &NodePool, count: u32) -> BTreeSet<NodeId> {
        let mut added = BTreeSet::new();
        for _ in 0..count {
            let name = self.unused_name();
            let mut spec = (*pool.node).clone();
            spec.name.clone_from(&name);
            spec.address.clone_from(&name);
            for (index, gpu) in spec.gpus.iter_mut().enumerate() {
                gpu.uuid = format!("{name}/{index}");
            }
            if let Some(id) = self.what_if.add_node(spec) {
                added.insert(id);
            }
        }
        added
    }

    fn unused_name(&mut self) -> String {
        loop {
            self.name_counter += 1;
            let name = format!("imagined-{}", self.name_counter);
            if self.state().node_named(&name).is_none() {
                return name;
            }
        }
    }

    /// Starts the jobs that fit, in proposal order and then in queue order.
    fn start_jobs(&mut self, proposal: &Proposal) {
        let is_start =
            |bundle: &&ProposedBundle| matches!(bundle.actions[..], [PolicyAction::Start { .. }]);
        let greedy = Proposal {
            bundles: proposal.bundles.iter().filter(is_start).cloned().collect(),
            remaining: RemainingJobs::InQueueOrder,
            backfill: BackfillMode::Greedy,
            ..Proposal::default()
        };
        let limits = PlanLimits {
            max_starts: usize::MAX,
            explain: false,
            ..PlanLimits::default()
        };
        let plan = berth_planner::plan(self.what_if.view(), &greedy, &limits);
        self.what_if.apply_bundles(plan.bundles);
    }

    /// Counts the workers of all pending jobs, which bounds the number of useful new nodes.
    fn pending_workers(&self) -> u32 {
        let State { pending, jobs, .. } = self.state();
        let waiting = pending.iter().filter_map(|key| jobs.get(&key.job));
        let groups = waiting.flat_map(|job| &job.spec.groups);
        groups.fold(0, |sum, group| sum.saturating_add(group.min_workers))
    }
}
