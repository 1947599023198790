//! `autoscale+NAME`: wraps any policy, growing pools when jobs are pending and shrinking them when nodes are idle.
//!
//! Every `scan` seconds, the planner places the jobs that do not fit on hypothetical nodes (see `demand`). Booting nodes
//! count as present. The hypothetical nodes that receive jobs are launched, a gang's together. A node that has been idle
//! for `idle` seconds is released, down to the pool's minimum size.
//!
//! If no pool has instance types, zones or spot capacity, the cheapest pool that is not backed off goes first. Otherwise
//! `berth-rental` advises each job that waits (see `rent`) or runs on demand (see `moves`).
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
mod demand;
mod forecast;
mod gaps;
mod market;
mod moves;
mod offerings;
mod rent;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::policy::{
    ClusterSnapshot, LaunchRequest, LearnedStateEntry, NodePool, Policy, PolicyAction, PolicyScope,
    Proposal, ProposedBundle, RemainingJobs, StartEstimates,
};
use berth_planner::{LearnedState, Node};
use berth_types::pool::OfferingId;
use berth_types::{JobId, NodeId, NodeState};
use rand_chacha::ChaCha8Rng;

use crate::learned_state::{decode_entries, encode_entry};
use crate::options::{PolicyNameError, PolicyOptions};
use consolidate::NodeConsolidator;
use demand::NodeDemand;
use forecast::JobForecasts;
use gaps::IdleGaps;
use market::SpotMarket;
use moves::SpotMover;
use offerings::priced_offerings;
use rent::RentalScan;

const DEFAULT_SCAN_S: u64 = 10;
const DEFAULT_IDLE_S: u64 = 600;
/// The subject under which idle gaps are stored in the learned state.
const STATE_SUBJECT: &str = "pools";

/// True if a policy's name includes the `autoscale` wrapper.
pub fn sizes_pools(name: &str) -> bool {
    let mut parts = name.split('+');
    parts.any(|part| part.split(':').next() == Some("autoscale"))
}

/// Adds pool sizes and launches to the proposals of an inner policy.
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
    market: SpotMarket,
    mover: SpotMover,
    /// As of the last scan.
    waits_for_spot: BTreeMap<JobId, String>,
    /// When the advice for a waiting job may change.
    advice_ms: Option<u64>,
    /// Pools that kept expired nodes at the last scan, because a target cannot both grow and shrink a pool.
    overdue_releases: BTreeSet<String>,
    scope: PolicyScope,
    has_pools: bool,
}

struct IdleNode {
    /// The node's record when it became idle. A different record means that the node has been used since.
    node: Arc<Node>,
    pool: String,
    since_ms: u64,
    timeout_ms: u64,
    /// True if the node will get a job once the requested nodes have arrived.
    is_awaited: bool,
    /// True once those nodes were refused. Further tries do not restart the clock.
    has_waited_in_vain: bool,
    /// True if a job needs its place below `max_nodes` for another offering.
    is_blocking: bool,
}

impl IdleNode {
    fn expires_ms(&self) -> u64 {
        self.since_ms.saturating_add(self.timeout_ms)
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        !self.is_awaited && self.expires_ms() <= now_ms
    }

    /// True if `min_nodes` is no reason to keep the node. The minimum lets jobs start at once, and most cannot use spot.
    fn is_replaceable(&self, pool: &NodePool) -> bool {
        let has_on_demand = || pool.offerings.iter().any(|offering| !offering.id.is_spot());
        pool.min_nodes > 0
            && pool.offerings.len() > 1
            && (self.is_blocking || (self.node.spec.admission.spot && has_on_demand()))
    }
}

impl Autoscale {
    /// Wraps `inner` like `autoscale:learn=yes+`, but keeps its name.
    pub fn new(inner: Box<dyn Policy>) -> Self {
        Self {
            name: inner.name().to_owned(),
            inner,
            scan_interval_ms: DEFAULT_SCAN_S * 1_000,
            max_idle_ms: DEFAULT_IDLE_S * 1_000,
            next_scan_ms: 0,
            idle_nodes: BTreeMap::new(),
            gaps: Some(BTreeMap::new()),
            is_scaling_up: false,
            consolidator: None,
            market: SpotMarket::default(),
            mover: SpotMover::default(),
            waits_for_spot: BTreeMap::new(),
            advice_ms: None,
            overdue_releases: BTreeSet::new(),
            scope: PolicyScope::All,
            has_pools: false,
        }
    }

