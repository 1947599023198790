//! Autoscaled node pools: launches and terminates nodes through each pool's provider.
//!
//! ```text
//!   absent ------scale up-----> launching --registers--> in service --idle, not needed--> released
//!     ^                              |                       |                               |
//!     |                 failed, or has expired               | lost for long                 | nothing runs there
//!     '------------terminating-------'-----------------------'-------------------------------'
//! ```
//! A released node drains with the cause [`DrainCause::ScaleDown`]. The leader names nodes by the lowest free number.
//! Each launch and termination is in the log before the provider is called (`records`). A new leader repeats a call
//! whose result the log lacks, so providers must be idempotent. A node that was released and launched again takes work
//! once it has registered: until then the log keeps its old record.
//!
//! Scaling down never harms a job: only idle nodes are released, and none with the last copy of a checkpoint that
//! may be needed. Lost nodes are not terminated during a network partition.
//!
//! `members` classifies a pool's nodes, `scale_down` chooses which to release, `outputs` saves their logs and results,
//! and `terminations` tracks their end.

mod members;
mod outputs;
mod records;
mod scale_down;
mod terminations;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::pool::{PoolSpec, ShapeOverrides, to_micros};
use berth_types::{ApiError, DrainCause, ErrorKind, NodeDrain, NodeId, NodeSpec};

use super::Effect;
use super::leader::Leader;
use berth_planner::Plan;
use berth_planner::policy::{NodePool, belongs_to_pool, is_pool_node_name};
use berth_state::command::Command;
use berth_state::operations::InstancePhase;
use berth_state::{Node, NodeShape, State};
use members::{PoolMembers, PoolRoster};
use outputs::OutputSaves;
use records::PendingInstanceRecords;
use scale_down::LocalCheckpoints;
use terminations::PoolTerminations;

/// The initial back-off after a failed provider request. It doubles with each further failure.
const RETRY_MS: u64 = 30_000;
const MAX_RETRY_MS: u64 = 600_000;
/// Keeps the back-off's shift from overflowing.
const MAX_DOUBLINGS: u32 = 8;
/// A node has this multiple of its usual boot time, plus `TIMEOUT_SLACK_MS`, to register or to return.
const BOOT_TIMEOUT_FACTOR: u64 = 3;
const TIMEOUT_SLACK_MS: u64 = 60_000;
/// A new leader removes no nodes for this long, since nodes that are logged as lost may be reconnecting.
const SETTLE_MS: u64 = 30_000;

/// A pool of identical nodes that a provider can launch and terminate.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolConfig {
    /// The value of its nodes' [`POOL_LABEL`](berth_planner::policy::POOL_LABEL) label.
    pub name: String,
    /// The expected spec of a node, apart from its name. Used until a real node registers.
    pub node: Arc<NodeSpec>,
    pub min_nodes: u32,
    pub max_nodes: u32,
    /// The usual time from a launch request to the node's registration.
    pub boot_ms: u64,
    /// The price of one node.
    pub price_per_hour: f64,
}

/// An action that moves a pool towards its target size.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PoolAction {
    /// Call the provider for the named node.
    Provide(String, ProviderRequest),
    /// Set or clear a node's drain.
    Drain(NodeId, Option<NodeDrain>),
}

/// An operation of a pool's provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProviderRequest {
    /// Launch the named node.
    Bring,
    /// Terminate the named node.
    TakeAway,
}

/// The leader's in-memory state of all pools.
#[derive(Default)]
pub(super) struct PoolManager {
    /// No node is removed before this time.
    removals_from_ms: u64,
    /// Each pool's size in the last snapshot that the policy got.
    sizes_seen_by_policy: BTreeMap<String, u32>,
    /// The policy's target size for each pool that is to grow.
    targets: BTreeMap<String, u32>,
    /// Launches in progress, by node name.
    launching: BTreeMap<String, LaunchStage>,
    pub(super) records: PendingInstanceRecords,
    terminating: PoolTerminations,
    outputs: OutputSaves,
    /// The nodes of each configured pool, by pool name.
    rosters: BTreeMap<String, PoolRoster>,
    backoffs: BTreeMap<String, ProviderBackoff>,
    /// The spec with which each pool's nodes really register.
    observed_specs: BTreeMap<String, Arc<NodeSpec>>,
}

