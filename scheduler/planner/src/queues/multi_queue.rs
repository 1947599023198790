//! Starts a job that names several queues in whichever has capacity first.
//!
//! The job waits in one of them. When another has free capacity, a trial round checks whether the job would start there
//! under all limits and guarantees. Only then is it moved, and the real round sees it in its new queue.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::{Job, Node, State, resolve};
use berth_types::{GroupSpec, JobId, JobSpec, MILLI};

use crate::{ClusterSnapshot, PlanLimits, Planner, Proposal, RemainingJobs, WhatIfCluster};

/// Each round examines this many of the first request groups, and as many others in rotation.
const GROUPS_PER_ROUND: usize = 64;
/// Maximum number of jobs moved in one trial.
const MAX_MOVES: usize = 256;

impl Planner {
    /// Returns the jobs that cannot start in their current queue, each with a queue in which it can.
    pub(crate) fn choose_queues(
        &mut self,
        view: &ClusterSnapshot,
        limits: &PlanLimits,
    ) -> Vec<(JobId, String)> {
        let mut moves = Vec::new();
        // The jobs that start given `moves`. Computed on first use, since it costs a trial round.
        let mut started = None;
        let groups = multi_queue_groups(view);
        let choices = groups
            .iter()
            .map(|group| group[0].spec.queues().count())
            .max()
            .unwrap_or(0);
        // Try every group's first queue, then every group's second, and so on.
        for choice in 0..choices {
            let mut trial_moves = Vec::new();
            for group in &groups {
                let head = group[0];
                let Some(queue) = head.spec.queues().nth(choice) else {
                    continue;
                };
                if queue == head.spec.queue {
                    continue;
                }
                let max_jobs = resolve::moved_spec(&view.state, head, queue)
                    .map_or(0, |spec| max_fitting_jobs(&view.state, &spec));
                if max_jobs > 0 {
                    let started = started.get_or_insert_with(|| self.trial_starts(view, limits));
                    let waiting = group.iter().filter(|job| !started.contains(&job.id));
                    trial_moves
                        .extend(waiting.take(max_jobs).map(|job| (job.id, queue.to_owned())));
                }
            }
            trial_moves.truncate(MAX_MOVES);
            if !trial_moves.is_empty() {
                moves.extend(trial_moves);
                let now_started =
                    self.trial_starts(WhatIfCluster::with_moves(view, &moves).view(), limits);
                moves.retain(|(job, _)| now_started.contains(job));
                started = Some(now_started);
            }
        }
        moves
    }

    /// Returns the jobs that a round in queue order would start.
    fn trial_starts(&mut self, view: &ClusterSnapshot, limits: &PlanLimits) -> BTreeSet<JobId> {
        let proposal = Proposal {
            remaining: RemainingJobs::InQueueOrder,
            ..Proposal::default()
        };
        let limits = PlanLimits {
            explain: false,
            ..limits.clone()
        };
        let plan = self.plan(view, &proposal, &limits);
        plan.bundles
            .iter()
            .flat_map(|bundle| &bundle.starts)
            .map(|start| start.job)
            .collect()
    }
}

/// Returns the pending jobs that name several queues, in non-empty request groups.
fn multi_queue_groups(view: &ClusterSnapshot) -> Vec<Vec<&Job>> {
    let state = &view.state;
    // A move resolves the job's original request again, which older cluster versions do not store.
    if state.queues.len() < 2 || !state.keeps_requests() {
        return Vec::new();
    }
    let mut groups: Vec<_> = state
        .request_groups
        .iter()
        .filter(|(request, _)| request.spec().has_several_queues())
        .map(|(_, group)| group)
        .collect();
    groups.sort_by_key(|group| group.get_min());
    if groups.len() > GROUPS_PER_ROUND {
        let rest = &mut groups[GROUPS_PER_ROUND..];
        rest.rotate_left((view.round as usize).wrapping_mul(GROUPS_PER_ROUND) % rest.len());
    }
    let is_eligible =
        |job: &&Job| job.not_before_ms <= view.now_ms && !state.nominations.contains_key(&job.id);
    let jobs = groups.into_iter().take(2 * GROUPS_PER_ROUND).map(|group| {
        let jobs = group
            .iter()
            .filter_map(|key| state.job(key.job))
            .map(AsRef::as_ref);
        Vec::from_iter(jobs.filter(is_eligible).take(MAX_MOVES))
    });
    jobs.filter(|jobs| !jobs.is_empty()).collect()
}

/// Returns an upper bound on how many jobs with this spec fit into free or borrowed resources.
fn max_fitting_jobs(state: &State, spec: &JobSpec) -> usize {
    let fitting_jobs = |group: &GroupSpec| {
        let add_node =
            |sum: u64, node: &Arc<Node>| sum.saturating_add(workers_on(state, node, group));
        let workers = if group.nodes.is_empty() {
            state.nodes.values().fold(0, add_node)
        } else {
            let named = group.nodes.iter().filter_map(|name| state.node_named(name));
            named.fold(0, add_node)
        };
        workers / u64::from(group.min_workers.max(1))
    };
    let jobs = spec.groups.iter().map(fitting_jobs).min().unwrap_or(0);
    jobs.min(MAX_MOVES as u64) as usize
}

/// Returns an upper bound on the workers that fit on a node. A node where some job borrows GPUs counts as empty, since
/// borrowed workers can be evicted.
fn workers_on(state: &State, node: &Node, group: &GroupSpec) -> u64 {
    if !node.is_schedulable() {
        return 0;
    }
    let spec = &*node.spec;
    let borrows = |id: &JobId| {
        state.resizable.contains(id)
            && state
                .job(*id)
                .is_some_and(|job| job.borrowed_milligpu() > 0)
    };
    if node.jobs.keys().any(borrows) {
        return group.max_workers_on(spec, spec.millicpu, spec.mem_bytes);
    }
    let free_milligpu: u64 = node
        .gpus
        .iter()
        .map(|gpu| u64::from(MILLI).saturating_sub(gpu.milligpu.into()))
        .sum();
    let per_worker = u64::from(group.resources.milligpu);
    let gpu_fit = free_milligpu.checked_div(per_worker).unwrap_or(u64::MAX);
    if gpu_fit == 0 {
        return 0;
    }
    let free_millicpu = spec.millicpu.saturating_sub(node.used_millicpu);
    let free_mem_bytes = spec.mem_bytes.saturating_sub(node.used_mem_bytes);
    gpu_fit.min(group.max_workers_on(spec, free_millicpu, free_mem_bytes))
}