    /// Wraps `inner`, reading the options `scan`, `idle`, `learn` and `consolidate`.
    pub fn from_options(
        inner: Box<dyn Policy>,
        name: &str,
        options: &mut PolicyOptions,
    ) -> Result<Self, PolicyNameError> {
        Ok(Self {
            name: name.to_owned(),
            scan_interval_ms: options.number("scan", DEFAULT_SCAN_S, 1..=86_400u64)? * 1_000,
            max_idle_ms: options.number("idle", DEFAULT_IDLE_S, 0..=604_800u64)? * 1_000,
            gaps: options.flag("learn", false)?.then(BTreeMap::new),
            consolidator: options
                .flag("consolidate", false)?
                .then(NodeConsolidator::default),
            ..Self::new(inner)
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
                    timeout_ms: if self.mover.vacated.contains(id) {
                        0
                    } else {
                        self.idle_timeout_ms(pool)
                    },
                    is_awaited: false,
                    has_waited_in_vain: false,
                    is_blocking: false,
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
            .filter(move |idle| pool.nodes > pool.min_nodes || idle.is_replaceable(pool))
            .map(IdleNode::expires_ms)
    }

    /// Proposes launches, moves, the idle nodes to keep and pool sizes, and schedules the next scan.
    fn scan(&mut self, view: &ClusterSnapshot, proposal: &mut Proposal) {
        self.expire_excess_nodes(view);
        let offerings = priced_offerings(view);
        self.market.count_instances(view, &offerings);
        let forecasts = JobForecasts::new(view, proposal.runtimes.as_ref());
        let mut demand = NodeDemand::new(view, proposal, &offerings);
        demand.use_present_nodes(&self.waits_for_spot);
        self.advice_ms = None;
        if offerings
            .iter()
            .all(|priced| priced.offering.id == OfferingId::default())
        {
            demand.offer_all();
        } else {
            let rented = RentalScan::run(&mut demand, &mut self.market, &forecasts);
            self.advice_ms = rented.wake_ms;
            for (id, idle) in &mut self.idle_nodes {
                idle.is_blocking = rented.blocking.contains(id);
                if idle.is_blocking {
                    idle.timeout_ms = 0;
                }
            }
        }
        let moves = self.mover.scan(&mut demand, &mut self.market, &forecasts);
        self.mark_awaited(view, &demand.used_nodes());
        let has_starts = demand.state().pending.len() < view.state.pending.len();
        self.waits_for_spot = std::mem::take(&mut demand.waits_for_spot);
        let launches = std::mem::take(&mut demand.launches);
        drop(demand);

        // Consolidation must not take capacity that pending jobs need, or interfere with the inner policy's own moves.
        let mut actions = proposal.bundles.iter().flat_map(|bundle| &bundle.actions);
        let has_moves = actions
            .any(|action| matches!(action, PolicyAction::Stop(_) | PolicyAction::Resize { .. }));
        if let Some(consolidator) = self.consolidator.as_mut()
            && !has_starts
            && self.mover.awaited.is_empty()
            && !has_moves
            && let Some(bundle) = consolidator.scan(view)
        {
            proposal.bundles.push(bundle);
        }
        proposal.bundles.extend(moves);

        let idle = self.idle_nodes.iter();
        let unexpired = idle.filter(|(_, idle)| !idle.is_expired(view.now_ms));
        proposal.keep_nodes.extend(unexpired.map(|(id, _)| *id));
        self.propose_replacements(view, proposal);
        self.is_scaling_up = !launches.is_empty() || !proposal.replaced_nodes.is_empty();
        self.propose_pool_sizes(view, launches, proposal);
        let mut interval_ms = self.scan_interval_ms;
        if !proposal.replaced_nodes.is_empty() {
            // The launches must come before the leader refills the pool.
            interval_ms = interval_ms.min(DEFAULT_SCAN_S * 1_000);
        }
        self.next_scan_ms = view.now_ms.saturating_add(interval_ms);
    }

    fn propose_replacements(&self, view: &ClusterSnapshot, proposal: &mut Proposal) {
        for (id, idle) in &self.idle_nodes {
            if idle.is_expired(view.now_ms)
                && !proposal.pools.contains_key(&idle.pool)
                && view
                    .pools
                    .iter()
                    .any(|pool| pool.name == idle.pool && idle.is_replaceable(pool))
            {
                proposal.replaced_nodes.insert(*id);
            }
        }
    }

    /// Idle nodes above a lowered `max_nodes` do not wait for their timeout.
    fn expire_excess_nodes(&mut self, view: &ClusterSnapshot) {
        for pool in view.pools.iter().filter(|pool| is_in_site_file(view, pool)) {
            let excess = pool.nodes.saturating_sub(pool.max_nodes) as usize;
            let own = self
                .idle_nodes
                .values_mut()
                .filter(|idle| idle.pool == pool.name);
            for idle in own.take(excess) {
                idle.timeout_ms = 0;
            }
        }
    }

    fn mark_awaited(&mut self, view: &ClusterSnapshot, used: &BTreeSet<NodeId>) {
        let is_refused = next_retry_ms(view).is_some();
        for (id, idle) in &mut self.idle_nodes {
            let is_awaited = used.contains(id) || self.mover.awaited.contains(id);
            idle.has_waited_in_vain |= idle.is_awaited && !is_awaited && is_refused;
            idle.is_awaited = is_awaited;
            if is_awaited && !idle.has_waited_in_vain {
                idle.since_ms = view.now_ms;
            }
        }
    }

    /// Proposes the launches, and a target size for each pool for which the inner policy has not set one.
    fn propose_pool_sizes(
        &mut self,
        view: &ClusterSnapshot,
        mut launches: Vec<LaunchRequest>,
        proposal: &mut Proposal,
    ) {
        let overdue = std::mem::take(&mut self.overdue_releases);
        for pool in view.pools.iter() {
            // A fixed `[[pools]]` table keeps the nodes that were added by hand, unless the policy is named `autoscale`.
            if pool.min_nodes == pool.max_nodes
                && !is_in_site_file(view, pool)
                && !sizes_pools(&self.name)
            {
                launches.retain(|launch| launch.pool != pool.name);
                continue;
            }
            let idle = self
                .idle_nodes
                .values()
                .filter(|idle| idle.pool == pool.name);
            let expired = idle.filter(|idle| idle.is_expired(view.now_ms)).count() as u32;
            // With several offerings, every scan may find one to try, so launches and releases take turns.
            let must_release =
                expired > 0 && pool.offerings.len() > 1 && pool.nodes > pool.min_nodes;
            if must_release && overdue.contains(&pool.name) {
                launches.retain(|launch| launch.pool != pool.name);
            }
            let own = launches.iter().filter(|launch| launch.pool == pool.name);
            let growth: u32 = own.map(|launch| launch.count).sum();
            if must_release && growth > 0 {
                self.overdue_releases.insert(pool.name.clone());
            }
            // Booting nodes stay in the target: they were needed a moment ago.
            let size = pool.nodes + pool.provisioning;
            let target = match growth {
                0 => size.saturating_sub(expired).max(pool.min_nodes),
                _ => size + growth,
            };
            proposal.pools.entry(pool.name.clone()).or_insert(target);
        }
        if let Some(gaps) = &mut self.gaps {
            for launch in launches.iter().filter(|launch| !launch.probe) {
                let gaps = gaps.entry(launch.pool.clone()).or_default();
                for _ in 0..launch.count {
                    gaps.record_scale_up(view.now_ms);
                }
            }
        }
        proposal.launches.extend(launches);
    }

    /// Returns when a round is needed even without an event, such as for a due scan or an idle timeout.
    fn wake_ms(&self, view: &ClusterSnapshot, has_scanned: bool) -> Option<u64> {
        let state = &view.state;
        let has_work = !state.pending.is_empty()
            || state.index.nodes.evicting > 0
            || !state.next_specs.is_empty();
        // A job that has started since the last scan may be worth moving to spot.
        let mut offerings = view.pools.iter().flat_map(|pool| &pool.offerings);
        let has_spot = offerings.any(|offering| offering.id.is_spot());
        let is_oversized = view.pools.iter().any(|pool| pool.nodes > pool.max_nodes);
        // The jobs behind a scale-up may be gone, which only the next scan can detect.
        let needs_scan =
            self.is_scaling_up || is_oversized || (!has_scanned && (has_work || has_spot));
        let scan = needs_scan.then_some(self.next_scan_ms);
        let idle = view
            .pools
            .iter()
            .flat_map(|pool| self.idle_expiries_ms(pool));
        let consolidation = match &self.consolidator {
            Some(consolidator) if has_scanned => consolidator.next_scan_ms,
            // The event behind this round may have freed capacity.
            Some(_) => Some(view.now_ms),
            None => None,
        };
        // An expired node may not be releasable yet, so it is retried at the next scan.
        let timers = idle
            .chain(consolidation)
            .chain(self.advice_ms)
            .chain(self.mover.wake_ms())
            .map(|expires_ms| expires_ms.max(self.next_scan_ms));
        scan.into_iter()
            .chain(timers)
            .chain(next_retry_ms(view))
            .min()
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
        self.market.restore_state(state);
        self.mover = SpotMover::default();
        self.next_scan_ms = 0;
        self.inner.restore_state(state);
    }

    fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) -> bool {
        for (pool, gaps) in self.gaps.iter_mut().flatten() {
            if gaps.take_dirty() {
                updates.push(encode_entry(STATE_SUBJECT, pool, gaps));
            }
        }
        self.market.export_state(updates);
        self.inner.export_state(updates) || self.has_pools
    }

    fn set_scope(&mut self, scope: PolicyScope) {
        self.scope = scope;
        self.inner.set_scope(scope);
    }

    fn estimate_starts(&mut self, view: &ClusterSnapshot) -> Option<StartEstimates> {
        self.inner.estimate_starts(view)
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let mut proposal = self.inner.propose(view, rng);
        self.has_pools = !view.pools.is_empty();
        if !self.has_pools || self.scope == PolicyScope::Background {
            return proposal;
        }
        put_launched_jobs_first(view, &mut proposal);
        self.market.observe(view);
        self.track_idle_nodes(view);
        let is_due = self.next_scan_ms <= view.now_ms;
        if is_due {
            self.scan(view, &mut proposal);
        }
        proposal.waits_for_spot.extend(self.waits_for_spot.clone());
        let wake_ms = self.wake_ms(view, is_due);
        proposal.wake_ms = proposal.wake_ms.into_iter().chain(wake_ms).min();
        proposal
    }
}

/// Otherwise each arrival that the inner policy ranks higher would cost a job its new nodes, and another boot.
fn put_launched_jobs_first(view: &ClusterSnapshot, proposal: &mut Proposal) {
    if proposal.bundles.is_empty() {
        return;
    }
    let state = &view.state;
    let mut launched = BTreeSet::new();
    for (name, instance) in &state.operations.instances {
        if let Some(job) = instance.job
            && state.job(job).is_some_and(|job| job.is_pending())
            && instance.offering != OfferingId::default()
            && state.node_named(name).is_none_or(|node| node.is_idle())
        {
            launched.insert(job);
        }
    }
    if proposal.remaining == RemainingJobs::InQueueOrder {
        let mut unnamed = launched.clone();
        for action in proposal.bundles.iter().flat_map(|bundle| &bundle.actions) {
            unnamed.remove(&action.job());
        }
        proposal
            .bundles
            .extend(unnamed.into_iter().map(ProposedBundle::start));
    }
    proposal
        .bundles
        .sort_by_key(|bundle| match bundle.actions.as_slice() {
            [PolicyAction::Start { job, .. }] => !launched.contains(job),
            _ => true,
        });
}

fn is_in_site_file(view: &ClusterSnapshot, pool: &NodePool) -> bool {
    let status = view.state.pool(&pool.name);
    status.is_some_and(|status| !status.spec.has_up_down_scripts())
}

/// Returns when the next back-off of a pool or an offering ends.
fn next_retry_ms(view: &ClusterSnapshot) -> Option<u64> {
    let offerings = view.pools.iter().flat_map(|pool| &pool.offerings);
    let pauses = offerings.map(|offering| offering.unavailable_until_ms);
    let backoffs = view.pools.iter().map(|pool| pool.denied_until_ms);
    pauses
        .chain(backoffs)
        .filter(|&at_ms| at_ms > view.now_ms)
        .min()
}
