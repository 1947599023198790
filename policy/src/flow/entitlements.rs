//! What people have laid down comes before what is worth most: priorities, and quotas and limits of queues.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::Job;
use berth_planner::policy::View;
use berth_types::{Epoch, MILLI, QueueRules};

use super::choice::capacity;
use crate::duration::AGED_MS;
use crate::fleet::{Fleet, Limit};

/// True if others have had little left for so long that this one would starve, until it has had GPUs for as long: else the same
/// others would stop it in the next round.
fn is_starving(job: &Job, now_ms: u64) -> bool {
    let past = job.past.iter().map(|past| (past.started_ms, past.ended_ms));
    let newest = job.attempt.iter().map(|now| (now.started_ms, now_ms));
    // Only the newest attempts are known: what was before them is no wait.
    let first = job.past.first().filter(|past| past.epoch > Epoch(1));
    let mut since_ms = first.map_or(job.submitted_ms, |past| past.started_ms);
    let mut due_ms = 0;
    for (started_ms, ended_ms) in past.chain(newest) {
        if started_ms.saturating_sub(since_ms) >= AGED_MS {
            due_ms = AGED_MS;
        }
        due_ms = due_ms.saturating_sub(ended_ms.saturating_sub(started_ms));
        since_ms = ended_ms;
    }
    due_ms > 0 || now_ms.saturating_sub(since_ms) >= AGED_MS
}

/// A queue with rules, and those of its jobs that are free to change.
struct Queue {
    rules: QueueRules,
    /// What its other jobs hold, in thousandths of GPUs.
    others: u64,
    /// Indices of jobs: the higher priority first, then who runs, then who came first.
    jobs: Vec<usize>,
}

fn milligpu(gpus: u32) -> u64 {
    u64::from(gpus) * u64::from(MILLI)
}

fn queues(fleet: &Fleet<'_>, view: &View) -> Vec<Queue> {
    if view.state.queues.is_empty() {
        return Vec::new();
    }
    let mut queues: BTreeMap<&Arc<str>, Queue> = BTreeMap::new();
    for (index, job) in fleet.jobs.iter().enumerate().filter(|(_, job)| !job.pinned) {
        let Some(name) = view.state.queue_of(&job.job.spec) else {
            continue;
        };
        let Some(record) = view.state.queues.get(name) else {
            continue;
        };
        let queue = queues.entry(name).or_insert_with(|| Queue {
            rules: record.rules,
            others: record.held_milligpu(),
            jobs: Vec::new(),
        });
        let held = job.share().map_or(0, |(_, gpus)| milligpu(gpus));
        queue.others = queue.others.saturating_sub(held);
        queue.jobs.push(index);
    }
    let order = |index: &usize| {
        let job = &fleet.jobs[*index];
        let priority = std::cmp::Reverse(job.job.spec.priority);
        (priority, job.held.is_none(), *index)
    };
    let mut queues: Vec<Queue> = queues.into_values().collect();
    for queue in &mut queues {
        queue.jobs.sort_by_key(order);
    }
    queues
}

/// What comes before worth, for a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Claim {
    /// True if its least size is within what is left of its queue's quota.
    pub(super) is_owed: bool,
    /// GPUs of the quota that it has beyond its least size.
    pub(super) kept: u32,
    /// GPUs that its least size takes, if it gets that before others get anything.
    pub(super) first: u32,
}

