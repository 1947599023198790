//! Nodes that say nothing: lost after a while, fenced once their lease is certainly over, and waited for as long as that is worth it.

use berth_types::JobId;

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
    /// Finds nodes that were silent for too long, and lost ones whose lease is certainly over.
    pub(crate) fn watch_nodes(&mut self) {
        let agents = &mut *self.agents;
        for (id, node) in &self.state.nodes {
            if agents.marking.contains(id) {
                continue;
            }
            // After a restore a node has time to report, unless an operator wants its jobs moved.
            if !agents.heard_ms.contains_key(id)
                && !node.drain.as_ref().is_some_and(|drain| drain.evict)
                && (node.is_awaited(self.now_ms) || agents.census.unheard.contains(id))
            {
                continue;
            }
            let heard = *agents.heard_ms.entry(*id).or_insert(self.now_ms);
            let silent = self.now_ms.saturating_sub(heard);
            let renewed = || agents.renewed_ms.get(id).map_or(heard, |ms| heard.max(*ms));
            if !node.lost && silent >= self.config.node_timeout_ms {
                let reason = format!(
                    "no heartbeat from its agent for {:.1} s",
                    silent as f64 / 1000.0
                );
                self.proposals
                    .push(Command::MarkNodeLost { node: *id, reason }, None);
                agents.marking.insert(*id);
            } else if node.lost
                && !node.fenced
                && self.now_ms >= renewed() + self.config.lease_ms + self.config.fence_margin_ms
            {
                self.proposals.push(
                    Command::FenceNode {
                        node: *id,
                        by_operator: false,
                    },
                    None,
                );
                agents.marking.insert(*id);
            }
        }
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
