//! Consolidation: moves jobs off a pool node so that the node can be scaled down.
//!
//! Keeping the node costs node time, and moving its jobs costs them a restart. Their remaining runtime is unknown, so
//! they move once the node has been kept for longer than the restart takes. The total is then at most twice the cheaper
//! choice. Jobs are asked for a checkpoint first. A job that has never written one could lose all its work, so it
//! stays.
//!
//! Source: the break-even rule is that of [`gaps`](super::gaps); the term comes from Karpenter and the Kubernetes
//! cluster-autoscaler.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::policy::{ClusterSnapshot, NodePool, PolicyAction, ProposedBundle};
use berth_planner::{Job, Node, WhatIfCluster, relocate, restart_cost_ms};
use berth_types::{Attempt, AttemptPhase, NodeId, NodeState};

/// Nodes examined per scan: the most expensive first, then those with the fewest GPUs in use.
const MAX_CANDIDATES: usize = 16;
/// Even without events, jobs write checkpoints and age, so scans repeat at this interval.
const RESCAN_INTERVAL_MS: u64 = 60_000;
const REASON: &str = "consolidation, so that its node can be scaled down";

/// Tracks the nodes whose jobs would fit elsewhere.
#[derive(Debug, Default)]
pub(super) struct NodeConsolidator {
    drainable_since_ms: BTreeMap<NodeId, u64>,
    /// When to scan again if no event comes first.
    pub(super) next_scan_ms: Option<u64>,
}

/// The moves that empty one node.
struct NodeEvacuation {
    bundle: ProposedBundle,
    /// Total time that the node's jobs need to checkpoint and restart.
    move_cost_ms: u64,
    /// Start time of the newest attempt on the node.
    last_start_ms: u64,
}

impl NodeConsolidator {
    /// Returns a bundle that empties one node, if any node has passed its break-even time.
    pub(super) fn scan(&mut self, view: &ClusterSnapshot) -> Option<ProposedBundle> {
        let previous = std::mem::take(&mut self.drainable_since_ms);
        self.next_scan_ms = None;
        let mut chosen = None;
        for node in candidates(view) {
            let next_scan_ms = self
                .next_scan_ms
                .get_or_insert(view.now_ms.saturating_add(RESCAN_INTERVAL_MS));
            let Some(evacuation) = plan_evacuation(node, view) else {
                continue;
            };
            let since_ms = previous.get(&node.id).copied().unwrap_or(view.now_ms);
            let break_even_ms = since_ms
                .max(evacuation.last_start_ms)
                .saturating_add(evacuation.move_cost_ms);
            if view.now_ms > break_even_ms && chosen.is_none() {
                // The node's timer is dropped, so if the bundle is refused, other nodes are tried first.
                chosen = Some(evacuation.bundle);
            } else {
                *next_scan_ms = break_even_ms.saturating_add(1).min(*next_scan_ms);
                self.drainable_since_ms.insert(node.id, since_ms);
            }
        }
        chosen
    }
}

/// Returns the nodes whose jobs are movable and whose pools may shrink.
fn candidates(view: &ClusterSnapshot) -> impl Iterator<Item = &Node> {
    let nodes = || view.state.nodes.values().map(|node| &**node);
    let mut ranked: Vec<(&NodePool, u32, &Node)> = Vec::new();
    for pool in view.pools.iter() {
        let members = nodes().filter(|node| pool.owns(&node.spec));
        let (leaving, staying): (Vec<&Node>, Vec<&Node>) =
            members.partition(|node| is_emptying(node, view));
        if pool.nodes > pool.min_nodes + leaving.len() as u32 {
            let movable = staying.into_iter().filter(|node| is_movable(node, view));
            ranked.extend(movable.map(|node| (pool, used_milligpu(node), node)));
        }
    }
    ranked.sort_by(|(pool, used, node), (other_pool, other_used, other_node)| {
        let by_price = other_pool.price_per_hour.total_cmp(&pool.price_per_hour);
        by_price.then((used, node.id).cmp(&(other_used, other_node.id)))
    });
    ranked
        .into_iter()
        .take(MAX_CANDIDATES)
        .map(|(.., node)| node)
}