/// By job. Who is owed GPUs by a quota goes first, then the higher priority, then who would starve. Each gets its least size, as long
/// as there is room for it beside that of those before it.
pub(super) fn claims(fleet: &Fleet<'_>, view: &View) -> Vec<Claim> {
    let mut claims = vec![Claim::default(); fleet.jobs.len()];
    for queue in queues(fleet, view) {
        owe(fleet, &queue, &mut claims);
    }
    let priority = |index: usize| fleet.jobs[index].job.spec.priority;
    let free = (0..fleet.jobs.len()).filter(|index| !fleet.jobs[*index].pinned);
    let lowest = free.clone().map(priority).min();
    let rank = |index: usize| {
        let starves = is_starving(fleet.jobs[index].job, view.now_ms);
        (claims[index].is_owed, priority(index), starves)
    };
    let ranked = free.map(|index| {
        (
            Reverse(rank(index)),
            fleet.jobs[index].held.is_none(),
            index,
        )
    });
    let mut ranked: Vec<_> = ranked
        .filter(|(Reverse((is_owed, priority, starves)), ..)| {
            *is_owed || Some(*priority) > lowest || *starves
        })
        .collect();
    ranked.sort_unstable();
    let mut room = capacity(fleet);
    let mut limited: Vec<u32> = fleet.limits.iter().map(|limit| limit.gpus).collect();
    let mut limit_of = vec![None; fleet.jobs.len()];
    for (at, limit) in fleet.limits.iter().enumerate() {
        limit.jobs.iter().for_each(|job| limit_of[*job] = Some(at));
    }
    for (.., index) in ranked {
        let job = &fleet.jobs[index];
        let limit = limit_of[index].map(|at| &mut limited[at]);
        if limit.as_ref().is_some_and(|left| **left < job.bounds.0) {
            continue;
        }
        let held = job.share().map(|(kind, _)| kind);
        let kinds = fleet.kinds.iter().enumerate().filter(|(at, kind)| {
            fleet.suits(job, *at) && (job.is_served(kind) || job.held.is_some())
        });
        let kinds = kinds.map(|(at, kind)| {
            // What is spared is not there for others.
            let spared = if held == Some(at) { job.spared } else { 0 };
            (at, job.takes(kind, job.bounds.0).saturating_sub(spared))
        });
        let open = kinds.filter(|(at, taken)| *taken <= room[*at]);
        let best = open.max_by_key(|(at, _)| (held == Some(*at), room[*at], Reverse(*at)));
        if let Some((kind, taken)) = best {
            room[kind] -= taken;
            claims[index].first = taken.max(1);
            if let Some(left) = limit {
                *left -= job.bounds.0;
            }
        }
    }
    claims
}

/// Shares out a quota: the least sizes first, then what jobs have beyond them.
fn owe(fleet: &Fleet<'_>, queue: &Queue, claims: &mut [Claim]) {
    let left = queue.rules.quota_milligpu.saturating_sub(queue.others) / u64::from(MILLI);
    let mut left = u32::try_from(left).unwrap_or(u32::MAX);
    for &index in &queue.jobs {
        let job = &fleet.jobs[index];
        let least = job.bounds.0;
        let mut kinds = fleet.kinds.iter().enumerate();
        let is_possible = kinds.any(|(at, kind)| fleet.suits(job, at) && kind.gpus() >= least);
        if is_possible && least <= left {
            left -= least;
            claims[index].is_owed = true;
        }
    }
    for &index in &queue.jobs {
        if claims[index].is_owed {
            let job = &fleet.jobs[index];
            let held = job.share().map_or(0, |(_, gpus)| gpus);
            let kept = held.saturating_sub(job.bounds.0).min(left);
            claims[index].kept = kept;
            left -= kept;
        }
    }
}

/// What the jobs of queues with a limit may have together. What they have already is never too much.
pub(super) fn limits(fleet: &Fleet<'_>, view: &View) -> Vec<Limit> {
    let limit = |queue: Queue| {
        let held = queue.jobs.iter().filter_map(|job| fleet.jobs[*job].share());
        let held: u64 = held.map(|(_, gpus)| milligpu(gpus)).sum();
        let left = (queue.rules.limit_milligpu.saturating_sub(queue.others)).max(held);
        Limit {
            gpus: u32::try_from(left / u64::from(MILLI)).unwrap_or(u32::MAX),
            jobs: queue.jobs,
        }
    };
    queues(fleet, view).into_iter().map(limit).collect()
}
