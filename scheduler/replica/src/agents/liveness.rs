//! Nodes that say nothing: lost after a while, fenced once their lease is certainly over, and waited for as long as that is worth it.

use berth_types::{JobId, NodeId};

use crate::leader::Leader;
use berth_planner::Elsewhere;
use berth_state::absence::LONGEST_MS;
use berth_state::command::Command;
use berth_state::{Job, State, held_milligpu};

/// A job with nowhere else to go holds what others of no higher priority wait for no longer than it would lose itself, but for this
/// long at least,
const SPARED_MS: u64 = 60_000;
/// and for no longer than this, whatever it would lose: hardly a node that is away for longer comes back with what it ran, so what is
/// held for it idles for nothing.
const MOST_SPARED_MS: u64 = LONGEST_MS;
/// Whether there is room elsewhere is looked at so often,
const LOOK_EVERY_MS: u64 = 1_000;
/// for so many jobs.
const MOST_LOOKS: usize = 32;
/// So many make way for others at once.
const MOST_HOLDERS: usize = 256;

/// The leader's looks at jobs that have waited for a node for long enough.
#[derive(Default)]
pub(super) struct Patience {
    looked_ms: u64,
    /// The last job looked at: the next look goes on behind it.
    last: Option<JobId>,
}

impl Leader<'_> {
    /// A node's agent has spoken.
    pub(super) fn hear_node(&mut self, node: NodeId) {
        let fence_ms = self.config.lease_ms + self.config.fence_margin_ms;
        self.agents.heard_ms.insert(node, self.now_ms);
        self.agents.silences.set(
            node,
            self.now_ms + fence_ms.min(self.config.node_timeout_ms),
        );
    }

    /// Finds nodes that were silent for too long, and lost ones whose lease is certainly over.
    pub(crate) fn watch_nodes(&mut self) {
        for node in self.agents.silences.take_due(self.now_ms) {
            if let Some(at_ms) = self.watch_node(node) {
                self.agents.silences.set(node, at_ms);
            }
        }
    }

    /// Returns when to look again; `None` if only an entry can change anything.
    fn watch_node(&mut self, id: NodeId) -> Option<u64> {
        let (agents, now_ms) = (&mut *self.agents, self.now_ms);
        let node = self.state.nodes.get(&id)?;
        if agents.marking.contains(&id) || node.lost && node.fenced {
            return None;
        }
        // After a restore a node has time to report, unless an operator wants its jobs moved.
        if !agents.heard_ms.contains_key(&id)
            && !node.drain.as_ref().is_some_and(|drain| drain.evict)
            && (node.is_awaited(now_ms) || agents.census.unheard.contains(&id))
        {
            return Some(now_ms);
        }
        let heard_ms = *agents.heard_ms.entry(id).or_insert(now_ms);
        let due_ms = if node.lost {
            let renewed_ms = agents
                .renewed_ms
                .get(&id)
                .map_or(heard_ms, |ms| heard_ms.max(*ms));
            renewed_ms + self.config.lease_ms + self.config.fence_margin_ms
        } else {
            heard_ms.saturating_add(self.config.node_timeout_ms)
        };
        if now_ms < due_ms {
            return Some(due_ms);
        }
        let command = if node.lost {
            Command::FenceNode {
                node: id,
                by_operator: false,
            }
        } else {
            let silent_s = (now_ms - heard_ms) as f64 / 1000.0;
            let reason = format!("no heartbeat from its agent for {silent_s:.1} s");
            Command::MarkNodeLost { node: id, reason }
        };
        self.proposals.push(command, None);
        agents.marking.insert(id);
        None
    }

    /// Lets jobs start anew that have waited for a lost node for as long as that was cheaper, if they can, or if others can use what
    /// they hold. The rest waits on.
    pub(crate) fn end_waits(&mut self) {
        let (state, now_ms) = (self.state, self.now_ms);
        let patience = &mut self.agents.patience;
        if state.away.waits.is_empty() || now_ms < patience.looked_ms + LOOK_EVERY_MS {
            return;
        }
        patience.looked_ms = now_ms;
        let over = state.away.waits.iter();
        let over = over.filter(|(_, wait)| wait.until_ms <= now_ms);
        let mut over: Vec<&Job> = over
            .filter_map(|(id, _)| state.jobs.get(id).map(AsRef::as_ref))
            .collect();
        if over.is_empty() {
            return;
        }
        let coming = self.pools.could_bring(&self.config.pools, state, now_ms);
        let Some(mut elsewhere) = Elsewhere::of(state, &coming) else {
            return;
        };
        let next = over.partition_point(|job| Some(job.id) <= patience.last);
        over.rotate_left(next);
        let looked = over.len().min(MOST_LOOKS);
        patience.last = over[..looked].last().map(|job| job.id);
        let moves = over[..looked].iter();
        let mut moves: Vec<JobId> = moves
            .filter(|job| elsewhere.move_job(job))
            .map(|job| job.id)
            .collect();
        over.retain(|job| !moves.contains(&job.id));
        over.sort_by_cached_key(|job| (job.spec.priority, loss(state, job)));
        over.truncate(MOST_HOLDERS);
        moves.extend(elsewhere.make_way(over, |job, queued| yields(state, job, queued, now_ms)));
        for job in moves.iter().filter_map(|id| state.jobs.get(id)) {
            let (job, epoch) = (job.id, job.epoch);
            self.proposals
                .push(Command::ExpireAttempt { job, epoch }, None);
        }
    }
}

/// True if a job that waits for a node gives what it holds to a queued one.
fn yields(state: &State, job: &Job, queued: &Job, now_ms: u64) -> bool {
    let has_waited = state.away.waits.get(&job.id).is_none_or(|wait| {
        let spared_ms = wait.loss_ms.clamp(SPARED_MS, MOST_SPARED_MS);
        now_ms >= wait.since_ms.saturating_add(spared_ms)
    });
    has_waited || queued.spec.priority > job.spec.priority
}

/// The GPU time that a job loses if it gives up its wait.
fn loss(state: &State, job: &Job) -> u128 {
    let wait = state.away.waits.get(&job.id);
    let loss_ms = wait.map_or(0, |wait| wait.loss_ms);
    u128::from(loss_ms) * u128::from(held_milligpu(job))
}