#[derive(Clone, Copy)]
enum LaunchStage {
    /// The provider is to be called, no earlier than this.
    Due(u64),
    /// The provider's command is running.
    Requested,
    /// The node has until then to register.
    Booting(u64),
}

#[derive(Clone, Copy, Default)]
struct ProviderBackoff {
    failures: u32,
    until_ms: u64,
}

impl PoolConfig {
    /// The table as a pool with one on-demand offering.
    pub fn to_spec(&self) -> PoolSpec {
        let gpu = self.node.gpus.first();
        PoolSpec {
            price_micros: Some(to_micros(self.price_per_hour)),
            min_nodes: self.min_nodes,
            max_nodes: self.max_nodes,
            boot_ms: self.boot_ms,
            shape: ShapeOverrides {
                gpus: u32::try_from(self.node.gpus.len()).ok(),
                gpu_model: gpu.map(|gpu| gpu.model.clone()),
                gpu_mem_bytes: gpu.map(|gpu| gpu.mem_bytes),
                millicpu: Some(self.node.millicpu),
                mem_bytes: Some(self.node.mem_bytes),
            },
            ..PoolSpec::default()
        }
    }

    fn owns(&self, node: &Node) -> bool {
        belongs_to_pool(&self.name, &node.spec)
    }

    /// Whether `name` has the form that leaders give to this pool's nodes.
    fn owns_name(&self, name: &str) -> bool {
        is_pool_node_name(&self.name, name)
    }

    fn boot_timeout_ms(&self) -> u64 {
        self.boot_ms
            .saturating_mul(BOOT_TIMEOUT_FACTOR)
            .saturating_add(TIMEOUT_SLACK_MS)
    }
}

fn scale_down_drain() -> NodeDrain {
    NodeDrain {
        reason: NodeDrain::SCALE_DOWN.to_owned(),
        evict: false,
    }
}

fn is_released(node: &Node) -> bool {
    node.drain
        .as_ref()
        .is_some_and(|drain| drain.cause() == DrainCause::ScaleDown)
}

/// True if there is no machine of this name, as far as the log knows.
fn is_absent(state: &State, name: &str) -> bool {
    let node = state.node_named(name);
    node.is_none_or(|node| node.lost && is_released(node))
}

fn backoff_ms(failures: u32) -> u64 {
    (RETRY_MS << failures.min(MAX_DOUBLINGS)).min(MAX_RETRY_MS)
}

impl PoolManager {
    /// Rebuilds the pools from the replicated state, for a new leader.
    pub(super) fn new(configs: &[PoolConfig], state: &State, now_ms: u64) -> Self {
        let rosters = configs
            .iter()
            .map(|pool| (pool.name.clone(), PoolRoster::default()));
        let mut pools = Self {
            rosters: rosters.collect(),
            removals_from_ms: now_ms + SETTLE_MS,
            ..Self::default()
        };
        for change in state.nodes.insertions() {
            pools.on_node_changed(configs, state, &change);
        }
        for pool in configs {
            pools.resume(pool, state, now_ms);
        }
        pools
    }

    /// The pools as policies see them. Also remembers their sizes for `set_target`.
    pub(super) fn policy_views(
        &mut self,
        pools: &[PoolConfig],
        state: &State,
        now_ms: u64,
    ) -> Arc<[NodePool]> {
        let views: Arc<[NodePool]> = pools
            .iter()
            .map(|pool| self.policy_view(pool, state, now_ms))
            .collect();
        self.sizes_seen_by_policy.clear();
        for view in views.iter() {
            let size = view.nodes.saturating_add(view.provisioning);
            self.sizes_seen_by_policy.insert(view.name.clone(), size);
        }
        views
    }

    fn policy_view(&self, pool: &PoolConfig, state: &State, now_ms: u64) -> NodePool {
        let members = self.members(pool, state, now_ms);
        let mut node = self.node_spec(pool).clone();
        node.name.clear();
        NodePool {
            name: pool.name.clone(),
            node: Arc::new(node),
            nodes: members.size() - members.launching,
            provisioning: members.launching,
            min_nodes: pool.min_nodes,
            max_nodes: pool.max_nodes,
            boot_ms: pool.boot_ms,
            price_per_hour: pool.price_per_hour,
            denied_until_ms: self.backoff_until_ms(pool, now_ms).unwrap_or(0),
            ..NodePool::default()
        }
        .with_single_offering()
    }

