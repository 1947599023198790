//! Views of queues and node reservations.

use berth_types::{DEFAULT_QUEUE, QueueLimits, QueueQuota, QueueView};

use crate::{Queue, State};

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
    let limits = |name: &str| effective_limits(state, name);
    if state.queues.is_empty() {
        let gpus = state.nodes.values().flat_map(|node| &node.gpus);
        let active = state
            .active
            .iter()
            .take_while(|_| !state.pods.is_empty())
            .filter_map(|id| state.job(*id));
        let tasks = active
            .flat_map(|job| &job.attempt)
            .flat_map(|attempt| &attempt.tasks);
        let slices = tasks
            .filter(|task| !matches!(task.phase, berth_types::TaskPhase::Ended { .. }))
            .map(|task| task.placement.slice_milligpu);
        return vec![QueueView {
            name: DEFAULT_QUEUE.to_owned(),
            quota: QueueQuota::default(),
            used_milligpu: gpus
                .map(|gpu| gpu.milligpu)
                .chain(slices)
                .map(u64::from)
                .sum(),
            pending: state.pending.len() as u64,
            served_per_mille: 1_000,
            limits: limits(DEFAULT_QUEUE),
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
    // A queue with neither usage nor pending jobs does not compete for a share.
    let competing = state
        .queues
        .iter()
        .filter(|(name, queue)| usage(queue) > 0 || pending(name) > 0);
    let (total_usage, total_weight) = competing.fold((0u64, 0u64), |(sum, weights), (_, queue)| {
        (sum + usage(queue), weights + weight(queue))
    });
    let views = state.queues.iter().map(|(name, queue)| {
        let entitled = u128::from(total_usage) * u128::from(weight(queue));
        let received = u128::from(usage(queue)) * u128::from(total_weight) * 1_000;
        QueueView {
            name: name.to_string(),
            quota: queue.quota,
            averages: averages(name),
            used_milligpu: queue.used_milligpu,
            pending: pending(name),
            served_per_mille: u64::try_from(received.checked_div(entitled).unwrap_or(1_000))
                .unwrap_or(u64::MAX),
            limits: limits(name),
        }
    });
    views.collect()
}

/// Returns the node reservations that have not expired, by name.
pub fn node_reservations(state: &State, now_ms: u64) -> Vec<berth_types::NodeReservation> {
    let unexpired = state
        .node_reservations
        .values()
        .filter(|reservation| reservation.until_ms > now_ms);
    unexpired
        .map(|reservation| (**reservation).clone())
        .collect()
}
