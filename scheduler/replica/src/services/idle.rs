//! Releases idle replicas above their service's minimum, to free GPUs for a service with queued requests.

use std::collections::BTreeMap;

use berth_planner::WaitCode;
use berth_state::command::{Command, REQUESTS_SINCE, ServiceCommand};
use berth_state::{Job, Node, State};
use berth_types::{GroupSpec, JobId, MILLI, NodeId, ServiceName};

use crate::leader::Leader;

/// A replica is idle after a quarter of its start-up time without a request, within these bounds.
const MIN_IDLE_MS: u64 = 5_000;
const MAX_IDLE_MS: u64 = 30_000;
/// The minimum time between two releases for one service, so that the first can take effect.
const RELEASE_EVERY_MS: u64 = 15_000;

/// A pending replica that cannot get its GPUs.
pub(super) struct BlockedReplica<'s> {
    pub(super) job: &'s Job,
    /// Whether it waits for its queue's quota, which only replicas of the same queue can free.
    needs_quota: bool,
}

/// How many workers of a group would fit on a node without these replicas.
fn workers_without(group: &GroupSpec, node: &Node, replicas: &[&Job]) -> u64 {
    let mut used_milligpu: Vec<_> = node
        .gpus
        .iter()
        .map(|gpu| gpu.milligpu + gpu.reserved)
        .collect();
    let mut used_millicpu = node.used_millicpu;
    let mut used_mem_bytes = node.used_mem_bytes;
    for replica in replicas {
        let tasks = replica.attempt.iter().flat_map(|attempt| &attempt.tasks);
        for task in tasks.filter(|task| task.placement.node == node.id) {
            if let Some(group) = replica.spec.groups.get(usize::from(task.placement.group)) {
                used_millicpu = used_millicpu.saturating_sub(group.resources.millicpu);
                used_mem_bytes = used_mem_bytes.saturating_sub(group.resources.mem_bytes);
            }
            for share in &task.placement.gpus {
                if let Some(used) = used_milligpu.get_mut(usize::from(share.gpu)) {
                    *used = used.saturating_sub(share.milligpu);
                }
            }
        }
    }

    let constraints = group.constraints();
    let per_worker = &group.resources;
    let gpus = node.spec.gpus.iter().zip(&node.gpus).zip(used_milligpu);
    // A worker needs one share, of at most a whole GPU, for each of its devices. Count the free shares.
    let shares = gpus
        .filter(|((info, gpu), _)| {
            !gpu.blocked && constraints.accepts_gpu(&info.model, info.mem_bytes)
        })
        .map(|(_, used)| {
            u64::from(MILLI.saturating_sub(used) / per_worker.milligpu.clamp(1, MILLI))
        });
    let by_gpus = shares.sum::<u64>() / u64::from(per_worker.devices().max(1));
    let free_millicpu = node.spec.millicpu.saturating_sub(used_millicpu);
    let free_mem_bytes = node.spec.mem_bytes.saturating_sub(used_mem_bytes);
    by_gpus.min(group.max_workers_on(&*node.spec, free_millicpu, free_mem_bytes))
}

/// The idle replicas to release so that `waiting` fits; empty if they do not suffice. Only its group with the most GPUs
/// per worker is considered. `spare` is how many replicas each service can lose.
pub(super) fn select_for_release<'s>(
    state: &State,
    waiting: &Job,
    idle: &[&'s Job],
    mut spare: BTreeMap<JobId, u32>,
) -> Vec<&'s Job> {
    let groups = &waiting.spec.groups;
    let Some(group) = groups.iter().max_by_key(|group| group.resources.milligpu) else {
        return Vec::new();
    };
    let mut by_node: BTreeMap<NodeId, Vec<&Job>> = BTreeMap::new();
    for replica in idle {
        for task in replica.attempt.iter().flat_map(|attempt| &attempt.tasks) {
            by_node
                .entry(task.placement.node)
                .or_default()
                .push(replica);
        }
    }

    let mut chosen = Vec::<&Job>::new();
    let mut missing = u64::from(group.min_workers);
    for (node, replicas) in by_node {
        let Some(node) = state.nodes.get(&node).filter(|node| node.is_schedulable()) else {
            continue;
        };
        // Choose tentatively: this node's victims count only if a worker then fits on it.
        let mut candidates = chosen.clone();
        let mut remaining = spare.clone();
        for replica in replicas {
            if workers_without(group, node, &candidates) < missing
                && candidates.iter().all(|other| other.id != replica.id)
                && let Some(service) = replica.parent()
                && let Some(count) = remaining.get_mut(&service)
                && *count > 0
            {
                *count -= 1;
                candidates.push(replica);
            }
        }
        let workers = workers_without(group, node, &candidates);
        if workers > 0 {
            chosen = candidates;
            spare = remaining;
            missing = missing.saturating_sub(workers);
        }
        if missing == 0 {
            return chosen;
        }
    }
    Vec::new()
}