    /// The spec of the pool's nodes. Prefers the last observed one, even if no node is left, since the configuration
    /// may be less exact.
    pub(super) fn node_spec<'s>(&'s self, pool: &'s PoolConfig) -> &'s NodeSpec {
        self.observed_specs.get(&pool.name).unwrap_or(&pool.node)
    }

    /// Records the spec of the node with the most GPUs, since one that has lost a GPU is not representative.
    fn observe_spec(&mut self, pool: &PoolConfig, state: &State) {
        let largest = self.rosters[&pool.name].by_gpu_count.last();
        if let Some(best) = largest.and_then(|(_, id)| state.nodes.get(id)) {
            self.observed_specs
                .insert(pool.name.clone(), Arc::clone(&best.spec));
        }
    }

    /// Placeholders for the nodes that the pools could still launch. A lost node is replaced once no job waits for it.
    pub(super) fn launchable_nodes(
        &self,
        pools: &[PoolConfig],
        state: &State,
        now_ms: u64,
    ) -> Vec<Node> {
        let specs = pools.iter().flat_map(|pool| {
            let spec = Arc::new(self.node_spec(pool).clone());
            let count = self.max_growth(pool, state, now_ms) as usize;
            std::iter::repeat_n(spec, count)
        });
        let unused_ids = state.max_node_id().saturating_add(1)..u32::MAX;
        let incarnation = 0;
        unused_ids
            .zip(specs)
            .map(|(id, spec)| Node::new(NodeId(id), spec, incarnation, now_ms))
            .collect()
    }

    /// How many nodes the pool could add now. While its provider is backed off, it can only reuse released nodes.
    fn max_growth(&self, pool: &PoolConfig, state: &State, now_ms: u64) -> u32 {
        let members = self.members(pool, state, now_ms);
        match self.backoff_until_ms(pool, now_ms) {
            Some(_) => members.reusable(),
            None => members
                .headroom(pool)
                .saturating_add(members.reusable())
                .saturating_add(members.overdue(pool, now_ms)),
        }
    }

    fn backoff_until_ms(&self, pool: &PoolConfig, now_ms: u64) -> Option<u64> {
        let backoff = self.backoffs.get(&pool.name)?;
        (backoff.until_ms > now_ms).then_some(backoff.until_ms)
    }

    fn back_off(&mut self, pool: &PoolConfig, now_ms: u64) {
        let backoff = self.backoffs.entry(pool.name.clone()).or_default();
        backoff.until_ms = now_ms + backoff_ms(backoff.failures);
        backoff.failures += 1;
    }

    /// Applies a policy's target size, and returns the nodes to release. The excess is based on the size that the
    /// policy saw, so nodes that have arrived since do not add to it.
    fn set_target(
        &mut self,
        pool: &PoolConfig,
        target: u32,
        keep: &BTreeSet<NodeId>,
        state: &State,
        now_ms: u64,
    ) -> Vec<NodeId> {
        let size = *self.sizes_seen_by_policy.get(&pool.name).unwrap_or(&0);
        if target > size {
            self.targets.insert(pool.name.clone(), target);
            return Vec::new();
        }
        self.targets.remove(&pool.name);
        if now_ms < self.removals_from_ms {
            return Vec::new();
        }
        let members = self.members(pool, state, now_ms);
        let excess = members.size().min(size).saturating_sub(target);
        scale_down::nodes_to_release(state, self.serving(pool, state), keep, excess)
    }

    /// Moves a pool one step towards its target size.
    fn reconcile(&mut self, pool: &PoolConfig, state: &State, now_ms: u64) -> Vec<PoolAction> {
        self.observe_spec(pool, state);
        let mut actions = self.admit_registered(pool, state);
        self.expire_launches(pool, now_ms);

        let members = self.members(pool, state, now_ms);
        if now_ms >= self.removals_from_ms {
            self.terminate_unneeded(pool, &members, state, now_ms);
        }
        let due = self
            .terminating
            .start_due(&pool.name, &self.records, state, now_ms);
        for name in due {
            actions.push(PoolAction::Provide(name, ProviderRequest::TakeAway));
        }

        // The terminations may have changed the members.
        let members = self.members(pool, state, now_ms);
        let target = self.targets.get(&pool.name).copied().unwrap_or(0);
        let target = target.min(pool.max_nodes).max(pool.min_nodes);
        let shortfall = target.saturating_sub(members.size());
        self.grow(pool, state, &members, shortfall, now_ms, &mut actions);

        // The provider is called only once a launch is in the log.
        let records = &self.records;
        for (name, launch) in &mut self.launching {
            let is_due = matches!(*launch, LaunchStage::Due(from_ms) if from_ms <= now_ms);
            if is_due
                && pool.owns_name(name)
                && records.is_logged(state, name, InstancePhase::Launching)
            {
                *launch = LaunchStage::Requested;
                actions.push(PoolAction::Provide(name.clone(), ProviderRequest::Bring));
            }
        }
        actions
    }

