//! Views of queues and node reservations.

use berth_types::{DEFAULT_QUEUE, NodeReservation, QueueLimits, QueueQuota, QueueView, TaskPhase};

use crate::{Queue, State};

/// `served_per_mille` of a queue that has received exactly its share.
const FULL_SHARE: u64 = 1_000;

/// Returns a queue's limits for display, with the two stored fair-share flags combined into `fair_share`.
pub(super) fn effective_limits(state: &State, name: &str) -> QueueLimits {
    QueueLimits {
        fair_share: state.has_fair_share(name),
        fair_share_off: false,
        ..state
            .queue_limits(name)
            .map_or_else(QueueLimits::default, |(_, limits)| limits.clone())
    }
}

/// Returns all configured queues by name, or only `default` if there is none.
pub fn queue_views(state: &State, now_ms: u64) -> Vec<QueueView> {
    let averages = |name: &str| {
        state
            .user_averages(name, now_ms)
            .map(|(user, average)| (user.to_owned(), average))
            .collect()
    };
    if state.queues.is_empty() {
        return vec![QueueView {
            name: DEFAULT_QUEUE.to_owned(),
            quota: QueueQuota::default(),
            used_milligpu: total_used_milligpu(state),
            pending: state.pending.len() as u64,
            served_per_mille: FULL_SHARE,
            limits: effective_limits(state, DEFAULT_QUEUE),
            averages: averages(DEFAULT_QUEUE),
        }];
    }

    let pending = |name: &str| -> u64 {
        let groups = state.request_groups.iter();
        let in_queue = groups.filter(|(key, _)| key.queue() == Some(name));
        in_queue.map(|(_, group)| group.len() as u64).sum()
    };
    let usage = |queue: &Queue| queue.fair_share_milligpu(now_ms);
    let weight = |queue: &Queue| u64::from(queue.quota.weight);
    let mut total_usage = 0u64;
    let mut total_weight = 0u64;
    for (name, queue) in &state.queues {
        // A queue with neither usage nor pending jobs does not compete for a share.
        if usage(queue) > 0 || pending(name) > 0 {
            total_usage += usage(queue);
            total_weight += weight(queue);
        }
    }

    let views = state.queues.iter().map(|(name, queue)| {
        // The queue's fraction of the usage over its fraction of the weights, cross-multiplied to stay in integers.
        let entitled = u128::from(total_usage) * u128::from(weight(queue));
        let received = u128::from(usage(queue)) * u128::from(total_weight) * u128::from(FULL_SHARE);
        let served = received.checked_div(entitled).unwrap_or(FULL_SHARE.into());
        QueueView {
            name: name.to_string(),
            quota: queue.quota,
            averages: averages(name),
            used_milligpu: queue.used_milligpu,
            pending: pending(name),
            served_per_mille: u64::try_from(served).unwrap_or(u64::MAX),
            limits: effective_limits(state, name),
        }
    });
    views.collect()
}

/// Sums the allocated GPUs of all nodes, and the GPU slices of pods.
fn total_used_milligpu(state: &State) -> u64 {
    let gpus = state.nodes.values().flat_map(|node| &node.gpus);
    let on_nodes: u64 = gpus.map(|gpu| u64::from(gpu.milligpu)).sum();
    // Only pods have slices, so the scan of all tasks can be skipped.
    if state.pods.is_empty() {
        return on_nodes;
    }

    let slices = state
        .active_jobs()
        .flat_map(|job| &job.attempt)
        .flat_map(|attempt| &attempt.tasks)
        .filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }))
        .map(|task| u64::from(task.placement.slice_milligpu));
    on_nodes + slices.sum::<u64>()
}

/// Returns the node reservations that have not expired, by name.
pub fn node_reservations(state: &State, now_ms: u64) -> Vec<NodeReservation> {
    state
        .node_reservations
        .values()
        .filter(|reservation| reservation.until_ms > now_ms)
        .map(|reservation| NodeReservation::clone(reservation))
        .collect()
}
