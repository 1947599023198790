//! Node liveness. A silent node is marked lost after a timeout, and fenced once its lease has certainly expired. Its
//! jobs wait for it while that is cheaper than a restart.

use berth_types::{JobId, NodeId};

use crate::leader::Leader;
use berth_planner::FailoverPlanner;
use berth_state::absence::MAX_ABSENCE_MS;
use berth_state::command::Command;
use berth_state::{Job, State, allocated_milligpu};

/// A job that waits for a lost node and cannot move holds its resources against jobs of no higher priority. The hold
/// lasts as long as the work that it would lose, but at least this long.
const MIN_HOLD_MS: u64 = 60_000;
/// The longest hold. A node that is away for longer rarely returns with its tasks, so the resources would idle in vain.
const MAX_HOLD_MS: u64 = MAX_ABSENCE_MS;
/// How often the leader searches for capacity to restart waiting jobs.
const SCAN_INTERVAL_MS: u64 = 1_000;
const MAX_JOBS_PER_SCAN: usize = 32;
/// The most jobs that give up their resources in one scan.
const MAX_YIELDING_JOBS: usize = 256;

/// The round-robin scan over jobs whose wait for a lost node has expired.
#[derive(Default)]
pub(super) struct WaitScan {
    scanned_ms: u64,
    /// The last job scanned.
    cursor: Option<JobId>,
}

impl Leader<'_> {
    pub(super) fn record_heartbeat(&mut self, node: NodeId) {
        let fence_ms = self.config.lease_ms + self.config.fence_margin_ms;
        self.agents.last_seen_ms.insert(node, self.now_ms);
        self.agents.liveness_timers.set(
            node,
            self.now_ms + fence_ms.min(self.config.node_timeout_ms),
        );
    }

    /// Finds nodes that were silent for too long, and lost ones whose lease is certainly over.
    pub(crate) fn poll_liveness(&mut self) {
        for node in self.agents.liveness_timers.take_due(self.now_ms) {
            if let Some(at_ms) = self.check_liveness(node) {
                self.agents.liveness_timers.set(node, at_ms);
            }
        }
    }

    /// Returns when to check again, or `None` if only a log entry can change anything.
    fn check_liveness(&mut self, id: NodeId) -> Option<u64> {
        let agents = &mut *self.agents;
        let now_ms = self.now_ms;
        let node = self.state.nodes.get(&id)?;
        if agents.marking_lost.contains(&id) || node.lost && node.fenced {
            return None;
        }
        // After a restore a node has time to report, unless an operator wants its jobs moved.
        if !agents.last_seen_ms.contains_key(&id)
            && !node.drain.as_ref().is_some_and(|drain| drain.evict)
            && (node.is_in_restore_grace(now_ms) || agents.census.unreported.contains(&id))
        {
            return Some(now_ms);
        }
        let last_seen_ms = *agents.last_seen_ms.entry(id).or_insert(now_ms);
        let due_ms = if node.lost {
            let renewed_ms = agents
                .lease_renewed_ms
                .get(&id)
                .map_or(last_seen_ms, |ms| last_seen_ms.max(*ms));
            renewed_ms + self.config.lease_ms + self.config.fence_margin_ms
        } else {
            last_seen_ms.saturating_add(self.config.node_timeout_ms)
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
            let silent_s = (now_ms - last_seen_ms) as f64 / 1000.0;
            let reason = format!("no heartbeat from its agent for {silent_s:.1} s");
            Command::MarkNodeLost { node: id, reason }
        };
        self.proposals.push(command, None);
        agents.marking_lost.insert(id);
        None
    }

    /// Restarts the jobs whose wait for a lost node has expired, if they fit elsewhere or other jobs can use their
    /// resources. The rest keep waiting.
    pub(crate) fn end_node_waits(&mut self) {
        let state = self.state;
        let now_ms = self.now_ms;
        let scan = &mut self.agents.wait_scan;
        if state.absences.waits.is_empty() || now_ms < scan.scanned_ms + SCAN_INTERVAL_MS {
            return;
        }
        scan.scanned_ms = now_ms;
        let expired = state.absences.waits.iter();
        let expired = expired.filter(|(_, wait)| wait.until_ms <= now_ms);
        let mut expired: Vec<&Job> = expired
            .filter_map(|(id, _)| state.jobs.get(id).map(AsRef::as_ref))
            .collect();
        if expired.is_empty() {
            return;
        }
        let launchable = self
            .pools
            .launchable_nodes(&self.config.pools, state, now_ms);
        let Some(mut elsewhere) = FailoverPlanner::new(state, &launchable) else {
            return;
        };
        let next = expired.partition_point(|job| Some(job.id) <= scan.cursor);
        expired.rotate_left(next);
        let scanned = expired.len().min(MAX_JOBS_PER_SCAN);
        scan.cursor = expired[..scanned].last().map(|job| job.id);
        let moves = expired[..scanned].iter();
        let mut moves: Vec<JobId> = moves
            .filter(|job| elsewhere.try_move(job))
            .map(|job| job.id)
            .collect();
        expired.retain(|job| !moves.contains(&job.id));
        expired.sort_by_cached_key(|job| (job.spec.priority, gpu_time_at_risk(state, job)));
        expired.truncate(MAX_YIELDING_JOBS);
        moves.extend(elsewhere.select_victims(expired, |job, queued| {
            should_yield(state, job, queued, now_ms)
        }));
        for job in moves.iter().filter_map(|id| state.jobs.get(id)) {
            let (job, epoch) = (job.id, job.epoch);
            self.proposals
                .push(Command::ExpireAttempt { job, epoch }, None);
        }
    }
}

/// Whether a job that waits for a lost node gives its resources to `queued`.
fn should_yield(state: &State, job: &Job, queued: &Job, now_ms: u64) -> bool {
    let has_waited = state.absences.waits.get(&job.id).is_none_or(|wait| {
        let hold_ms = wait.loss_ms.clamp(MIN_HOLD_MS, MAX_HOLD_MS);
        now_ms >= wait.since_ms.saturating_add(hold_ms)
    });
    has_waited || queued.spec.priority > job.spec.priority
}

/// The GPU time that a job loses if it gives up its wait.
fn gpu_time_at_risk(state: &State, job: &Job) -> u128 {
    let wait = state.absences.waits.get(&job.id);
    let loss_ms = wait.map_or(0, |wait| wait.loss_ms);
    u128::from(loss_ms) * u128::from(allocated_milligpu(job))
}
