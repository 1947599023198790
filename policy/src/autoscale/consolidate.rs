//! Which nodes of pools could be given back if their jobs moved beside others, and when that pays.
//!
//! A node whose jobs would fit elsewhere costs its time, and to move them costs them a start. Nobody knows how long they will run, so
//! they move once the node has been held for longer than that: both together are never more than twice the cheaper of them. They
//! are asked for a checkpoint first; who has never saved one might lose everything, and stays.
//!
//! Source: the rule is that of [`gaps`](super::gaps); Karpenter and the Kubernetes cluster-autoscaler call it consolidation.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::policy::{Action, Pool, ProposedBundle, View};
use berth_planner::{Job, Node};
use berth_planner::{relocate, start_ms};
use berth_types::{Attempt, AttemptPhase, NodeId, NodeState};

use super::Dream;

/// Most nodes that are looked at in one scan: the dearest, and of these those with the fewest GPUs in use.
const MOST: usize = 16;
/// Time between two looks while nothing happens: jobs save and get older.
const APART_MS: u64 = 60_000;
const WHY: &str = "consolidation, so that its node can be scaled down";

/// Nodes whose jobs would fit elsewhere.
#[derive(Debug, Default)]
pub(super) struct Spare {
    since_ms: BTreeMap<NodeId, u64>,
    /// When to look again even if nothing happens until then.
    pub(super) next_ms: Option<u64>,
}

/// How to empty a node.
struct Move {
    bundle: ProposedBundle,
    /// What its jobs need to save and to start again, in milliseconds.
    lost_ms: u64,
    /// When the last of them began.
    since_ms: u64,
}

impl Spare {
    /// Empties a node, if there is one for which that pays.
    pub(super) fn scan(&mut self, view: &View) -> Option<ProposedBundle> {
        let before = std::mem::take(self).since_ms;
        let mut pays = None;
        for node in candidates(view) {
            let next_ms = self
                .next_ms
                .get_or_insert(view.now_ms.saturating_add(APART_MS));
            let Some(found) = emptied(node, view) else {
                continue;
            };
            let since_ms = before.get(&node.id).copied();
            let since_ms = since_ms.unwrap_or(view.now_ms);
            let break_even_ms = since_ms.max(found.since_ms).saturating_add(found.lost_ms);
            if view.now_ms > break_even_ms && pays.is_none() {
                // If nothing comes of it, it is the others' turn.
                pays = Some(found.bundle);
            } else {
                *next_ms = break_even_ms.saturating_add(1).min(*next_ms);
                self.since_ms.insert(node.id, since_ms);
            }
        }
        pays
    }
}

/// Nodes that could be given back without their jobs, which could move.
fn candidates(view: &View) -> impl Iterator<Item = &Node> {
    let nodes = || view.state.nodes.values().map(|node| &**node);
    let mut found: Vec<(&Pool, u32, &Node)> = Vec::new();
    for pool in view.pools.iter() {
        let own = nodes().filter(|node| pool.owns(&node.spec));
        let (leaving, staying): (Vec<&Node>, Vec<&Node>) = own.partition(|node| leaves(node, view));
        if pool.nodes > pool.min_nodes + leaving.len() as u32 {
            let movable = staying.into_iter().filter(|node| is_movable(node, view));
            found.extend(movable.map(|node| (pool, used(node), node)));
        }
    }
    found.sort_by(|(pool, used, node), (other, more, last)| {
        let by_price = other.price_per_hour.total_cmp(&pool.price_per_hour);
        by_price.then((used, node.id).cmp(&(more, last.id)))
    });
    found.into_iter().take(MOST).map(|(.., node)| node)
}

/// True if all that runs on it has GPUs, runs nowhere else, and can save before it goes on elsewhere.
fn is_movable(node: &Node, view: &View) -> bool {
    let saves = |job: &Job| !job.checkpoints.is_empty() && job.spec.checkpoint.grace_ms != Some(0);
    let is_here = |attempt: &Attempt| {
        let mut places = attempt.workers().map(|task| &task.placement);
        matches!(attempt.phase, AttemptPhase::Running)
            && attempt.held_milligpu() > 0
            && places.all(|place| place.node == node.id)
    };
    let may_move = |job: &Arc<Job>| {
        let attempt = job.attempt.as_ref();
        !job.spec.start_now && saves(job) && attempt.is_some_and(|attempt| is_here(attempt))
    };
    let mut jobs = node.jobs.keys().map(|id| view.state.jobs.get(id));
    node.state() == NodeState::Ready
        && !is_expected(node)
        && jobs.all(|job| job.is_some_and(may_move))
}

/// Thousandths of its GPUs that are in use.
fn used(node: &Node) -> u32 {
    node.gpus.iter().map(|gpu| gpu.milligpu).sum()
}

/// True if it is in service and nothing is on it, or will be once those that are about to move are gone.
fn leaves(node: &Node, view: &View) -> bool {
    let mut jobs = node.jobs.keys();
    node.state() == NodeState::Ready
        && !is_expected(node)
        && jobs.all(|job| view.state.reservations.contains_key(job))
}

/// True if a place on it is kept for somebody.
fn is_expected(node: &Node) -> bool {
    node.gpus.iter().any(|gpu| gpu.reserved > 0)
}

/// The move of all jobs of a node, each to GPUs of the same model on one node that stays.
fn emptied(node: &Node, view: &View) -> Option<Move> {
    let model = |node: &Node| node.spec.gpus.first().map(|gpu| gpu.model.clone());
    let own = model(node);
    let goes = |other: &Node| {
        let mut pools = view.pools.iter();
        leaves(other, view) && pools.any(|pool| pool.owns(&other.spec))
    };
    let is_unfit = |other: &&Node| other.id == node.id || goes(other) || model(other) != own;
    let nodes = view.state.nodes.values().map(|node| &**node);
    let unfit: Vec<NodeId> = nodes.filter(is_unfit).map(|other| other.id).collect();
    let mut dream = Dream::of(view);
    let (mut actions, mut lost_ms, mut since_ms) = (Vec::new(), 0, 0);
    for id in node.jobs.keys() {
        let job = view.state.jobs.get(id)?;
        let attempt = job.attempt.as_ref()?;
        // Somebody may have had a reason to take it away from there.
        let left = job.past.iter().flat_map(|past| &past.nodes);
        let away: Vec<NodeId> = unfit.iter().chain(left).copied().collect();
        let bundle = relocate(dream.state(), job, &away, WHY, view.now_ms)?;
        let slots = bundle.starts.first()?.placements.clone();
        if slots.iter().any(|task| task.node != slots[0].node) {
            return None;
        }
        let mut workers = vec![0; job.spec.groups.len()];
        for task in &slots {
            *workers.get_mut(usize::from(task.group))? += 1;
        }
        dream.imagined.carry_out(vec![bundle]);
        actions.push(Action::Resize {
            job: *id,
            workers,
            slots: Some(slots),
        });
        lost_ms += job.checkpoints.first().map_or(0, |saved| saved.save_ms) + start_ms(job, view);
        since_ms = since_ms.max(attempt.started_ms);
    }
    let bundle = ProposedBundle {
        actions,
        score: 0.0,
        reason: WHY.to_owned(),
    };
    Some(Move {
        bundle,
        lost_ms,
        since_ms,
    })
}