    /// Puts newly registered nodes into service, or drains them if they are already being terminated.
    fn admit_registered(&mut self, pool: &PoolConfig, state: &State) -> Vec<PoolAction> {
        self.terminating.forget_absent(state);
        let mut actions = Vec::new();
        let in_transit = self.in_transit(state).into_values();
        for node in in_transit.filter(|node| !node.lost && pool.owns(node)) {
            if self.terminating.contains(node.name()) {
                if node.drain.is_none() {
                    actions.push(PoolAction::Drain(node.id, Some(scale_down_drain())));
                }
            } else if self.launching.contains_key(node.name()) {
                if is_released(node) {
                    // The record still has the drain from when a node of this name was last released.
                    actions.push(PoolAction::Drain(node.id, None));
                } else {
                    self.launching.remove(node.name());
                    self.backoffs.remove(&pool.name);
                }
            }
        }
        actions
    }

    /// Terminates the nodes that have not registered in time, since they may still be billed.
    fn expire_launches(&mut self, pool: &PoolConfig, now_ms: u64) {
        let is_late = |name: &String, launch: &mut LaunchStage| {
            pool.owns_name(name)
                && matches!(*launch, LaunchStage::Booting(until_ms) if until_ms <= now_ms)
        };
        let late: Vec<String> = self
            .launching
            .extract_if(.., is_late)
            .map(|(name, _)| name)
            .collect();
        if !late.is_empty() {
            self.back_off(pool, now_ms);
        }
        for name in late {
            self.terminating.add(&pool.name, &name, now_ms);
        }
    }

    /// Terminates released nodes, and lost ones that are not expected back.
    fn terminate_unneeded(
        &mut self,
        pool: &PoolConfig,
        members: &PoolMembers<'_>,
        state: &State,
        now_ms: u64,
    ) {
        let mut unneeded = members.released.clone();
        unneeded.retain(|node| node.is_idle() && !self.outputs.holds_back(node));
        if !members.is_partitioned() {
            unneeded.extend_from_slice(&members.dead);
        }
        unneeded.extend(self.lost_while_draining(pool, state));
        if unneeded.is_empty() {
            return;
        }

        let names = self.terminating.names();
        let terminating = names.filter_map(|name| Some(state.node_named(name)?.id));
        let mut checkpoints = LocalCheckpoints::new(state, terminating.collect());
        for node in unneeded {
            // A node with the last copy of a needed checkpoint stays.
            if checkpoints.try_release(node) {
                self.terminating.add(&pool.name, node.name(), now_ms);
            }
        }
    }

    /// Reuses released nodes that still run, and then launches new ones under the lowest free numbers.
    fn grow(
        &mut self,
        pool: &PoolConfig,
        state: &State,
        members: &PoolMembers<'_>,
        shortfall: u32,
        now_ms: u64,
        actions: &mut Vec<PoolAction>,
    ) {
        let reused = members.released.iter().take(shortfall as usize);
        actions.extend(reused.clone().map(|node| PoolAction::Drain(node.id, None)));
        let to_launch = (shortfall as usize - reused.len()).min(members.headroom(pool) as usize);
        if to_launch == 0 || self.backoff_until_ms(pool, now_ms).is_some() {
            return;
        }
        let names = (0..u32::MAX).map(|number| format!("{}-{number}", pool.name));
        let is_free = |name: &String| {
            !self.launching.contains_key(name)
                && !self.terminating.contains(name)
                && is_absent(state, name)
        };
        let names: Vec<String> = names.filter(is_free).take(to_launch).collect();
        for name in names {
            self.launching.insert(name, LaunchStage::Due(now_ms));
        }
    }

