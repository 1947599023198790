//! A job that names several queues starts in the one that has room first.
//!
//! It waits in one of them. When another has free capacity, a trial round shows whether the job would get that capacity there, under all
//! limits and guarantees. Only then is it moved, and the real round sees it in its new queue.

use std::collections::BTreeSet;

use berth_state::{Job, Node, State, resolve};
use berth_types::{GroupSpec, JobId, JobSpec, MILLI};

use crate::{PlanLimits, Planner, Proposal, Rest, View, WhatIf};

/// A round looks at so many of the first lines of such jobs, and at as many others in rotation.
const LINES: usize = 64;
/// Most jobs in one trial.
const MAX_MOVES: usize = 256;

impl Planner {
    /// Jobs that cannot start in their queue now, each with a queue in which it can.
    pub(crate) fn choose_queues(
        &mut self,
        view: &View,
        limits: &PlanLimits,
    ) -> Vec<(JobId, String)> {
        let (mut moves, mut started) = (Vec::new(), None);
        let lines = lines(view);
        let choices = lines
            .iter()
            .map(|line| line[0].spec.queues().count())
            .max()
            .unwrap_or(0);
        for choice in 0..choices {
            let mut tried = Vec::new();
            for line in &lines {
                let Some(queue) = line[0]
                    .spec
                    .queues()
                    .nth(choice)
                    .filter(|queue| *queue != line[0].spec.queue)
                else {
                    continue;
                };
                let room = resolve::moved(&view.state, line[0], queue)
                    .map_or(0, |spec| room_for(&view.state, &spec));
                if room > 0 {
                    let started = started.get_or_insert_with(|| self.trial(view, limits));
                    let waiting = line.iter().filter(|job| !started.contains(&job.id));
                    tried.extend(waiting.take(room).map(|job| (job.id, queue.to_owned())));
                }
            }
            tried.truncate(MAX_MOVES);
            if !tried.is_empty() {
                moves.extend(tried);
                let now_started = self.trial(WhatIf::with_moves(view, &moves).view(), limits);
                moves.retain(|(job, _)| now_started.contains(job));
                started = Some(now_started);
            }
        }
        moves
    }

    /// The jobs that would start in the order of their turn.
    fn trial(&mut self, view: &View, limits: &PlanLimits) -> BTreeSet<JobId> {
        let proposal = Proposal {
            rest: Rest::InTurn,
            ..Proposal::default()
        };
        let plan = self.plan(
            view,
            &proposal,
            &PlanLimits {
                explain: false,
                ..limits.clone()
            },
        );
        plan.bundles
            .iter()
            .flat_map(|bundle| &bundle.starts)
            .map(|start| start.job)
            .collect()
    }
}

/// Pending jobs with several queues, by what they ask for. No line is empty.
fn lines(view: &View) -> Vec<Vec<&Job>> {
    let state = &view.state;
    if state.queues.len() < 2 || !state.keeps_requests() {
        return Vec::new();
    }
    let lines = state
        .lines
        .iter()
        .filter(|(asked, _)| asked.spec().has_several_queues());
    let mut lines = Vec::from_iter(lines.map(|(_, line)| line));
    lines.sort_by_key(|line| line.get_min());
    if let Some(rest) = lines.get_mut(LINES..).filter(|rest| !rest.is_empty()) {
        rest.rotate_left((view.round as usize).wrapping_mul(LINES) % rest.len());
    }
    let is_due =
        |job: &&Job| job.not_before_ms <= view.now_ms && !state.reservations.contains_key(&job.id);
    let jobs = lines.into_iter().take(2 * LINES).map(|line| {
        let jobs = line
            .iter()
            .filter_map(|key| state.job(key.job))
            .map(AsRef::as_ref);
        Vec::from_iter(jobs.filter(is_due).take(MAX_MOVES))
    });
    jobs.filter(|jobs| !jobs.is_empty()).collect()
}

/// At most so many such jobs fit into what is free or lent.
fn room_for(state: &State, spec: &JobSpec) -> usize {
    let jobs = |group: &GroupSpec| {
        let named = group.nodes.iter().filter_map(|name| state.node_named(name));
        let nodes = named.chain(state.nodes.values().take_while(|_| group.nodes.is_empty()));
        let workers = nodes
            .filter(|node| node.is_schedulable())
            .map(|node| workers_on(state, node, group));
        workers.fold(0, u64::saturating_add) / u64::from(group.min_workers.max(1))
    };
    spec.groups
        .iter()
        .map(jobs)
        .min()
        .unwrap_or(0)
        .min(MAX_MOVES as u64) as usize
}

fn workers_on(state: &State, node: &Node, group: &GroupSpec) -> u64 {
    let spec = &*node.spec;
    let borrows = |id: &JobId| {
        state.resizable.contains(id) && state.job(*id).is_some_and(|job| job.lent_milligpu() > 0)
    };
    if node.jobs.keys().any(borrows) {
        return group.workers_on(spec, spec.millicpu, spec.mem_bytes);
    }
    let free = node
        .gpus
        .iter()
        .map(|gpu| u64::from(MILLI).saturating_sub(gpu.milligpu.into()));
    match free
        .sum::<u64>()
        .checked_div(group.resources.milligpu.into())
        .unwrap_or(u64::MAX)
    {
        0 => 0,
        most => most.min(group.workers_on(
            spec,
            spec.millicpu.saturating_sub(node.used_millicpu),
            spec.mem_bytes.saturating_sub(node.used_mem_bytes),
        )),
    }
}