impl Leader<'_> {
    pub(super) fn release_idle_replicas(&mut self) {
        let state = self.state;
        let now_ms = self.clock.steady_ms;
        self.services
            .release_cooldowns
            .retain(|_, at_ms| now_ms.abs_diff(*at_ms) < RELEASE_EVERY_MS);
        if state.cluster_version < REQUESTS_SINCE {
            return;
        }
        for name in state.services.keys() {
            if self.services.gateways.queued_requests(name) == 0
                || self.services.release_cooldowns.contains_key(name)
            {
                continue;
            }
            let Some(BlockedReplica {
                job: waiting,
                needs_quota,
            }) = self.blocked_replica(name)
            else {
                continue;
            };
            let (mut idle, spare) = self.idle_replicas();
            idle.retain(|job| {
                job.spec.priority <= waiting.spec.priority
                    && (!needs_quota || job.spec.queue == waiting.spec.queue)
                    && state.is_preemptible(&job.spec) != Some(false)
            });
            let victims = select_for_release(state, waiting, &idle, spare);
            let chosen: Vec<_> = victims.iter().map(|replica| replica.id).collect();
            for replica in &chosen {
                let command = ServiceCommand::Release {
                    replica: *replica,
                    reason: format!("one is idle, and requests wait for {name}"),
                };
                self.proposals.push(Command::Serve(command), None);
            }
            if !chosen.is_empty() {
                self.services.release_cooldowns.insert(name.clone(), now_ms);
                // Handle one service per call, so that the next does not count on the same replicas.
                return;
            }
        }
    }

    /// The first pending replica of the service's newest version, if freeing GPUs could let it start.
    pub(super) fn blocked_replica<'s>(&'s self, name: &ServiceName) -> Option<BlockedReplica<'s>> {
        let (_, service) = self.state.service_versions(name).pop()?;
        let mut replicas = self.state.replicas_of(service);
        let job = replicas.find(|job| job.is_pending() && job.spec.min_milligpu() > 0)?;
        let needs_quota = match self.rounds.wait_reasons.get(&job.id)?.code {
            WaitCode::Resources
            | WaitCode::Priority
            | WaitCode::Policy
            | WaitCode::NodesBooting
            | WaitCode::NoCapacity
            | WaitCode::ProviderError
            | WaitCode::PoolPaused
            | WaitCode::PoolMaxNodes
            | WaitCode::PoolSpendingLimit => false,
            WaitCode::QosGrpGres => true,
            _ => return None,
        };
        Some(BlockedReplica { job, needs_quota })
    }

    /// Idle replicas with GPUs, and how many replicas each of their services has above its minimum.
    fn idle_replicas(&self) -> (Vec<&Job>, BTreeMap<JobId, u32>) {
        let mut idle = Vec::new();
        let mut spare = BTreeMap::new();
        for name in self.state.services.keys() {
            // Skip services that are being updated.
            let [(job, service)] = self.state.service_versions(name)[..] else {
                continue;
            };
            let spec = job.spec.service.as_ref();
            let min_replicas = spec.map_or(0, |spec| spec.min_replicas);
            if service.desired <= min_replicas || self.services.gateways.queued_requests(name) > 0 {
                continue;
            }
            let idle_ms = (service.start_ms.unwrap_or(0) / 4).clamp(MIN_IDLE_MS, MAX_IDLE_MS);
            for replica in self.state.replicas_of(service) {
                if replica.is_serving()
                    && replica.spec.min_milligpu() > 0
                    && let Some(outcome) = self.services.outcomes.for_job(replica)
                    && self.clock.steady_ms.abs_diff(outcome.last_used_ms) >= idle_ms
                {
                    idle.push(&**replica);
                }
            }
            spare.insert(job.id, service.desired - min_replicas);
        }
        (idle, spare)
    }
}