    fn on_launch_result(
        &mut self,
        pool: &PoolConfig,
        name: &str,
        ok: bool,
        state: &State,
        now_ms: u64,
    ) {
        let Some(launch) = self.launching.get_mut(name) else {
            return;
        };
        if ok {
            *launch = LaunchStage::Booting(now_ms.saturating_add(pool.boot_timeout_ms()));
            return;
        }
        let has_registered = state.node_named(name).is_some_and(|node| !node.lost);
        if !has_registered {
            // A failed launch may have left billable resources behind.
            self.launching.remove(name);
            self.back_off(pool, now_ms);
            self.terminating.add(&pool.name, name, now_ms);
        }
    }
}

impl Leader<'_> {
    /// The state with every pool at its maximum size, so that no job is rejected for lack of nodes that could be
    /// launched. A state without nodes is returned unchanged, since nothing is rejected then.
    pub(super) fn with_full_pools(&self) -> Cow<'_, State> {
        if self.config.pools.is_empty() || self.state.nodes.is_empty() {
            return Cow::Borrowed(self.state);
        }
        let mut state = self.state.clone();
        for pool in &self.config.pools {
            let shape = NodeShape::from_spec(self.pools.node_spec(pool));
            let count = state.shapes.entry(Arc::new(shape)).or_default();
            *count = pool.max_nodes.max(*count);
        }
        Cow::Owned(state)
    }

    /// Applies a plan's pool sizes. Nodes on which it starts tasks are not released.
    pub(super) fn set_pool_targets(&mut self, plan: &Plan) {
        let now_ms = self.now_ms.max(self.state.time_ms);
        if plan.pools.is_empty() {
            return;
        }
        let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
        let placements = starts.flat_map(|start| &start.placements);
        let mut keep: BTreeSet<NodeId> = placements.map(|placement| placement.node).collect();
        keep.extend(&plan.keep_nodes);
        for pool in &self.config.pools {
            let Some(&target) = plan.pools.get(&pool.name) else {
                continue;
            };
            let released = self
                .pools
                .set_target(pool, target, &keep, self.state, now_ms);
            for node in released {
                let drain = Some(scale_down_drain());
                self.proposals.push(Command::SetDrain { node, drain }, None);
                let name = self.state.nodes[&node].name();
                self.record_instance(pool, name, Some(InstancePhase::Draining));
            }
        }
    }

    /// Moves each pool one step towards its target size.
    pub(super) fn reconcile_pools(&mut self, out: &mut Vec<Effect>) {
        self.save_outputs();
        let now_ms = self.now_ms.max(self.state.time_ms);
        for pool in &self.config.pools {
            for action in self.pools.reconcile(pool, self.state, now_ms) {
                match action {
                    PoolAction::Provide(node, request) => out.push(Effect::Provide {
                        pool: pool.name.clone(),
                        node,
                        request,
                    }),
                    PoolAction::Drain(node, drain) => {
                        self.proposals.push(Command::SetDrain { node, drain }, None);
                    }
                }
            }
            self.record_instances(pool);
        }
    }

    pub(super) fn on_provider_result(&mut self, name: &str, request: ProviderRequest, ok: bool) {
        let now_ms = self.now_ms.max(self.state.time_ms);
        match request {
            ProviderRequest::Bring => {
                let pool = self.config.pools.iter().find(|pool| pool.owns_name(name));
                if let Some(pool) = pool {
                    self.pools
                        .on_launch_result(pool, name, ok, self.state, now_ms);
                }
            }
            ProviderRequest::TakeAway => {
                self.pools.terminating.on_result(name, ok, now_ms);
                // Log that a lost node is terminated and will not return.
                if ok
                    && let Some(record) = self.state.node_named(name)
                    && record.lost
                    && !is_released(record)
                {
                    let node = record.id;
                    let drain = Some(scale_down_drain());
                    self.proposals.push(Command::SetDrain { node, drain }, None);
                }
            }
        }
    }

    /// Rejects an operator's change to a node that its pool is terminating.
    pub(super) fn check_not_terminating(&self, name: &str) -> Result<(), ApiError> {
        if !self.pools.terminating.contains(name) {
            return Ok(());
        }
        let message = format!("node {name} is being removed: its pool is scaling down");
        let hint =
            "jobs that need a node get another one; raise `min_nodes` of the pool to keep more";
        let kind = ErrorKind::FailedPrecondition;
        Err(ApiError::new(kind, "NODE_LEAVING", message, hint))
    }
}