/// True if every job on the node uses GPUs, runs on no other node, and can checkpoint before it moves.
fn is_movable(node: &Node, view: &ClusterSnapshot) -> bool {
    let can_checkpoint =
        |job: &Job| !job.checkpoints.is_empty() && job.spec.checkpoint.grace_ms != Some(0);
    let is_confined = |attempt: &Attempt| {
        let mut placements = attempt.workers().map(|task| &task.placement);
        matches!(attempt.phase, AttemptPhase::Running)
            && attempt.allocated_milligpu() > 0
            && placements.all(|placement| placement.node == node.id)
    };
    let may_move = |job: &Arc<Job>| {
        let attempt = job.attempt.as_ref();
        !job.spec.start_now
            && can_checkpoint(job)
            && attempt.is_some_and(|attempt| is_confined(attempt))
    };
    let mut jobs = node.jobs.keys().map(|id| view.state.jobs.get(id));
    node.state() == NodeState::Ready
        && !has_nomination(node)
        && jobs.all(|job| job.is_some_and(may_move))
}

fn used_milligpu(node: &Node) -> u32 {
    node.gpus.iter().map(|gpu| gpu.milligpu).sum()
}

/// True if the node is ready and is empty, or will be once its jobs have moved to their nominated placements.
fn is_emptying(node: &Node, view: &ClusterSnapshot) -> bool {
    let mut jobs = node.jobs.keys();
    node.state() == NodeState::Ready
        && !has_nomination(node)
        && jobs.all(|job| view.state.nominations.contains_key(job))
}

/// True if any of the node's GPUs is reserved, typically for a job that has been nominated to start there.
fn has_nomination(node: &Node) -> bool {
    node.gpus.iter().any(|gpu| gpu.reserved > 0)
}

/// Plans to move each job on `node` to a single remaining node with the same GPU model.
fn plan_evacuation(node: &Node, view: &ClusterSnapshot) -> Option<NodeEvacuation> {
    let model = |node: &Node| node.spec.gpus.first().map(|gpu| gpu.model.clone());
    let source_model = model(node);
    let will_be_released = |other: &Node| {
        let mut pools = view.pools.iter();
        is_emptying(other, view) && pools.any(|pool| pool.owns(&other.spec))
    };
    let is_excluded = |other: &&Node| {
        other.id == node.id || will_be_released(other) || model(other) != source_model
    };
    let nodes = view.state.nodes.values().map(|node| &**node);
    let excluded: Vec<NodeId> = nodes.filter(is_excluded).map(|other| other.id).collect();

    let mut cluster = WhatIfCluster::new(view);
    let mut actions = Vec::new();
    let mut move_cost_ms = 0;
    let mut last_start_ms = 0;
    for id in node.jobs.keys() {
        let job = view.state.jobs.get(id)?;
        let attempt = job.attempt.as_ref()?;
        // Earlier nodes are avoided too, since whatever made the job leave them may still apply.
        let past_nodes = job.past.iter().flat_map(|past| &past.nodes);
        let avoided: Vec<NodeId> = excluded.iter().chain(past_nodes).copied().collect();
        let bundle = relocate(&cluster.view().state, job, &avoided, REASON, view.now_ms)?;
        let slots = bundle.starts.first()?.placements.clone();
        if slots.iter().any(|task| task.node != slots[0].node) {
            return None;
        }
        let mut workers = vec![0; job.spec.groups.len()];
        for task in &slots {
            *workers.get_mut(usize::from(task.group))? += 1;
        }

        // The node's remaining jobs must fit around this move.
        cluster.apply_bundles(vec![bundle]);
        actions.push(PolicyAction::Resize {
            job: *id,
            workers,
            slots: Some(slots),
        });
        let save_ms = job.checkpoints.first().map_or(0, |saved| saved.save_ms);
        move_cost_ms += save_ms + restart_cost_ms(job, view);
        last_start_ms = last_start_ms.max(attempt.started_ms);
    }
    let bundle = ProposedBundle {
        actions,
        score: 0.0,
        reason: REASON.to_owned(),
    };
    Some(NodeEvacuation {
        bundle,
        move_cost_ms,
        last_start_ms,
    })
}
