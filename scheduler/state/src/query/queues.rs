//! Queues as callers see them.

use berth_types::{DEFAULT_QUEUE, QueueRules, QueueTerms, QueueView};

use crate::{Queue, State};

pub(super) fn shown_terms(state: &State, name: &str) -> QueueTerms {
    QueueTerms {
        fair_share: state.has_fair_share(name),
        fair_share_off: false,
        ..state
            .terms_in(name)
            .map_or_else(QueueTerms::default, |(_, terms)| terms.clone())
    }
}

/// All queues that have rules, by name; only `default` if there is none.
pub fn queue_views(state: &State, now_ms: u64) -> Vec<QueueView> {
    let averages = |name: &str| {
        state
            .averages(name, now_ms)
            .map(|(user, had)| (user.to_owned(), had))
            .collect()
    };
    let terms = |name: &str| shown_terms(state, name);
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
            rules: QueueRules::default(),
            used_milligpu: gpus
                .map(|gpu| gpu.milligpu)
                .chain(slices)
                .map(u64::from)
                .sum(),
            pending: state.pending.len() as u64,
            served_per_mille: 1_000,
            terms: terms(DEFAULT_QUEUE),
            averages: averages(DEFAULT_QUEUE),
        }];
    }
    let pending = |name: &str| -> u64 {
        let lines = state.lines.iter();
        let own = lines.filter(|(asked, _)| asked.queue() == Some(name));
        own.map(|(_, line)| line.len() as u64).sum()
    };
    let served = |queue: &Queue| queue.served_milligpu(now_ms);
    let weight = |queue: &Queue| u64::from(queue.rules.weight);
    // Who neither has nor wants anything takes no part.
    let taking_part =
        (state.queues.iter()).filter(|(name, queue)| served(queue) > 0 || pending(name) > 0);
    let (all_served, all_weights) = taking_part.fold((0u64, 0u64), |(all, weights), (_, queue)| {
        (all + served(queue), weights + weight(queue))
    });
    let views = state.queues.iter().map(|(name, queue)| {
        let due = u128::from(all_served) * u128::from(weight(queue));
        let had = u128::from(served(queue)) * u128::from(all_weights) * 1_000;
        QueueView {
            name: name.to_string(),
            rules: queue.rules,
            averages: averages(name),
            used_milligpu: queue.used_milligpu,
            pending: pending(name),
            served_per_mille: u64::try_from(had.checked_div(due).unwrap_or(1_000))
                .unwrap_or(u64::MAX),
            terms: terms(name),
        }
    });
    views.collect()
}

/// Reservations that are not over, by name.
pub fn windows(state: &State, now_ms: u64) -> Vec<berth_types::Window> {
    let open = state.windows.values().filter(|own| own.until_ms > now_ms);
    open.map(|own| (**own).clone()).collect()
}
